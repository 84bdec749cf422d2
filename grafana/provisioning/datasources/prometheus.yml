apiVersion: 1
datasources:
  - name: Prometheus
    uid: regent-prometheus
    type: prometheus
    access: proxy
    url: ${PROMETHEUS_URL}
    isDefault: true
    jsonData:
      # Must match scrape_interval in ../../prometheus.yml. Grafana derives $__rate_interval from it.
      timeInterval: 10s
