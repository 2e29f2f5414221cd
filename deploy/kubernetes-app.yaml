# An application with `rutile proxy` as its sidecar, for the cluster in kubernetes.yaml. The application connects to
# 127.0.0.1:4000, and its connections stay open while nodes restart or are lost. Sidecars need Kubernetes 1.29.
#   rutile cert proxy proxy
#   kubectl create secret generic rutile-proxy --from-file=proxy
#   kubectl apply -f deploy/kubernetes-app.yaml
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: app }
spec:
  replicas: 2
  selector: { matchLabels: { app: app } }
  template:
    metadata:
      labels: { app: app }
    spec:
      securityContext: { fsGroup: 999 }
      volumes:
        - { name: certs, secret: { secretName: rutile-proxy, defaultMode: 288 } }
      # A sidecar starts before the application, and stops after it.
      initContainers:
        - name: proxy
          image: rutile:0.6.0
          restartPolicy: Always
          args:
            - proxy
            - --nodes=node-0.node.rutile.svc,node-1.node.rutile.svc,node-2.node.rutile.svc
            - --certs=/etc/rutile
            - --status-addr=0.0.0.0:10780
          securityContext: { runAsNonRoot: true, runAsUser: 999 }
          resources: { requests: { cpu: 100m, memory: 128Mi } }
          startupProbe: { httpGet: { scheme: HTTPS, port: 10780, path: /ready }, periodSeconds: 1, failureThreshold: 300 }
          # Not /ready, or the loss of the cluster would restart the proxy and close its connections.
          livenessProbe: { httpGet: { scheme: HTTPS, port: 10780, path: /status }, timeoutSeconds: 10, failureThreshold: 6 }
          volumeMounts:
            - { name: certs, mountPath: /etc/rutile, readOnly: true }
      containers:
        - name: app
          image: your-application
          env:
            - { name: DATABASE_HOST, value: 127.0.0.1 }
            - { name: DATABASE_PORT, value: "4000" }
