global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

# One job for each cluster, with all of its coordinators. Workers with `worker.metrics_listen` can be added, but take other credentials.
scrape_configs:
  - job_name: cohort
    scheme: https
    tls_config: { ca_file: ca.pem }
    # cluster key create metrics --user prometheus > prometheus.key
    authorization: { credentials_file: prometheus.key }
    static_configs:
      - targets: [c1:7080, c2:7080, c3:7080]
