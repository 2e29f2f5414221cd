# Three PD members, three stores and two SQL servers. Push the image from ../Dockerfile to your registry first.
#   rutile cert ca
#   rutile cert node node '*.pd.rutile.svc' '*.kv.rutile.svc' sql.rutile.svc localhost
#   kubectl create namespace rutile
#   kubectl -n rutile create secret generic node --from-file=node
#   kubectl -n rutile create secret generic root --from-literal=password=…
#   kubectl apply -f deploy/kubernetes.yaml
#   kubectl -n rutile exec pd-0 -- rutile doctor --pd pd-0.pd.rutile.svc:2379
---
apiVersion: v1
kind: Service
metadata: { name: pd, namespace: rutile }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: rutile, role: pd }
  ports:
    - { name: clients, port: 2379 }
    - { name: members, port: 2380 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: pd, namespace: rutile }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: rutile, role: pd } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: pd, namespace: rutile }
spec:
  serviceName: pd
  podManagementPolicy: Parallel
  minReadySeconds: 30
  replicas: 3
  selector: { matchLabels: { app: rutile, role: pd } }
  template:
    metadata:
      labels: { app: rutile, role: pd }
      annotations: { prometheus.io/scrape: "true", prometheus.io/scheme: https, prometheus.io/port: "2379" }
    spec:
      terminationGracePeriodSeconds: 60
      securityContext: { runAsNonRoot: true, runAsUser: 999, fsGroup: 999 }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: { matchLabels: { app: rutile, role: pd } }
      volumes:
        - { name: certs, secret: { secretName: node, defaultMode: 288 } }
      containers:
        - name: pd
          image: rutile:0.3.0
          args:
            - pd
            - --name=$(POD)
            - --data-dir=data
            - --client-addr=0.0.0.0:2379
            - --advertise-client-addr=$(POD).pd.rutile.svc:2379
            - --peer-addr=0.0.0.0:2380
            - --initial-cluster=pd-0=https://pd-0.pd.rutile.svc:2380,pd-1=https://pd-1.pd.rutile.svc:2380,pd-2=https://pd-2.pd.rutile.svc:2380
          env:
            - { name: RUTILE_CERTS, value: /etc/rutile }
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
          resources: { requests: { cpu: "1", memory: 1Gi }, limits: { memory: 1Gi } }
          startupProbe: { tcpSocket: { port: 2379 }, periodSeconds: 5, failureThreshold: 360 }
          readinessProbe: { httpGet: { scheme: HTTPS, port: 2379, path: /status }, periodSeconds: 5, timeoutSeconds: 3 }
          livenessProbe: { httpGet: { scheme: HTTPS, port: 2379, path: /status }, timeoutSeconds: 10, failureThreshold: 6 }
          volumeMounts:
            - { name: certs, mountPath: /etc/rutile, readOnly: true }
            - { name: data, mountPath: /var/lib/rutile }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 5Gi } } }
---
apiVersion: v1
kind: Service
metadata: { name: kv, namespace: rutile }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: rutile, role: kv }
  ports:
    - { name: grpc, port: 20160 }
    - { name: status, port: 20180 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: kv, namespace: rutile }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: rutile, role: kv } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: kv, namespace: rutile }
spec:
  serviceName: kv
  podManagementPolicy: Parallel
  minReadySeconds: 30
  replicas: 3
  selector: { matchLabels: { app: rutile, role: kv } }
  template:
    metadata:
      labels: { app: rutile, role: kv }
      annotations: { prometheus.io/scrape: "true", prometheus.io/scheme: https, prometheus.io/port: "20180" }
    spec:
      terminationGracePeriodSeconds: 60
      securityContext: { runAsNonRoot: true, runAsUser: 999, fsGroup: 999 }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: { matchLabels: { app: rutile, role: kv } }
      volumes:
        - { name: certs, secret: { secretName: node, defaultMode: 288 } }
      containers:
        - name: kv
          image: rutile:0.3.0
          args:
            - kv
            - --data-dir=data
            - --addr=0.0.0.0:20160
            - --advertise-addr=$(POD).kv.rutile.svc:20160
            - --status-addr=0.0.0.0:20180
            - --pd=pd-0.pd.rutile.svc:2379,pd-1.pd.rutile.svc:2379,pd-2.pd.rutile.svc:2379
          env:
            - { name: RUTILE_CERTS, value: /etc/rutile }
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
          resources: { requests: { cpu: "1", memory: 8Gi }, limits: { memory: 8Gi } }
          startupProbe: { tcpSocket: { port: 20160 }, periodSeconds: 5, failureThreshold: 360 }
          readinessProbe: { httpGet: { scheme: HTTPS, port: 20180, path: /status }, periodSeconds: 5, timeoutSeconds: 3 }
          livenessProbe: { httpGet: { scheme: HTTPS, port: 20180, path: /status }, timeoutSeconds: 10, failureThreshold: 6 }
          volumeMounts:
            - { name: certs, mountPath: /etc/rutile, readOnly: true }
            - { name: data, mountPath: /var/lib/rutile }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 100Gi } } }
---
apiVersion: v1
kind: Service
metadata: { name: sql, namespace: rutile }
spec:
  selector: { app: rutile, role: sql }
  ports:
    - { name: mysql, port: 4000 }
    - { name: console, port: 10080 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: sql, namespace: rutile }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: rutile, role: sql } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: sql, namespace: rutile }
spec:
  replicas: 2
  selector: { matchLabels: { app: rutile, role: sql } }
  template:
    metadata:
      labels: { app: rutile, role: sql }
      annotations: { prometheus.io/scrape: "true", prometheus.io/scheme: https, prometheus.io/port: "10080" }
    spec:
      terminationGracePeriodSeconds: 60
      securityContext: { runAsNonRoot: true, runAsUser: 999, fsGroup: 999 }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: { matchLabels: { app: rutile, role: sql } }
      volumes:
        - { name: certs, secret: { secretName: node, defaultMode: 288 } }
      containers:
        - name: sql
          image: rutile:0.3.0
          args:
            - sql
            - --addr=0.0.0.0:4000
            - --status-addr=0.0.0.0:10080
            - --pd=pd-0.pd.rutile.svc:2379,pd-1.pd.rutile.svc:2379,pd-2.pd.rutile.svc:2379
          env:
            - { name: RUTILE_CERTS, value: /etc/rutile }
            - { name: RUTILE_ROOT_PASSWORD, valueFrom: { secretKeyRef: { name: root, key: password } } }
          resources: { requests: { cpu: "1", memory: 4Gi }, limits: { memory: 4Gi } }
          startupProbe: { tcpSocket: { port: 4000 }, periodSeconds: 5, failureThreshold: 360 }
          readinessProbe: { httpGet: { scheme: HTTPS, port: 10080, path: /status }, periodSeconds: 5, timeoutSeconds: 3 }
          livenessProbe: { httpGet: { scheme: HTTPS, port: 10080, path: /status }, timeoutSeconds: 10, failureThreshold: 6 }
          volumeMounts:
            - { name: certs, mountPath: /etc/rutile, readOnly: true }
