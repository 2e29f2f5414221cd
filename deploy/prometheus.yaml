# Scrapes the three-node example cluster. Prometheus needs the CA certificate but no client certificate.
global: { scrape_interval: 15s }
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: rutile
    scheme: https
    tls_config: { ca_file: ca.crt }
    static_configs:
      # Port 10080 of a node also has the metrics of its store. A separate store serves them on its --status-addr.
      - targets: ["10.42.0.1:2379", "10.42.0.1:10080"]
      - targets: ["10.42.0.2:2379", "10.42.0.2:10080"]
      - targets: ["10.42.0.3:2379", "10.42.0.3:10080"]
