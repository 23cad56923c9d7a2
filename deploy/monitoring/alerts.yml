# What to do about each alert: docs/alerts.md. Tests of these rules: alerts_test.yml.
#
# A queue is reported by the manager that owns it. When another one takes it over, the series of the former ends and
# another begins. max by (queue) joins them, and last_over_time bridges the time until the next scrape.
groups:
  - name: shadowq-queues
    rules:
      - alert: ShadowQMessagesWait
        expr: >-
          max by (queue) (last_over_time(shadowq_queue_oldest_message_age_seconds[2m])) > 10
          unless on (queue) max by (queue) (last_over_time(shadowq_queue_dead_letters[2m])) > 0
          unless on (queue) max by (queue) (shadowq_queue_messages{state!="delayed"}) == 0
          unless on (queue) last_over_time(shadowq_queue_paused_retention_ratio[2m])
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Queue {{ $labels.queue }}: the oldest message has waited for {{ $value | humanizeDuration }}'
          runbook: docs/alerts.md#shadowqmessageswait
      - alert: ShadowQLongPause
        expr: max by (queue) (last_over_time(shadowq_queue_paused_retention_ratio[2m])) > 0.5
        labels: {severity: warning}
        annotations:
          summary: 'Queue {{ $labels.queue }} is still paused, and its oldest message has waited for {{ $value | humanizePercentage }} of a retention period'
          runbook: docs/alerts.md#shadowqlongpause
      - alert: ShadowQDeadLetters
        expr: max by (queue) (last_over_time(shadowq_queue_dead_letters[2m])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Queue {{ $labels.queue }} has {{ $value }} messages that consumers failed to process'
          runbook: docs/alerts.md#shadowqdeadletters
      - alert: ShadowQOutboxStuck
        expr: max by (queue) (shadowq_queue_outbox_stalled_seconds) > 60
        labels: {severity: critical}
        annotations:
          summary: 'Queue {{ $labels.queue }}: its copies, completion events or dead letters do not reach their queues'
          runbook: docs/alerts.md#shadowqoutboxstuck
      - alert: ShadowQCopiesUndeliverable
        expr: sum(increase(shadowq_undeliverable_copies_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: 'Copies or completion events did not reach their queue'
          runbook: docs/alerts.md#shadowqcopiesundeliverable
      - alert: ShadowQMessagesLost
        # not increase(): a node that returns may count before its first scrape
        expr: >-
          shadowq_node_messages_lost_total + shadowq_node_messages_in_doubt_total > 0
          unless shadowq_node_messages_lost_total + shadowq_node_messages_in_doubt_total
          == shadowq_node_messages_lost_total offset 1h + shadowq_node_messages_in_doubt_total offset 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }}: asynchronous queues have lost up to {{ $value }} messages'
          runbook: docs/alerts.md#shadowqmessageslost
      - alert: ShadowQRequestsFail
        expr: sum by (code) (rate(shadowq_requests_total{code=~"ServiceUnavailable|InternalFailure|UNAVAILABLE|INTERNAL"}[5m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'Clients get {{ $labels.code }}, {{ $value | humanize }} times a second'
          runbook: docs/alerts.md#shadowqrequestsfail
      - alert: ShadowQOverloaded
        # for is longer than the window, so a single peak does not fire
        expr: sum by (resource) (rate(shadowq_overload_refusals_total[2m])) > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: 'Calls are refused for overload ({{ $labels.resource }}), {{ $value | humanize }} times a second'
          runbook: docs/alerts.md#shadowqoverloaded
      - alert: ShadowQSaturated
        # the queue is no label: the alert would begin anew whenever another one leads
        expr: max by (resource, where) (shadowq_saturation_seconds) > 120
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.where }} ({{ $labels.resource }}) has been saturated for {{ $value | humanizeDuration }}
            {{- range printf "topk(1, sum by (queue) (shadowq_saturation_queue_ratio{resource=%q, where=%q}))"
            $labels.resource $labels.where | query }}, most of all by queue {{ .Labels.queue }}{{ end }}
          runbook: docs/alerts.md#shadowqsaturated
      - alert: ShadowQNoQuorum
        # a manager that is cut off counts only if all are
        expr: >-
          (max(shadowq_queues_by_state{state="unavailable"} unless ignoring (state) shadowq_cut_off == 1)
          or max(shadowq_queues_by_state{state="unavailable"})) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} queues cannot commit, and their clients get errors'
          runbook: docs/alerts.md#shadowqnoquorum
      - alert: ShadowQQueuesUnknown
        expr: min(shadowq_queues_by_state{state="unknown"} unless ignoring (state) shadowq_cut_off == 1) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The availability of some queues is unknown'
          runbook: docs/alerts.md#shadowqqueuesunknown
      - alert: ShadowQReplicasMissing
        expr: sum(shadowq_replicas_missing) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} replicas of queues are missing'
          runbook: docs/alerts.md#shadowqreplicasmissing
      - alert: ShadowQReplicaLags
        expr: sum by (node) (shadowq_replica_lag_entries) > 0 and min by (node) (shadowq_node_linked) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} does not keep up with replication'
          runbook: docs/alerts.md#shadowqreplicalags
      - alert: ShadowQLinkImpaired
        expr: count by (peer, cause) (max_over_time(shadowq_link_impaired{cause!="silent"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Links to {{ $labels.peer }} are impaired: {{ $labels.cause }}'
          runbook: docs/alerts.md#shadowqlinkimpaired
      - alert: ShadowQFailover
        expr: sum by (cause) (increase(shadowq_failovers_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: 'Queues have failed over: {{ $labels.cause }}'
          runbook: docs/alerts.md#shadowqfailover
      - alert: ShadowQOwnersChange
        expr: >-
          max by (queue) (last_over_time(shadowq_queue_epoch[2m]))
          - max by (queue) (last_over_time(shadowq_queue_epoch[2m] offset 1h)) > 5
        labels: {severity: warning}
        annotations:
          summary: 'Queue {{ $labels.queue }} was taken over {{ $value }} times within an hour'
          runbook: docs/alerts.md#shadowqownerschange

  - name: shadowq-processes
    rules:
      - alert: ShadowQProcessDown
        expr: up{job="shadowq"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} does not answer'
          runbook: docs/alerts.md#shadowqprocessdown
      - alert: ShadowQProcessorBusy
        expr: rate(process_cpu_seconds_total{job="shadowq"}[5m]) > 0.85
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value | humanizePercentage }} of a CPU core'
          runbook: docs/alerts.md#shadowqprocessorbusy
      - alert: ShadowQNoRoom
        expr: shadowq_node_disk_has_room == 0 or shadowq_node_memory_has_room == 0
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }}: disk or memory is nearly full, and sends may be refused'
          runbook: docs/alerts.md#shadowqnoroom
      - alert: ShadowQLinkDown
        expr: min by (node) (shadowq_node_linked) == 0 and max by (node) (shadowq_node_linked) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Some managers have no link to {{ $labels.node }}, and others have one'
          runbook: docs/alerts.md#shadowqlinkdown
      - alert: ShadowQCutOff
        expr: shadowq_cut_off == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} cannot reach a majority, and rejects client requests'
          runbook: docs/alerts.md#shadowqcutoff
      - alert: ShadowQEtcdDown
        expr: shadowq_etcd_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} cannot reach etcd'
          runbook: docs/alerts.md#shadowqetcddown
      - alert: ShadowQEtcdSplit
        expr: shadowq_etcd_split == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} has detected a second etcd cluster'
          runbook: docs/alerts.md#shadowqetcdsplit
      - alert: ShadowQUsageUnsaved
        expr: shadowq_usage_unsaved == 1 and shadowq_etcd_up == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot save its usage counts"
          runbook: docs/alerts.md#shadowqusageunsaved
      - alert: ShadowQBridgeLags
        expr: max by (direction, topic, queue) (shadowq_bridge_lag) > 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The bridge between {{ $labels.topic }} and {{ $labels.queue }} is behind'
          runbook: docs/alerts.md#shadowqbridgelags
      - alert: ShadowQBridgeDown
        expr: >-
          max by (direction, topic, queue) (last_over_time(shadowq_bridge_route_up[1h]))
          unless max by (direction, topic, queue) (shadowq_bridge_route_up) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'The bridge between {{ $labels.topic }} and {{ $labels.queue }} does not work'
          runbook: docs/alerts.md#shadowqbridgedown
      - alert: ShadowQBridgeRefused
        expr: max by (direction, topic, queue) (increase(shadowq_bridge_refused_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The bridge between {{ $labels.topic }} and {{ $labels.queue }} has messages that its target refuses'
          runbook: docs/alerts.md#shadowqbridgerefused
      - alert: ShadowQCertificateEnds
        expr: shadowq_certificate_expiration_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }}: {{ $labels.file }} expires in {{ $value | humanizeDuration }}'
          runbook: docs/alerts.md#shadowqcertificateends
      - alert: ShadowQFilesRefused
        expr: shadowq_files_refused > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} failed to reload an invalid secret, certificate, keys or roles file'
          runbook: docs/alerts.md#shadowqfilesrefused
      - alert: ShadowQIssuerDown
        expr: shadowq_issuer_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} cannot fetch the keys of {{ $labels.issuer }}'
          runbook: docs/alerts.md#shadowqissuerdown
      - alert: ShadowQDataDamaged
        expr: shadowq_node_quarantined > 0 or shadowq_etcd_keys_unreadable > 0
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }}: {{ $value }} replicas or etcd keys are not usable'
          runbook: docs/alerts.md#shadowqdatadamaged
      - alert: ShadowQUnrepairedDamage
        expr: >-
          shadowq_node_unrepairable_messages > 0 or shadowq_node_damaged_records > 0
          or (shadowq_node_damaged_histories > 0
          unless shadowq_node_damaged_histories <= shadowq_node_damaged_histories offset 1h)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} has damaged data that no replica has repaired'
          runbook: docs/alerts.md#shadowqunrepaireddamage
      - alert: ShadowQDamageRepaired
        expr: increase(shadowq_node_repairs_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has repaired damaged data'
          runbook: docs/alerts.md#shadowqdamagerepaired
      - alert: ShadowQScrubOverdue
        expr: shadowq_node_scrub_overdue > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has not finished a scrub for two periods'
          runbook: docs/alerts.md#shadowqscruboverdue
      - alert: ShadowQHistoryShort
        expr: min by (queue, shard) (shadowq_node_history_short) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The history of {{ $labels.queue }} is shorter than its setting'
          runbook: docs/alerts.md#shadowqhistoryshort
      - alert: ShadowQRestored
        expr: >-
          shadowq_queues_unlisted > 0
          or increase(shadowq_records_put_back_total[1h]) > 0
          or increase(shadowq_stores_set_back_total[1h]) > 0
          or (shadowq_node_store_replaced == 1 and time() - process_start_time_seconds < 3600)
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has detected a rollback of etcd or a disk, or a damaged disk'
          runbook: docs/alerts.md#shadowqrestored
      # Half of the managers that reach etcd must agree.
      - alert: ShadowQBackupOverdue
        expr: avg(shadowq_backup_overdue and shadowq_etcd_up == 1) >= 0.5
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: 'The last good backup is too old, or there is none'
          runbook: docs/alerts.md#shadowqbackupoverdue
      # One host's good run clears the problem of another, until that one fails again: max_over_time bridges this.
      - alert: ShadowQBackupFailing
        expr: avg(max_over_time(shadowq_backup_failing[10m]) and shadowq_etcd_up == 1) >= 0.5
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: 'Scheduled backups report a problem'
          runbook: docs/alerts.md#shadowqbackupfailing

  # A relay reports to one manager at a time. The others drop its rows' metrics after 30 s, which is less than each for.
  - name: shadowq-relays
    rules:
      - alert: ShadowQRelayLate
        expr: max by (database) (shadowq_relay_oldest_row_age_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Outbox {{ $labels.database }}: the oldest row has waited for {{ $value | humanizeDuration }}'
          runbook: docs/alerts.md#shadowqrelaylate
      - alert: ShadowQRelayRefused
        expr: max by (database) (shadowq_relay_refused_rows) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Outbox {{ $labels.database }}: {{ $value }} rows have an error'
          runbook: docs/alerts.md#shadowqrelayrefused
      - alert: ShadowQRelayHeld
        expr: max by (database) (shadowq_relay_held_rows) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Outbox {{ $labels.database }}: {{ $value }} rows wait for a decision, since they may have been sent'
          runbook: docs/alerts.md#shadowqrelayheld
      - alert: ShadowQRelayGap
        expr: max by (database) (shadowq_relay_gap_rows) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Outbox {{ $labels.database }}: queues may lack up to {{ $value }} rows that were sent'
          runbook: docs/alerts.md#shadowqrelaygap
      - alert: ShadowQRelaySilent
        # max_over_time remembers what a restarted manager has forgotten
        expr: >-
          time() - max by (database) (max_over_time(shadowq_relay_report_timestamp_seconds[1d])) > 120 < 86400
          unless max by (database) (max_over_time(shadowq_relay_forgotten_timestamp_seconds[1d]))
          > max by (database) (max_over_time(shadowq_relay_report_timestamp_seconds[1d]))
        labels: {severity: critical}
        annotations:
          summary: 'Outbox {{ $labels.database }}: no relay has reported for {{ $value | humanizeDuration }}'
          runbook: docs/alerts.md#shadowqrelaysilent
