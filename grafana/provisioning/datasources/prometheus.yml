apiVersion: 1
datasources:
  - name: Prometheus
    uid: regent-prometheus
    type: prometheus
    access: proxy
    url: ${PROMETHEUS_URL}
    isDefault: true
    jsonData:
      # Must match scrape_interval in ../../prometheus.yml.
      timeInterval: 10s
