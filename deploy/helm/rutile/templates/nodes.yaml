{{- $component := list . "node" -}}
{{- $node := .Values.node -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "rutile.metadata" $component | nindent 2 }}
  annotations: {{ toJson $node.serviceAccountAnnotations }}
---
# Gives each node its host name. The nodes must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "rutile.metadata" $component | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "rutile.selector" $component | nindent 4 }}
  ports:
    - { name: mysql, port: 4000 }
    - { name: status, port: 10780 }
    - { name: pd, port: 2379 }
    - { name: store, port: 20160 }
---
apiVersion: v1
kind: Service
metadata:
  {{- include "rutile.metadata" (list . "sql") | nindent 2 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "rutile.selector" $component | nindent 4 }}
  ports:
    - { name: mysql, port: 4000 }
    {{- /* The metrics need no login, so they are not offered outside the Kubernetes cluster. */}}
    {{- if eq .Values.service.type "ClusterIP" }}
    - { name: console, port: 10780 }
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "rutile.metadata" $component | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "rutile.selector" $component | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "rutile.metadata" $component | nindent 2 }}
spec:
  serviceName: {{ .Release.Name }}-node
  replicas: {{ .Values.replicas }}
  # No node becomes ready alone, at the first start or after all have stopped.
  podManagementPolicy: Parallel
  # The updater replaces the pods.
  updateStrategy: { type: OnDelete }
  minReadySeconds: {{ $node.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "rutile.selector" $component | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "rutile.selector" $component | nindent 8 }}
        {{- with $node.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        # The configuration is part of the pod, so a container that restarts during an update keeps its own.
        rutile/config: {{ toJson .Values.config }}
        {{- with $node.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "rutile.pod" . | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}-node
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ $node.terminationGracePeriodSeconds }}
      {{- with $node.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with $node.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with $node.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      {{- if not $node.allowSharedHosts }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "rutile.selector" $component | nindent 18 }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: {{ $node.zoneSpread }}
          labelSelector:
            matchLabels:
              {{- include "rutile.selector" $component | nindent 14 }}
      containers:
        - name: node
          {{- include "rutile.container" . | nindent 10 }}
          args:
            - start
            - --host=0.0.0.0
            - --advertise-host=$(POD_NAME).{{ include "rutile.nodeDomain" . }}
            - --join={{ include "rutile.firstNodes" (list . "") }}
            - --labels=zone=$(POD_ZONE),host=$(POD_HOST)
            - --data-dir=/var/lib/rutile/data
            - --config=/etc/rutile/config/rutile.toml
            - --root-password-file=/etc/rutile/root/password
            {{- if .Values.encryption.secret }}
            - --encryption-key=/etc/rutile/encryption/master.key
            {{- end }}
          env:
            - { name: RUTILE_CERTS, value: /etc/rutile/certs }
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: POD_HOST
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: POD_ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
            {{- with $node.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.backup.credentialsSecret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          ports:
            - { name: mysql, containerPort: 4000 }
            - { name: status, containerPort: 10780 }
            - { name: pd, containerPort: 2379 }
            - { name: store, containerPort: 20160 }
          resources: {{ toJson $node.resources }}
          {{- include "rutile.probes" . | nindent 10 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/rutile }
            - { name: certs, mountPath: /etc/rutile/certs, readOnly: true }
            - { name: config, mountPath: /etc/rutile/config, readOnly: true }
            - { name: root, mountPath: /etc/rutile/root, readOnly: true }
            {{- if .Values.encryption.secret }}
            - { name: encryption, mountPath: /etc/rutile/encryption, readOnly: true }
            {{- end }}
      volumes:
        {{- $names := printf "${POD_NAME}.%s,%s" (include "rutile.nodeDomain" .) (include "rutile.serviceNames" (list . "sql")) }}
        {{- include "rutile.certificateVolume" (dict "root" . "role" "node" "names" $names) | nindent 8 }}
        - name: config
          downwardAPI:
            items:
              - path: rutile.toml
                fieldRef: { fieldPath: "metadata.annotations['rutile/config']" }
        {{- include "rutile.secretVolume" (list "root" .Values.rootPassword.secret "password") | nindent 8 }}
        {{- with .Values.encryption.secret }}
        {{- include "rutile.secretVolume" (list "encryption" . "master.key") | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
