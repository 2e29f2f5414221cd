# docs/operating/kubernetes.md explains these values.

image:
  # The repository to which you have pushed the image.
  repository: rutile
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets with credentials for the registry.
  pullSecrets: []

# The number of nodes, at least three. Remove a node from the cluster before you lower this.
replicas: 3

rootPassword:
  # Required: a Secret whose key `password` becomes root's password when the cluster is created.
  secret: ""

encryption:
  # A Secret whose key `master.key` is the master key for encryption at rest. Without it, data is not encrypted.
  secret: ""

# The nodes' configuration file, in TOML. See docs/reference/configuration.md.
config: ""

storage:
  # The size and StorageClass of each node's volume. Neither can be changed here after the installation.
  size: 100Gi
  className: ""

node:
  # A node sizes its caches by the memory limit.
  resources:
    requests: { cpu: "2", memory: 12Gi }
    limits: { memory: 12Gi }
  # Further environment variables, as in a container's `env`.
  env: []
  podAnnotations: {}
  podLabels: {}
  serviceAccountAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # Lets several nodes run on one host, whose loss then stops the cluster. For tests only.
  allowSharedHosts: false
  # DoNotSchedule enforces an even spread over the zones, and keeps the nodes off all hosts that have no zone.
  zoneSpread: ScheduleAnyway
  # The time for which an updated node must have been ready before the next one is stopped.
  minReadySeconds: 30
  # At least 25 seconds more than `shutdown-delay` and `graceful-shutdown` in `config` together.
  terminationGracePeriodSeconds: 60

# The Service for MySQL clients.
service:
  type: ClusterIP
  annotations: {}

# Each pod gets a certificate of its own from cert-manager's CSI driver.
certificates:
  # An existing issuer. Without a name, the chart has cert-manager create a CA for this cluster.
  issuer:
    name: ""
    kind: Issuer
    group: cert-manager.io
  validDays: 90
  # More than 30, because `rutile doctor` warns about a certificate that expires within 30 days.
  renewBeforeDays: 45
  # Further DNS names at which clients reach the nodes or the proxy, such as that of a load balancer.
  extraNames: []
  clusterDomain: cluster.local

# Who may connect, besides the chart's own pods. Each list is the `from` of a NetworkPolicy rule, but an empty list
# allows no connections.
networkPolicy:
  enabled: true
  # The MySQL port of the nodes and of the proxy. The default admits the pods of this namespace.
  sqlClients:
    - podSelector: {}
  # The status port, which serves the metrics and the console.
  statusClients: []
  # The ports of the placement driver and the stores, for key-value clients and `rutile ctl`.
  keyValueClients: []

# A proxy that several applications share. Prefer a sidecar in each application's pod.
proxy:
  enabled: false
  replicas: 2
  resources:
    requests: { cpu: 100m, memory: 128Mi }

backup:
  # A bucket without credentials, such as s3://backups/shop. Without it, the chart starts no backup.
  url: ""
  # A Secret whose keys become environment variables of the nodes, such as AWS_ACCESS_KEY_ID.
  credentialsSecret: ""
  # continuous (for point-in-time restore), incremental or full.
  mode: continuous
  # The interval of incremental backups.
  every: 1h
  # The interval of full backups, in every mode.
  fullEvery: 1d
  retention: 7d
  # A Secret whose key `password` encrypts the backup. Required with encryption.secret.
  encryptionSecret: ""
  # The account that starts the backup, and a Secret with its `password`, which defaults to rootPassword.secret.
  user: root
  passwordSecret: ""

monitoring:
  # A PodMonitor and a PrometheusRule for the Prometheus Operator.
  podMonitor: false
  rules: false
  # A ConfigMap with the dashboard, labelled for Grafana's sidecar.
  dashboard: false
  # Labels by which your Prometheus selects the PodMonitor and the PrometheusRule.
  labels: {}
  # With certificates.issuer: where Prometheus finds the CA's certificate, as in { configMap: { name: ca, key: ca.crt } }.
  ca: {}

# The pods of the updater and of the Job that starts the backup.
tools:
  resources:
    requests: { cpu: 10m, memory: 64Mi }
    limits: { memory: 512Mi }
