# Scrapes the brokers of two cells, at the addresses that `make cells` uses. The dashboards and alerts tell cells apart by the label `cell`.
# List each broker directly, not HAProxy, because a broker reports only its own metrics.
global:
  scrape_interval: 10s
  evaluation_interval: 15s
rule_files:
  - ../../grafana/alerts/regent.rules.yml
scrape_configs:
  - job_name: regent
    metrics_path: /metrics/prometheus
    # Brokers that take the tenant from a token need an operator token here.
    # authorization:
    #   credentials_file: /etc/prometheus/regent.token
    static_configs:
      - targets: ["127.0.0.1:6651", "127.0.0.1:6652"]
        labels:
          cell: cell-a
      - targets: ["127.0.0.1:6661", "127.0.0.1:6662"]
        labels:
          cell: cell-b
