{{- $component := list . "updater" -}}
{{- $pods := list -}}
{{- range until (int .Values.replicas) -}}
{{- $pods = append $pods (printf "%s-node-%d" $.Release.Name .) -}}
{{- end -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "rutile.metadata" $component | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "rutile.metadata" $component | nindent 2 }}
rules:
  - { apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ .Release.Name }}-node] }
  - { apiGroups: [""], resources: [pods], verbs: [get, delete], resourceNames: {{ toJson $pods }} }
  - { apiGroups: [""], resources: [pods/eviction], verbs: [create], resourceNames: {{ toJson $pods }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "rutile.metadata" $component | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }}-updater }
subjects:
  - { kind: ServiceAccount, name: {{ .Release.Name }}-updater, namespace: {{ quote .Release.Namespace }} }
---
# Carries out rolling updates: see files/updater.sh. The cluster serves without it.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "rutile.metadata" $component | nindent 2 }}
spec:
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels:
      {{- include "rutile.selector" $component | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "rutile.selector" $component | nindent 8 }}
      annotations:
        rutile/script: {{ .Files.Get "files/updater.sh" | toYaml | indent 8 | trim }}
    spec:
      {{- include "rutile.pod" . | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}-updater
      {{- with .Values.node.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      containers:
        - name: updater
          {{- include "rutile.container" . | nindent 10 }}
          command: [bash, /etc/rutile/script/updater.sh]
          env:
            - { name: NAMESPACE, value: {{ quote .Release.Namespace }} }
            - { name: STATEFULSET, value: {{ .Release.Name }}-node }
            - { name: PD, value: {{ include "rutile.firstNodes" (list . ":2379") | quote }} }
            - { name: RUTILE_CERTS, value: /etc/rutile/certs }
            - { name: TMPDIR, value: /var/lib/rutile }
          resources: {{ toJson .Values.tools.resources }}
          volumeMounts:
            - { name: home, mountPath: /var/lib/rutile }
            - { name: certs, mountPath: /etc/rutile/certs, readOnly: true }
            - { name: script, mountPath: /etc/rutile/script, readOnly: true }
      volumes:
        - { name: home, emptyDir: {} }
        {{- include "rutile.certificateVolume" (dict "root" . "role" "admin") | nindent 8 }}
        - name: script
          downwardAPI:
            items:
              - path: updater.sh
                fieldRef: { fieldPath: "metadata.annotations['rutile/script']" }
