global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: pomona
    # Where the endpoint asks for keys:
    # authorization: { credentials_file: pomona.key }
    static_configs:
      - targets: ["127.0.0.1:7711"]
