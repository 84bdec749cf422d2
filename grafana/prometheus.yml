# Scrapes one broker on this machine. Add one target per broker, because each broker reports only its own metrics.
global:
  scrape_interval: 10s
  evaluation_interval: 15s
rule_files:
  - alerts/regent.rules.yml
scrape_configs:
  - job_name: regent
    metrics_path: /metrics/prometheus
    static_configs:
      - targets: ["127.0.0.1:6632"]
