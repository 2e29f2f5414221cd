# Scrapes the three-node example cluster. Prometheus needs the CA certificate but no client certificate.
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

  # For kubernetes.yaml, use this job instead. It has the same name, which the alerts rely on. Prometheus needs
  # permission to list and watch the pods of the namespace.
  # - job_name: rutile
  #   scheme: https
  #   # The certificate does not name the pods' IP addresses.
  #   tls_config: { ca_file: ca.crt, server_name: sql.rutile.svc }
  #   kubernetes_sd_configs:
  #     - { role: pod, namespaces: { names: [rutile] } }
  #   relabel_configs:
  #     - { source_labels: [__meta_kubernetes_pod_container_port_name], regex: status, action: keep }
  #     - { source_labels: [__meta_kubernetes_pod_name], target_label: instance }
