# For the cluster in docs/operations/cluster.md. Prometheus needs the CA certificate, but none of its own.
global: { scrape_interval: 15s }
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: rutile
    scheme: https
    tls_config: { ca_file: ca.crt }
    static_configs:
      - targets: ["10.42.0.1:2379", "10.42.0.1:20180", "10.42.0.1:10080"]
      - targets: ["10.42.0.2:2379", "10.42.0.2:20180", "10.42.0.2:10080"]
      - targets: ["10.42.0.3:2379", "10.42.0.3:20180", "10.42.0.3:10080"]
