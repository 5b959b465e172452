# A Prometheus configuration for one cluster of three hosts. See docs/guide/audit.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # One job for each cluster or standalone host, with "strongroom" in its name.
  - job_name: strongroom
    static_configs:
      - targets: ["hsm-a:9465", "hsm-b:9465", "hsm-c:9465"]
