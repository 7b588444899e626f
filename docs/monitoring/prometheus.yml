global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: pomona
    # Once the cluster has an API key, save one as pomona.key beside this file:
    # authorization: { credentials_file: pomona.key }
    # Where it serves TLS, run `pomona tls root > pomona.crt` beside this file:
    # scheme: https
    # tls_config: { ca_file: pomona.crt }
    static_configs:
      - targets: ["127.0.0.1:7711"]
