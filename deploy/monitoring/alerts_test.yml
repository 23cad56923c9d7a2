# promtool test rules alerts_test.yml
# Values: 0+15x8 is 0, 15, 30 ... 120, and _x4 is four scrapes without a sample.
rule_files: [alerts.yml]
evaluation_interval: 15s

tests:
  - name: a few large entries are a lag, unless it passes or the node is down
    interval: 15s
    input_series:
      - {series: 'shadowq_replica_lag_entries{node="slow"}', values: 20x30}
      - {series: 'shadowq_replica_lag_entries{node="burst"}', values: 5000x10 0x20}
      - {series: 'shadowq_replica_lag_entries{node="down"}', values: 5000x30}
      - {series: 'shadowq_node_linked{node="slow"}', values: 1x30}
      - {series: 'shadowq_node_linked{node="burst"}', values: 1x30}
      - {series: 'shadowq_node_linked{node="down"}', values: 0x30}
    alert_rule_test:
      - alertname: ShadowQReplicaLags
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, node: slow}
            exp_annotations:
              summary: slow does not keep up with replication
              runbook: docs/alerts.md#shadowqreplicalags

  - name: a pause is no alarm until half of the retention period has passed, also across a takeover
    interval: 15s
    input_series:
      - {series: 'shadowq_queue_oldest_message_age_seconds{queue="orders",instance="m1"}', values: 0+15x24 stale}
      - {series: 'shadowq_queue_paused_retention_ratio{queue="orders",instance="m1"}', values: 0+0.025x24 stale}
    alert_rule_test:
      - {alertname: ShadowQMessagesWait, eval_time: 6m}
      - {alertname: ShadowQLongPause, eval_time: 4m}
      - alertname: ShadowQLongPause
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, queue: orders}
            exp_annotations:
              summary: Queue orders is still paused, and its oldest message has waited for 60% of a retention period
              runbook: docs/alerts.md#shadowqlongpause

  - name: a takeover interrupts no alert about a queue, and counts no message twice
    interval: 15s
    input_series:
      - series: shadowq_queue_oldest_message_age_seconds{queue="orders",instance="m1"}
        values: 0+15x12 stale
      - series: shadowq_queue_oldest_message_age_seconds{queue="orders",instance="m2"}
        values: _x15 240+15x20 0x40
      - series: shadowq_queue_dead_letters{queue="orders",instance="m1"}
        values: 0x12 stale
    alert_rule_test:
      - {alertname: ShadowQMessagesWait, eval_time: 1m}
      - alertname: ShadowQMessagesWait
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, queue: orders}
            exp_annotations:
              summary: 'Queue orders: the oldest message has waited for 4m 15s'
              runbook: docs/alerts.md#shadowqmessageswait
      - {alertname: ShadowQMessagesWait, eval_time: 12m}

  - name: old messages in a dead-letter queue are dead letters, not a delay
    interval: 15s
    input_series:
      - series: shadowq_queue_oldest_message_age_seconds{queue="failed",instance="m1"}
        values: 0+15x40
      - series: shadowq_queue_dead_letters{queue="failed",instance="m1"}
        values: 2x40
    alert_rule_test:
      - {alertname: ShadowQMessagesWait, eval_time: 9m}
      - alertname: ShadowQDeadLetters
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: warning, queue: failed}
            exp_annotations:
              summary: Queue failed has 2 messages that consumers failed to process
              runbook: docs/alerts.md#shadowqdeadletters

  - name: messages that wait on purpose raise no alert, but those stuck in transit do
    interval: 15s
    input_series:
      - series: shadowq_queue_oldest_message_age_seconds{queue="jobs"}
        values: 0+15x40
      - series: shadowq_queue_messages{queue="jobs",state="delayed"}
        values: 2x40
      - series: shadowq_queue_messages{queue="jobs",state="ready"}
        values: 0x40
      - series: shadowq_queue_outbox_stalled_seconds{queue="jobs"}
        values: 0+15x20 stale
    alert_rule_test:
      - {alertname: ShadowQMessagesWait, eval_time: 9m}
      - alertname: ShadowQOutboxStuck
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, queue: jobs}
            exp_annotations:
              summary: 'Queue jobs: its copies, completion events or dead letters do not reach their queues'
              runbook: docs/alerts.md#shadowqoutboxstuck
      - {alertname: ShadowQOutboxStuck, eval_time: 6m}

  - name: one undeliverable copy is reported for an hour
    interval: 1m
    input_series:
      - series: shadowq_undeliverable_copies_total{instance="m1"}
        values: 0x4 1x70
    alert_rule_test:
      - {alertname: ShadowQCopiesUndeliverable, eval_time: 4m}
      - alertname: ShadowQCopiesUndeliverable
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 'Copies or completion events did not reach their queue'
              runbook: docs/alerts.md#shadowqcopiesundeliverable
      - {alertname: ShadowQCopiesUndeliverable, eval_time: 70m}

  - name: an overload names its resource and its queue, and is no server error
    interval: 15s
    input_series:
      - series: shadowq_overload_refusals_total{resource="link",instance="m1"}
        values: 0+1500x40 60000x20
      - series: shadowq_requests_total{code="Overloaded"}
        values: 0+1500x40 60000x20
      - series: shadowq_saturation_seconds{resource="link",where="a to b",instance="m1"}
        values: 0+15x40 stale
      - series: shadowq_saturation_queue_ratio{resource="link",where="a to b",queue="loud",instance="m1"}
        values: 0.9x40 stale
      - series: shadowq_saturation_queue_ratio{resource="link",where="a to b",queue="quiet",instance="m1"}
        values: 0.1x40 stale
      - series: shadowq_saturation_seconds{resource="manager_cpu",where="m2",instance="m2"}
        values: 0+15x40 stale
    alert_rule_test:
      - alertname: ShadowQOverloaded
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, resource: link}
            exp_annotations:
              summary: Calls are refused for overload (link), 100 times a second
              runbook: docs/alerts.md#shadowqoverloaded
      - alertname: ShadowQSaturated
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, resource: link, where: a to b}
            exp_annotations:
              summary: a to b (link) has been saturated for 4m 0s, most of all by queue loud
              runbook: docs/alerts.md#shadowqsaturated
          - exp_labels: {severity: warning, resource: manager_cpu, where: m2}
            exp_annotations:
              summary: m2 (manager_cpu) has been saturated for 4m 0s
              runbook: docs/alerts.md#shadowqsaturated
      - {alertname: ShadowQRequestsFail, eval_time: 9m}
      - {alertname: ShadowQOverloaded, eval_time: 13m}
      - {alertname: ShadowQSaturated, eval_time: 11m}

  - name: neither a short burst at every scrape nor one peak with refusals raises an alert
    interval: 15s
    input_series:
      - series: shadowq_saturation_seconds{resource="disk",where="n1"}
        values: 3x40
      - series: shadowq_overload_refusals_total{resource="disk"}
        values: 0x4 900x36
    alert_rule_test:
      - {alertname: ShadowQSaturated, eval_time: 9m}
      - {alertname: ShadowQOverloaded, eval_time: 2m45s}
      - {alertname: ShadowQOverloaded, eval_time: 4m30s}

  - name: processes
    interval: 15s
    input_series:
      - series: process_cpu_seconds_total{job="shadowq",instance="busy"}
        values: 0+14x60
      - series: process_cpu_seconds_total{job="shadowq",instance="calm"}
        values: 0+12x60
      - series: up{job="shadowq",instance="busy"}
        values: 1x60
      - series: up{job="shadowq",instance="gone"}
        values: 1x20 0x40
      - series: shadowq_replicas_missing{instance="m1"}
        values: 0x20 3x40
      - series: shadowq_node_linked{node="n1",instance="m1"}
        values: 0x60
      - series: shadowq_node_linked{node="n1",instance="m2"}
        values: 1x60
      - series: shadowq_certificate_expiration_timestamp_seconds{instance="m1",file="a.pem"}
        values: 864900x60
      - series: shadowq_certificate_expiration_timestamp_seconds{instance="m1",file="b.pem"}
        values: 8640000x60
    alert_rule_test:
      - alertname: ShadowQProcessorBusy
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, job: shadowq, instance: busy}
            exp_annotations:
              summary: busy uses 93.33% of a CPU core
              runbook: docs/alerts.md#shadowqprocessorbusy
      - alertname: ShadowQProcessDown
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, job: shadowq, instance: gone}
            exp_annotations:
              summary: gone does not answer
              runbook: docs/alerts.md#shadowqprocessdown
      - {alertname: ShadowQReplicasMissing, eval_time: 14m}
      - alertname: ShadowQReplicasMissing
        eval_time: 15m15s
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: 3 replicas of queues are missing
              runbook: docs/alerts.md#shadowqreplicasmissing
      - alertname: ShadowQLinkDown
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: Some managers have no link to n1, and others have one
              runbook: docs/alerts.md#shadowqlinkdown
      - alertname: ShadowQCertificateEnds
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1, file: a.pem}
            exp_annotations:
              summary: 'm1: a.pem expires in 10d 0h 0m 0s'
              runbook: docs/alerts.md#shadowqcertificateends

  - name: a queue that changes its owner all the time
    interval: 1m
    input_series:
      - series: shadowq_queue_epoch{queue="orders",instance="m1"}
        values: 1x30 1+1x60
      - series: shadowq_queue_epoch{queue="invoices",instance="m1"}
        values: 1x30 2x60
    alert_rule_test:
      - alertname: ShadowQOwnersChange
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, queue: orders}
            exp_annotations:
              summary: Queue orders was taken over 39 times within an hour
              runbook: docs/alerts.md#shadowqownerschange

  - name: the verdicts of a manager that is cut off do not count beside those of others
    interval: 1m
    input_series:
      - {series: 'shadowq_cut_off{instance="m1"}', values: 1x15}
      - {series: 'shadowq_queues_by_state{instance="m1", state="unavailable"}', values: 9x15}
      - {series: 'shadowq_queues_by_state{instance="m1", state="unknown"}', values: 0x15}
      - {series: 'shadowq_queues_by_state{instance="m2", state="unavailable"}', values: 0x15}
      - {series: 'shadowq_queues_by_state{instance="m2", state="unknown"}', values: 1x15}
    alert_rule_test:
      - {alertname: ShadowQNoQuorum, eval_time: 12m}
      - alertname: ShadowQQueuesUnknown
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 'The availability of some queues is unknown'
              runbook: docs/alerts.md#shadowqqueuesunknown

  - name: troubles that last a quarter of an hour raise their alerts, which end with them
    interval: 1m
    input_series:
      - series: shadowq_requests_total{code="ServiceUnavailable"}
        values: 0+60x15 900x15
      - series: shadowq_queues_by_state{instance="m1", state="unavailable"}
        values: 2x15 0x15
      - series: shadowq_node_memory_has_room{instance="n1"}
        values: 0x15 1x15
      - series: shadowq_cut_off{instance="m1"}
        values: 1x15 0x15
      - series: shadowq_etcd_up{instance="m1"}
        values: 0x15 1x15
      - series: shadowq_issuer_up{instance="m1", issuer="https://oidc"}
        values: 0x15 1x15
      - series: shadowq_files_refused{instance="m1"}
        values: 1x15 0x15
      - series: shadowq_node_damaged_records{instance="n1"}
        values: 2x15 0x15
      - series: shadowq_node_repairs_total{instance="n1"}
        values: 0x4 3x26
      - series: shadowq_node_history_short{instance="n1",queue="orders",shard="0"}
        values: 1x30
      - series: shadowq_node_history_short{instance="n2",queue="orders",shard="0"}
        values: 1x15 0x15
      - series: shadowq_node_scrub_overdue{instance="n1"}
        values: 1x15 0x15
      - series: shadowq_node_quarantined{instance="n1"}
        values: 3x15 0x15
      - series: shadowq_queues_unlisted{instance="m1"}
        values: 1x15 0x15
      - series: shadowq_requests_total{code="InvalidParameterValue"}
        values: 0+60x30
    alert_rule_test:
      - alertname: ShadowQRequestsFail
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, code: ServiceUnavailable}
            exp_annotations:
              summary: 'Clients get ServiceUnavailable, 1 times a second'
              runbook: docs/alerts.md#shadowqrequestsfail
      - {alertname: ShadowQRequestsFail, eval_time: 25m}
      - alertname: ShadowQNoQuorum
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: '2 queues cannot commit, and their clients get errors'
              runbook: docs/alerts.md#shadowqnoquorum
      - {alertname: ShadowQNoQuorum, eval_time: 25m}
      - alertname: ShadowQNoRoom
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations:
              summary: 'n1: disk or memory is nearly full, and sends may be refused'
              runbook: docs/alerts.md#shadowqnoroom
      - {alertname: ShadowQNoRoom, eval_time: 25m}
      - alertname: ShadowQCutOff
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, instance: m1}
            exp_annotations:
              summary: 'm1 cannot reach a majority, and rejects client requests'
              runbook: docs/alerts.md#shadowqcutoff
      - {alertname: ShadowQCutOff, eval_time: 25m}
      - alertname: ShadowQEtcdDown
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, instance: m1}
            exp_annotations:
              summary: 'm1 cannot reach etcd'
              runbook: docs/alerts.md#shadowqetcddown
      - {alertname: ShadowQEtcdDown, eval_time: 25m}
      - alertname: ShadowQFilesRefused
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1}
            exp_annotations:
              summary: 'm1 failed to reload an invalid secret, certificate, keys or roles file'
              runbook: docs/alerts.md#shadowqfilesrefused
      - {alertname: ShadowQFilesRefused, eval_time: 25m}
      - alertname: ShadowQIssuerDown
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1, issuer: 'https://oidc'}
            exp_annotations:
              summary: 'm1 cannot fetch the keys of https://oidc'
              runbook: docs/alerts.md#shadowqissuerdown
      - {alertname: ShadowQIssuerDown, eval_time: 25m}
      - alertname: ShadowQDataDamaged
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations:
              summary: 'n1: 3 replicas or etcd keys are not usable'
              runbook: docs/alerts.md#shadowqdatadamaged
      - {alertname: ShadowQDataDamaged, eval_time: 25m}
      - alertname: ShadowQHistoryShort
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, queue: orders, shard: "0"}
            exp_annotations:
              summary: 'The history of orders is shorter than its setting'
              runbook: docs/alerts.md#shadowqhistoryshort
      - {alertname: ShadowQHistoryShort, eval_time: 25m}
      - alertname: ShadowQScrubOverdue
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations:
              summary: 'n1 has not finished a scrub for two periods'
              runbook: docs/alerts.md#shadowqscruboverdue
      - {alertname: ShadowQScrubOverdue, eval_time: 25m}
      - alertname: ShadowQDamageRepaired
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations:
              summary: 'n1 has repaired damaged data'
              runbook: docs/alerts.md#shadowqdamagerepaired
      - {alertname: ShadowQDamageRepaired, eval_time: 25m}
      - alertname: ShadowQUnrepairedDamage
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations:
              summary: 'n1 has damaged data that no replica has repaired'
              runbook: docs/alerts.md#shadowqunrepaireddamage
      - {alertname: ShadowQUnrepairedDamage, eval_time: 25m}
      - alertname: ShadowQRestored
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1}
            exp_annotations:
              summary: 'm1 has detected a rollback of etcd or a disk, or a damaged disk'
              runbook: docs/alerts.md#shadowqrestored
      - {alertname: ShadowQRestored, eval_time: 25m}

  - interval: 1m
    input_series:
      - {series: 'shadowq_usage_unsaved{instance="m1"}', values: 1x15 0x15}
      - {series: 'shadowq_etcd_up{instance="m1"}', values: 1x30}
    alert_rule_test:
      - alertname: ShadowQUsageUnsaved
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1}
            exp_annotations:
              summary: 'm1 cannot save its usage counts'
              runbook: docs/alerts.md#shadowqusageunsaved
      - {alertname: ShadowQUsageUnsaved, eval_time: 25m}

  - interval: 1m
    input_series:
      - {series: 'shadowq_etcd_split{instance="m1"}', values: 1x15 0x15}
    alert_rule_test:
      - alertname: ShadowQEtcdSplit
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, instance: m1}
            exp_annotations:
              summary: 'm1 has detected a second etcd cluster'
              runbook: docs/alerts.md#shadowqetcdsplit
      - {alertname: ShadowQEtcdSplit, eval_time: 25m}

  - interval: 1m
    input_series:
      - series: 'shadowq_bridge_lag{instance="b1", direction="in", topic="t", queue="q"}'
        values: 0x9 5000x15 0x20
      - series: 'shadowq_bridge_route_up{instance="b1", direction="in", topic="t", queue="q"}'
        values: 1x12 stale _x15 1x15
      - series: 'shadowq_bridge_route_up{instance="b2", direction="in", topic="t", queue="q"}'
        values: 0x12 stale
      - series: 'shadowq_bridge_refused_total{instance="b1", direction="in", topic="t", queue="q"}'
        values: 0x15 1x30
    alert_rule_test:
      - {alertname: ShadowQBridgeLags, eval_time: 12m}
      - alertname: ShadowQBridgeLags
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning, direction: in, topic: t, queue: q}
            exp_annotations:
              summary: 'The bridge between t and q is behind'
              runbook: docs/alerts.md#shadowqbridgelags
      - {alertname: ShadowQBridgeLags, eval_time: 40m}
      - {alertname: ShadowQBridgeDown, eval_time: 12m}
      - alertname: ShadowQBridgeDown
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: critical, direction: in, topic: t, queue: q}
            exp_annotations:
              summary: 'The bridge between t and q does not work'
              runbook: docs/alerts.md#shadowqbridgedown
      - {alertname: ShadowQBridgeDown, eval_time: 40m}
      - {alertname: ShadowQBridgeRefused, eval_time: 12m}
      - alertname: ShadowQBridgeRefused
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning, direction: in, topic: t, queue: q}
            exp_annotations:
              summary: 'The bridge between t and q has messages that its target refuses'
              runbook: docs/alerts.md#shadowqbridgerefused
      - {alertname: ShadowQBridgeRefused, eval_time: 40m}

  - interval: 1m
    input_series:
      - {series: 'shadowq_node_messages_lost_total{instance="n1"}', values: _x10 7x90}
      - {series: 'shadowq_node_messages_in_doubt_total{instance="n1"}', values: _x10 2x90}
    alert_rule_test:
      - alertname: ShadowQMessagesLost
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations:
              summary: 'n1: asynchronous queues have lost up to 9 messages'
              runbook: docs/alerts.md#shadowqmessageslost
      - {alertname: ShadowQMessagesLost, eval_time: 75m}

  - interval: 1m
    input_series:
      - {series: 'shadowq_link_impaired{instance="m1", peer="n2", cause="packet-size"}', values: _x10 1x10}
      - {series: 'shadowq_link_impaired{instance="m1", peer="n3", cause="silent"}', values: 1x40}
      - {series: 'shadowq_failovers_total{instance="m1", cause="owner slow"}', values: 0x10 3x30}
    alert_rule_test:
      - {alertname: ShadowQLinkImpaired, eval_time: 12m}
      - alertname: ShadowQLinkImpaired
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, peer: n2, cause: packet-size}
            exp_annotations:
              summary: 'Links to n2 are impaired: packet-size'
              runbook: docs/alerts.md#shadowqlinkimpaired
      - alertname: ShadowQFailover
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, cause: owner slow}
            exp_annotations:
              summary: 'Queues have failed over: owner slow'
              runbook: docs/alerts.md#shadowqfailover
      - {alertname: ShadowQFailover, eval_time: 30m}

  - name: one manager neither raises nor hides an overdue backup
    interval: 1m
    input_series:
      - {series: 'shadowq_backup_overdue{instance="m1"}', values: 1x39 0x30}
      - {series: 'shadowq_backup_overdue{instance="m2"}', values: 0x19 1x19 0x30}
      - {series: 'shadowq_backup_overdue{instance="m3"}', values: 0x39 1x30}
      - {series: 'shadowq_etcd_up{instance="m1"}', values: 1x70}
      - {series: 'shadowq_etcd_up{instance="m2"}', values: 1x39 0x30}
      - {series: 'shadowq_etcd_up{instance="m3"}', values: 1x39 0x30}
    alert_rule_test:
      - {alertname: ShadowQBackupOverdue, eval_time: 18m}
      - alertname: ShadowQBackupOverdue
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: 'The last good backup is too old, or there is none'
              runbook: docs/alerts.md#shadowqbackupoverdue
      - {alertname: ShadowQBackupOverdue, eval_time: 60m}

  - name: one failed run passes, but not a host that fails between the good runs of others
    interval: 1m
    input_series:
      - {series: 'shadowq_backup_failing{instance="m1"}', values: 1x14 0x24 1x9 0x4 1x9 0x4 1x9 0x30}
      - {series: 'shadowq_backup_failing{instance="cut-off"}', values: 1x110}
      - {series: 'shadowq_etcd_up{instance="m1"}', values: 1x110}
      - {series: 'shadowq_etcd_up{instance="cut-off"}', values: 0x110}
    alert_rule_test:
      - {alertname: ShadowQBackupFailing, eval_time: 32m}
      - alertname: ShadowQBackupFailing
        eval_time: 75m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 'Scheduled backups report a problem'
              runbook: docs/alerts.md#shadowqbackupfailing
      - {alertname: ShadowQBackupFailing, eval_time: 100m}

  - name: a relay that moves to another manager interrupts no alert, and counts no row twice
    interval: 15s
    input_series:
      - {series: 'shadowq_relay_oldest_row_age_seconds{database="shop",instance="m1"}', values: 0+15x11 165 stale}
      - {series: 'shadowq_relay_oldest_row_age_seconds{database="shop",instance="m2"}', values: _x12 180+15x8 0x8}
      - {series: 'shadowq_relay_refused_rows{database="shop",instance="m1"}', values: 2x12 stale}
      - {series: 'shadowq_relay_refused_rows{database="shop",instance="m2"}', values: _x12 2x8 0x8}
      - {series: 'shadowq_relay_refused_rows{database="brief",instance="m2"}', values: 0x9 100x3 0x16}
      - {series: 'shadowq_relay_gap_rows{database="shop",instance="m1"}', values: 7x12 stale}
      - {series: 'shadowq_relay_gap_rows{database="shop",instance="m2"}', values: _x12 7x8 0x8}
    alert_rule_test:
      - {alertname: ShadowQRelayLate, eval_time: 2m}
      - alertname: ShadowQRelayLate
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, database: shop}
            exp_annotations:
              summary: 'Outbox shop: the oldest row has waited for 3m 0s'
              runbook: docs/alerts.md#shadowqrelaylate
      - alertname: ShadowQRelayRefused
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, database: shop}
            exp_annotations:
              summary: 'Outbox shop: 2 rows have an error'
              runbook: docs/alerts.md#shadowqrelayrefused
      - alertname: ShadowQRelayGap
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, database: shop}
            exp_annotations:
              summary: 'Outbox shop: queues may lack up to 7 rows that were sent'
              runbook: docs/alerts.md#shadowqrelaygap
      - {alertname: ShadowQRelayLate, eval_time: 6m}
      - {alertname: ShadowQRelayRefused, eval_time: 6m}
      - {alertname: ShadowQRelayGap, eval_time: 6m}

  - name: held rows alert, and an outbox that was forgotten is silent only after its next report
    interval: 1m
    input_series:
      - {series: 'shadowq_relay_held_rows{database="shop",instance="m1"}', values: 18x3 0x3}
      - {series: 'shadowq_relay_report_timestamp_seconds{database="gone",instance="m1"}', values: 0x11 720x10}
      - {series: 'shadowq_relay_forgotten_timestamp_seconds{database="gone",instance="m2"}', values: _x5 300x3 stale}
    alert_rule_test:
      - alertname: ShadowQRelayHeld
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, database: shop}
            exp_annotations:
              summary: 'Outbox shop: 18 rows wait for a decision, since they may have been sent'
              runbook: docs/alerts.md#shadowqrelayheld
      - {alertname: ShadowQRelayHeld, eval_time: 5m}
      - {alertname: ShadowQRelaySilent, eval_time: 11m}
      - alertname: ShadowQRelaySilent
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, database: gone}
            exp_annotations:
              summary: 'Outbox gone: no relay has reported for 8m 0s'
              runbook: docs/alerts.md#shadowqrelaysilent

  - name: a relay is silent if no manager hears it, also after a manager's restart, and for a day at most
    interval: 1m
    input_series:
      - {series: 'shadowq_relay_report_timestamp_seconds{database="shop",instance="m1"}', values: 0+60x2 120x20}
      - {series: 'shadowq_relay_report_timestamp_seconds{database="shop",instance="m2"}', values: _x3 180+60x7 stale}
      - {series: 'shadowq_relay_report_timestamp_seconds{database="old",instance="m1"}', values: -86400x20}
    alert_rule_test:
      - {alertname: ShadowQRelaySilent, eval_time: 11m}
      - alertname: ShadowQRelaySilent
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, database: shop}
            exp_annotations:
              summary: 'Outbox shop: no relay has reported for 10m 0s'
              runbook: docs/alerts.md#shadowqrelaysilent

  - name: history that was dropped for damage alerts for an hour, also if the first scrape finds it
    interval: 1m
    input_series:
      - series: shadowq_node_damaged_histories{instance="n1"}
        values: 1x80
    alert_rule_test:
      - alertname: ShadowQUnrepairedDamage
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations:
              summary: 'n1 has damaged data that no replica has repaired'
              runbook: docs/alerts.md#shadowqunrepaireddamage
      - {alertname: ShadowQUnrepairedDamage, eval_time: 70m}
