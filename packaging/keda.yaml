# Scales the workers of one group by what it owes: one for every 1,000 messages, and more when the oldest has waited for 30 s.
# Name the queue in REGENT_WATCHED_QUEUES, so that it has figures also while it is neither busy nor behind.
# A partition has one worker at a time: more workers than partitions with messages do not help.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: billing
spec:
  scaleTargetRef: { name: billing }
  minReplicaCount: 1
  maxReplicaCount: 20
  triggers:
    # Every broker tells the same figure, hence max.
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
