# Scales the consumers of one group by its lag: one replica per 1,000 pending messages, and more if the oldest is over 30 s old.
# List the queue in REGENT_WATCHED_QUEUES, so that it has metrics even when it is idle.
# Each partition is leased to one consumer at a time, so replicas beyond the number of active partitions stay idle.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: billing
spec:
  scaleTargetRef: { name: billing }
  minReplicaCount: 1
  maxReplicaCount: 20
  triggers:
    # Every broker reports the same value, so the queries use max instead of sum.
    - type: prometheus
      metadata:
        serverAddress: http://prometheus:9090
        query: max(regent_group_lag_messages{queue="orders",group="billing"})
        threshold: "1000"
    - type: prometheus
      metricType: Value
      metadata:
        serverAddress: http://prometheus:9090
        query: max(regent_group_lag_seconds{queue="orders",group="billing"})
        threshold: "30"
