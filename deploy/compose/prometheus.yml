# prometheus/prometheus.yml with a token for the controller, and the second one where there is one, as docker-compose.yml
# mounts it: docs/operation.md.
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
    authorization:
      credentials_file: tokens/iace.token
    file_sd_configs:
      - files: [targets/iace.yml]
    dns_sd_configs:
      - {names: [controller-2], type: A, port: 8470}
    # Alerts link to the runbooks at `instance`, so that is the published address, which an operator's browser reaches.
    relabel_configs:
      - {source_labels: [__address__], regex: "controller:8470", target_label: instance, replacement: "127.0.0.1:8470"}
      - {source_labels: [__meta_dns_name], regex: controller-2, target_label: instance, replacement: "127.0.0.1:8471"}

  # Runs that have ended, pushed by `iace run --pushgateway` as job "iace_run" with the plant's name.
  - job_name: pushgateway
    honor_labels: true
    file_sd_configs:
      - files: [targets/pushgateway.yml]
