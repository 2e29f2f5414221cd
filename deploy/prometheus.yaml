# Scrapes the three-node example cluster. Prometheus needs the CA certificate but no client certificate.
# On Kubernetes, the Helm chart creates a PodMonitor instead.
global: { scrape_interval: 15s }
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: rutile
    scheme: https
    tls_config: { ca_file: ca.crt }
    static_configs:
      # Port 10780 has all metrics of a node. With separate roles, add each store's --status-addr and each PD
      # member's --client-addr.
      - targets: ["10.42.0.1:10780", "10.42.0.2:10780", "10.42.0.3:10780"]
