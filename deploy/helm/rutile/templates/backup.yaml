{{- define "rutile.backupJobSpec" -}}
{{- $backup := .Values.backup -}}
# The Job fails until the cluster is ready and all nodes have the credentials, which can take a whole rolling update.
backoffLimit: 100
template:
  metadata:
    labels:
      {{- include "rutile.selector" (list . "backup") | nindent 6 }}
  spec:
    {{- include "rutile.pod" . | nindent 4 }}
    automountServiceAccountToken: false
    restartPolicy: OnFailure
    {{- with .Values.node.tolerations }}
    tolerations: {{ toJson . }}
    {{- end }}
    containers:
      - name: backup
        {{- include "rutile.container" . | nindent 8 }}
        args:
          - backup
          - {{ quote $backup.url }}
          {{- if eq $backup.mode "continuous" }}
          - --continuous
          - --full-every={{ $backup.fullEvery }}
          {{- else if eq $backup.mode "incremental" }}
          - --incremental
          - --every={{ $backup.every }}
          - --full-every={{ $backup.fullEvery }}
          {{- else }}
          - --every={{ $backup.fullEvery }}
          {{- end }}
          - --retention={{ $backup.retention }}
          - --server={{ .Release.Name }}-sql.{{ .Release.Namespace }}.svc:4000
          - --certs=/etc/rutile/certs
          - {{ print "--user=" $backup.user | quote }}
          - --password-file=/etc/rutile/account/password
          {{- if $backup.encryptionSecret }}
          - --encryption-password-file=/etc/rutile/encryption/password
          {{- end }}
        resources: {{ toJson .Values.tools.resources }}
        volumeMounts:
          - { name: home, mountPath: /var/lib/rutile }
          - { name: certs, mountPath: /etc/rutile/certs, readOnly: true }
          - { name: account, mountPath: /etc/rutile/account, readOnly: true }
          {{- if $backup.encryptionSecret }}
          - { name: encryption, mountPath: /etc/rutile/encryption, readOnly: true }
          {{- end }}
    volumes:
      - { name: home, emptyDir: {} }
      {{- include "rutile.certificateVolume" (dict "root" . "role" "client") | nindent 6 }}
      {{- $account := $backup.passwordSecret | default .Values.rootPassword.secret }}
      {{- include "rutile.secretVolume" (list "account" $account "password") | nindent 6 }}
      {{- with $backup.encryptionSecret }}
      {{- include "rutile.secretVolume" (list "encryption" . "password") | nindent 6 }}
      {{- end }}
{{- end }}

{{- if .Values.backup.url }}
{{- $spec := include "rutile.backupJobSpec" . }}
# Takes the first backup and hands the schedule to the cluster, which runs it from then on. A Job cannot be changed, so
# its name depends on its contents. It is not a hook, because the first backup can outlast Helm's timeout.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-backup-{{ sha256sum $spec | trunc 8 }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "rutile.labels" (list . "backup") | nindent 4 }}
spec:
  {{- $spec | nindent 2 }}
{{- end }}
