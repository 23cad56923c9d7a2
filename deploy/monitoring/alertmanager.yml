# An example: critical alerts wake somebody, warnings do not. Put your own receivers in.
route:
  receiver: tickets
  group_by: [alertname]
  routes:
    - matchers: [severity = critical]
      receiver: pager
      repeat_interval: 1h

# Without a quorum, replicas are missing and requests fail, too. One page is enough.
inhibit_rules:
  - source_matchers: [alertname = ShadowQNoQuorum]
    target_matchers: ['alertname =~ "ShadowQReplicasMissing|ShadowQRequestsFail"']

receivers:
  - name: pager
    # pagerduty_configs: [{routing_key_file: /etc/alertmanager/pagerduty.key}]
  - name: tickets
    # webhook_configs: [{url: 'https://tickets.example.org/alerts'}]
