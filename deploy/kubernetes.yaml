# A cluster of three nodes. Push the image from ../Dockerfile to your registry first.
#   rutile cert ca
#   rutile cert node node '*.node.rutile.svc' sql.rutile.svc localhost
#   kubectl create namespace rutile
#   kubectl -n rutile create secret generic node --from-file=node
#   kubectl -n rutile create secret generic root --from-literal=password=…
#   kubectl apply -f deploy/kubernetes.yaml
#   kubectl -n rutile exec node-0 -- rutile doctor --pd node-0.node.rutile.svc:2379
# To grow the cluster, raise `replicas`. To shrink it, run `rutile ctl node remove --wait` for the last pod first,
# and delete its volume afterwards.
#
# Replicas are spread over zones and hosts. Kubernetes tells a pod its zone from version 1.35; before that, only hosts are
# distinguished.
#
# The certificate does not name the pods' IP addresses. To scrape them, use the commented job in prometheus.yaml.
---
apiVersion: v1
kind: ConfigMap
metadata: { name: node, namespace: rutile }
data:
  rutile.toml: |
    # See docs/reference/configuration.md. A change applies after `kubectl -n rutile rollout restart statefulset node`.
    [sql]
    # These and the preStop delay must leave 20 seconds of terminationGracePeriodSeconds for the rest of the shutdown.
    shutdown-delay = "5s"
    graceful-shutdown = "20s"
---
apiVersion: v1
kind: Service
metadata: { name: node, namespace: rutile }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: rutile }
  ports:
    - { name: pd, port: 2379 }
    - { name: store, port: 20160 }
---
apiVersion: v1
kind: Service
metadata: { name: sql, namespace: rutile }
spec:
  selector: { app: rutile }
  ports:
    - { name: mysql, port: 4000 }
    - { name: console, port: 10780 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: node, namespace: rutile }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: rutile } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: node, namespace: rutile }
spec:
  serviceName: node
  # The first three nodes wait for each other.
  podManagementPolicy: Parallel
  minReadySeconds: 30
  replicas: 3
  selector: { matchLabels: { app: rutile } }
  template:
    metadata:
      labels: { app: rutile }
      annotations: { prometheus.io/scrape: "true", prometheus.io/scheme: https, prometheus.io/port: "10780" }
    spec:
      terminationGracePeriodSeconds: 60
      securityContext: { runAsNonRoot: true, runAsUser: 999, fsGroup: 999 }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: { matchLabels: { app: rutile } }
        # With nodes in three zones, use DoNotSchedule. It keeps the pods off all nodes that have no zone.
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: rutile } }
      volumes:
        - { name: config, configMap: { name: node } }
        - { name: certs, secret: { secretName: node, defaultMode: 288 } }
      containers:
        - name: node
          image: rutile:0.6.0
          args:
            - start
            - --host=0.0.0.0
            - --advertise-host=$(POD).node.rutile.svc
            - --join=node-0.node.rutile.svc,node-1.node.rutile.svc,node-2.node.rutile.svc
            - --config=/etc/rutile-config/rutile.toml
            - --labels=zone=$(ZONE),host=$(HOST)
          ports:
            - { name: mysql, containerPort: 4000 }
            - { name: status, containerPort: 10780 }
            - { name: pd, containerPort: 2379 }
            - { name: store, containerPort: 20160 }
          env:
            - { name: RUTILE_CERTS, value: /etc/rutile }
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: HOST, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: ZONE, valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } } }
            - { name: RUTILE_ROOT_PASSWORD, valueFrom: { secretKeyRef: { name: root, key: password } } }
          resources: { requests: { cpu: "2", memory: 12Gi }, limits: { memory: 12Gi } }
          startupProbe: { tcpSocket: { port: 4000 }, periodSeconds: 5, failureThreshold: 360 }
          readinessProbe: { httpGet: { scheme: HTTPS, port: 10780, path: /ready }, periodSeconds: 2, timeoutSeconds: 3 }
          # Not /ready, or the loss of a quorum would restart every node.
          livenessProbe: { httpGet: { scheme: HTTPS, port: 10780, path: /status }, timeoutSeconds: 10, failureThreshold: 6 }
          # The services stop sending new connections to the pod before it begins to drain.
          lifecycle: { preStop: { exec: { command: [sleep, "5"] } } }
          volumeMounts:
            - { name: config, mountPath: /etc/rutile-config, readOnly: true }
            - { name: certs, mountPath: /etc/rutile, readOnly: true }
            # The image also keeps its spill files here.
            - { name: data, mountPath: /var/lib/rutile }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 100Gi } } }
