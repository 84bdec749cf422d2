# Runs two brokers against an existing PostgreSQL. Create the secret first:
#   kubectl create secret generic regent --from-literal=database-url='postgres://regent:PASSWORD@db/regent?sslmode=verify-full' \
#     --from-literal=jwt-secret="$(openssl rand -hex 32)"
# To get a token:
#   kubectl exec regent-0 -- regent token --role admin
# An update replaces one pod at a time and waits until it is ready.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: regent
  labels: { app.kubernetes.io/name: regent }
spec:
  replicas: 2
  serviceName: regent-pods
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: regent }
  template:
    metadata:
      labels: { app.kubernetes.io/name: regent }
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "6632", prometheus.io/path: /metrics/prometheus }
    spec:
      # REGENT_STOP_DELAY_MS + REGENT_DRAIN_MS_MAX + 10 s, plus a margin for a busy node.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 6632
        runAsGroup: 6632
        fsGroup: 6632
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: regent }
      containers:
        - name: regent
          image: regent:0.9.0
          env:
            - name: REGENT_DATABASE_URL
              valueFrom: { secretKeyRef: { name: regent, key: database-url } }
            - name: REGENT_JWT_SECRET
              valueFrom: { secretKeyRef: { name: regent, key: jwt-secret, optional: true } }
            # With "false", the broker needs no secret, and every pod that the network policy admits has full access.
            - { name: REGENT_JWT_ENABLED, value: "true" }
            # Keep serving after SIGTERM until the readiness probe has failed and traffic has moved away.
            - { name: REGENT_STOP_DELAY_MS, value: "8000" }
            - { name: REGENT_LOG_JSON, value: "true" }
          ports:
            - { name: http, containerPort: 6632 }
          # Neither probe needs a token or the database. During a database outage the pods stay ready and buffer pushes on disk.
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          livenessProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: { cpu: "1", memory: 1Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: spool, mountPath: /var/lib/regent }
  # The disk spool buffers pushes while the database is unavailable, so its volume must outlive the pod.
  # A pod that is scaled away can leave confirmed messages on its volume, which `regent doctor` reports as a stranded spool.
  # To drain it, scale up until that pod runs again, wait until the doctor reports no spooled messages, and scale down.
  # Delete the volume claim only after that. The doctor cannot know of a pod that never reached the database, so also look for *.buf files.
  volumeClaimTemplates:
    - metadata: { name: spool }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 5Gi } }
---
apiVersion: v1
kind: Service
metadata:
  name: regent
  labels: { app.kubernetes.io/name: regent }
spec:
  selector: { app.kubernetes.io/name: regent }
  ports:
    - { name: http, port: 6632, targetPort: http }
  # An ack costs the database less when it reaches the broker that delivered the message.
  sessionAffinity: ClientIP
---
apiVersion: v1
kind: Service
metadata:
  name: regent-pods
  labels: { app.kubernetes.io/name: regent }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: regent }
  ports:
    - { name: http, port: 6632, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: regent
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: regent }
---
# Only clients and Prometheus may connect.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: regent
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: regent }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { regent-client: "true" }
        # Change these two labels to match your Prometheus.
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: monitoring }
          podSelector:
            matchLabels: { app.kubernetes.io/name: prometheus }
      ports: [{ port: http }]
