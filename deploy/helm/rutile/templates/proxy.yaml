{{- if .Values.proxy.enabled }}
{{- $component := list . "proxy" }}
apiVersion: v1
kind: Service
metadata:
  {{- include "rutile.metadata" $component | nindent 2 }}
spec:
  selector:
    {{- include "rutile.selector" $component | nindent 4 }}
  ports:
    - { name: mysql, port: 4000 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "rutile.metadata" $component | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "rutile.selector" $component | nindent 6 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "rutile.metadata" $component | nindent 2 }}
spec:
  replicas: {{ .Values.proxy.replicas }}
  selector:
    matchLabels:
      {{- include "rutile.selector" $component | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "rutile.selector" $component | nindent 8 }}
    spec:
      {{- include "rutile.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "rutile.selector" $component | nindent 14 }}
      containers:
        - name: proxy
          {{- include "rutile.container" . | nindent 10 }}
          args:
            - proxy
            - --nodes={{ include "rutile.firstNodes" (list . "") }}
            - --addr=0.0.0.0:4000
            - --status-addr=0.0.0.0:10780
            - --certs=/etc/rutile/certs
          ports:
            - { name: mysql, containerPort: 4000 }
            - { name: status, containerPort: 10780 }
          resources: {{ toJson .Values.proxy.resources }}
          {{- include "rutile.probes" . | nindent 10 }}
          volumeMounts:
            - { name: home, mountPath: /var/lib/rutile }
            - { name: certs, mountPath: /etc/rutile/certs, readOnly: true }
      volumes:
        - { name: home, emptyDir: {} }
        {{- $names := include "rutile.serviceNames" $component }}
        {{- include "rutile.certificateVolume" (dict "root" . "role" "proxy" "names" $names) | nindent 8 }}
{{- end }}
