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
    - { name: console, port: 10080 }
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
      annotations: { prometheus.io/scrape: "true", prometheus.io/scheme: https, prometheus.io/port: "10080" }
    spec:
      terminationGracePeriodSeconds: 60
      securityContext: { runAsNonRoot: true, runAsUser: 999, fsGroup: 999 }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: { matchLabels: { app: rutile } }
      volumes:
        - { name: certs, secret: { secretName: node, defaultMode: 288 } }
      containers:
        - name: node
          image: rutile:0.5.0
          args:
            - start
            - --host=0.0.0.0
            - --advertise-host=$(POD).node.rutile.svc
            - --join=node-0.node.rutile.svc,node-1.node.rutile.svc,node-2.node.rutile.svc
          env:
            - { name: RUTILE_CERTS, value: /etc/rutile }
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: RUTILE_ROOT_PASSWORD, valueFrom: { secretKeyRef: { name: root, key: password } } }
          resources: { requests: { cpu: "2", memory: 12Gi }, limits: { memory: 12Gi } }
          startupProbe: { tcpSocket: { port: 4000 }, periodSeconds: 5, failureThreshold: 360 }
          readinessProbe: { httpGet: { scheme: HTTPS, port: 10080, path: /ready }, periodSeconds: 2, timeoutSeconds: 3 }
          # Not /ready, or the loss of a quorum would restart every node.
          livenessProbe: { httpGet: { scheme: HTTPS, port: 10080, path: /status }, timeoutSeconds: 10, failureThreshold: 6 }
          volumeMounts:
            - { name: certs, mountPath: /etc/rutile, readOnly: true }
            - { name: data, mountPath: /var/lib/rutile }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 100Gi } } }
