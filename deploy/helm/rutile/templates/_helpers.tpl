{{/* Most of these take a list of the root context and a component: node, proxy, updater or backup. */}}

{{- define "rutile.selector" -}}
app.kubernetes.io/name: rutile
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Not for pods, which would restart for every version of the chart. */}}
{{- define "rutile.labels" -}}
{{- $root := first . -}}
{{ include "rutile.selector" . }}
app.kubernetes.io/managed-by: {{ $root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The name, namespace and labels of an object that is named after its component. */}}
{{- define "rutile.metadata" -}}
name: {{ (first .).Release.Name }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  {{- include "rutile.labels" . | nindent 2 }}
{{- end }}

{{/* The domain of the nodes' host names. Takes the root context. */}}
{{- define "rutile.nodeDomain" -}}
{{ .Release.Name }}-node.{{ .Release.Namespace }}.svc
{{- end }}

{{/*
The first three nodes, each followed by a suffix. Takes the root context and the suffix. The list does not depend on
`replicas`, so scaling restarts no pod.
*/}}
{{- define "rutile.firstNodes" -}}
{{- $root := first . -}}
{{- $suffix := last . -}}
{{- range $ordinal := until 3 -}}
{{ if $ordinal }},{{ end }}{{ $root.Release.Name }}-node-{{ $ordinal }}.{{ include "rutile.nodeDomain" $root }}{{ $suffix }}
{{- end -}}
{{- end }}

{{/* The DNS names at which clients reach a Service. Takes the root context and `sql` or `proxy`. */}}
{{- define "rutile.serviceNames" -}}
{{- $root := first . -}}
{{- $short := printf "%s-%s" $root.Release.Name (last .) -}}
{{- $qualified := printf "%s.%s" $short $root.Release.Namespace -}}
{{- $full := printf "%s.svc.%s" $qualified $root.Values.certificates.clusterDomain -}}
{{- $names := list $short $qualified (print $qualified ".svc") $full "localhost" -}}
{{ concat $names $root.Values.certificates.extraNames | join "," }}
{{- end }}

{{/*
A volume with a certificate for this pod alone. Takes `root`, `role`, and for a server `names`. Rutile reads the role
from the organizational unit, and checks its own certificate as a client's, so every role needs `client auth`.
*/}}
{{- define "rutile.certificateVolume" -}}
{{- $certificates := .root.Values.certificates -}}
- name: certs
  csi:
    driver: csi.cert-manager.io
    readOnly: true
    volumeAttributes:
      csi.cert-manager.io/issuer-name: {{ $certificates.issuer.name | default (print .root.Release.Name "-ca") | quote }}
      csi.cert-manager.io/issuer-kind: {{ $certificates.issuer.kind | quote }}
      csi.cert-manager.io/issuer-group: {{ $certificates.issuer.group | quote }}
      csi.cert-manager.io/common-name: ${POD_NAME}
      csi.cert-manager.io/organizationalunits: rutile {{ .role }}
      {{- with .names }}
      csi.cert-manager.io/dns-names: {{ quote . }}
      csi.cert-manager.io/ip-sans: 127.0.0.1
      {{- end }}
      csi.cert-manager.io/key-usages: digital signature,client auth{{ if .names }},server auth{{ end }}
      csi.cert-manager.io/key-algorithm: ECDSA
      csi.cert-manager.io/key-encoding: PKCS8
      csi.cert-manager.io/duration: {{ mul $certificates.validDays 24 }}h
      csi.cert-manager.io/renew-before: {{ mul $certificates.renewBeforeDays 24 }}h
      csi.cert-manager.io/fs-group: "999"
{{- end }}

{{/* A volume with one key of a Secret, which the group can read. Takes the names of the volume, Secret and key. */}}
{{- define "rutile.secretVolume" -}}
- name: {{ index . 0 }}
  secret:
    secretName: {{ index . 1 | quote }}
    defaultMode: 288 # 0440
    items: [{ key: {{ index . 2 }}, path: {{ index . 2 }} }]
{{- end }}

{{/* The settings of every pod and container, for the "restricted" Pod Security Standard. They take the root context. */}}
{{- define "rutile.pod" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "rutile.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/*
The probes of a node or proxy. Only readiness uses /ready, or the loss of a majority would restart every pod. /status
answers while a node waits for the others or opens its store.
*/}}
{{- define "rutile.probes" -}}
startupProbe:
  httpGet: { scheme: HTTPS, port: status, path: /status }
  periodSeconds: 2
  timeoutSeconds: 10
  failureThreshold: 150
readinessProbe:
  httpGet: { scheme: HTTPS, port: status, path: /ready }
  periodSeconds: 2
  timeoutSeconds: 3
livenessProbe:
  httpGet: { scheme: HTTPS, port: status, path: /status }
  timeoutSeconds: 10
  failureThreshold: 6
# The Service stops sending new connections to the pod before it begins to drain.
lifecycle:
  preStop: { sleep: { seconds: 5 } }
{{- end }}
