{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.podMonitor }}
{{- $ca := $monitoring.ca | default (dict "secret" (dict "name" (print .Release.Name "-ca") "key" "ca.crt")) }}
{{- range $component := .Values.proxy.enabled | ternary (list "node" "proxy") (list "node") }}
{{- $isNode := eq $component "node" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "rutile.metadata" (list $ $component) | nindent 2 }}
    {{- with $monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "rutile.selector" (list $ $component) | nindent 6 }}
  podMetricsEndpoints:
    - port: status
      scheme: https
      tlsConfig:
        ca: {{ toJson $ca }}
        # The certificates do not name the pods' IP addresses.
        serverName: {{ $.Release.Name }}-{{ $isNode | ternary "sql" "proxy" }}.{{ $.Release.Namespace }}.svc
      relabelings:
        # The alerts rely on the nodes' job name.
        - { action: replace, targetLabel: job, replacement: {{ $isNode | ternary "rutile" "rutile-proxy" }} }
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}
{{- end }}

{{- if $monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "rutile.metadata" (list . "alerts") | nindent 2 }}
    {{- with $monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- .Files.Get "files/alerts.yaml" | required "files/alerts.yaml is missing" | nindent 2 }}
{{- end }}

{{- if $monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "rutile.metadata" (list . "dashboard") | nindent 2 }}
    grafana_dashboard: "1"
data:
  rutile.json: {{ .Files.Get "files/grafana.json" | required "files/grafana.json is missing" | toJson }}
{{- end }}
