global:
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: idempotency
    scrape_interval: 5s
    static_configs:
      - targets: ["localhost:2112"]
