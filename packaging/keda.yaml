# Scales the consumers of one group. The trigger that asks for the most replicas wins.
# List the queue in REGENT_WATCHED_QUEUES, so that it has metrics even when it is idle.
# Each partition is leased to one consumer at a time, so replicas beyond the number of active partitions stay idle.
#
# Every broker reports the same values, so the queries use max instead of sum. If several installations share the Prometheus, add the
# labels of yours to each query, such as namespace="production".
# With ignoreNullValues: "false", a missing series is an error instead of zero, so no replica is removed while the backlog is unknown.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: billing
spec:
  scaleTargetRef: { name: billing }
  minReplicaCount: 1
  maxReplicaCount: 20
  triggers:
    # Keeps the replicas that are working. Set the threshold to the number of messages that one busy replica holds: its concurrency
    # times its batch size.
    - type: prometheus
      metadata:
        serverAddress: http://prometheus:9090
        query: max(regent_group_running_messages{queue="orders",group="billing"})
        threshold: "10"
        ignoreNullValues: "false"
    # One replica per 1,000 waiting messages. Messages that wait for a pause, a delay, a limit or their partition's lease do not count,
    # because more consumers cannot help them.
    - type: prometheus
      metadata:
        serverAddress: http://prometheus:9090
        query: max(regent_group_deliverable_messages{queue="orders",group="billing"})
        threshold: "1000"
        ignoreNullValues: "false"
    # More replicas if such a message has waited for 30 seconds.
    - type: prometheus
      metricType: Value
      metadata:
        serverAddress: http://prometheus:9090
        query: max(regent_group_deliverable_seconds{queue="orders",group="billing"})
        threshold: "30"
        ignoreNullValues: "false"
