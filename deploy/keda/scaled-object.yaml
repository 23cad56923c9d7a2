# An example: KEDA scales the workers of the queue "billing" on the work that can be done. See docs/workers.md.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: billing-workers
spec:
  scaleTargetRef:
    name: billing-workers # a Deployment, whose terminationGracePeriodSeconds exceeds the worker's grace_s
  minReplicaCount: 0 # 1 if these workers relay an outbox
  maxReplicaCount: 20
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring:9090
        # During a takeover, two managers can report the same shard.
        query: sum(max by (shard) (shadowq_queue_runnable_messages{queue="billing"}))
        threshold: "10" # the worker's concurrency
        # A missing figure is an error, not an empty queue.
        ignoreNullValues: "false"
