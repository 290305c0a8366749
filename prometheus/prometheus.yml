# Prometheus for IACE: docs/monitoring.md. What stands where is a matter of targets/*.yml, so that this file is the same
# everywhere; relative paths are relative to this file.
global:
  scrape_interval: 15s
  evaluation_interval: 2s

rule_files:
  - rules/*.yml

alerting:
  alertmanagers:
    - file_sd_configs:
        - files: [targets/alertmanager.yml]

scrape_configs:
  # The daemon. Alerts on what lives look at this job only.
  - job_name: iace
    scrape_interval: 2s
    scrape_timeout: 2s
    file_sd_configs:
      - files: [targets/iace.yml]

  # Runs that have ended, pushed by `iace run --pushgateway` as job "iace_run" with the plant's name.
  - job_name: pushgateway
    honor_labels: true
    file_sd_configs:
      - files: [targets/pushgateway.yml]
