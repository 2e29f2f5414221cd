{{- /* A rule that admits a list of peers to a list of ports. An empty `from` would admit everybody, so it is left out. */ -}}
{{- define "rutile.ingressRule" -}}
{{- if first . -}}
- from: {{ toJson (first .) }}
  ports:
    {{- range rest . }}
    - { protocol: TCP, port: {{ . }} }
    {{- end }}
{{- end -}}
{{- end }}

{{- if .Values.networkPolicy.enabled }}
{{- $policy := .Values.networkPolicy }}
{{- $own := dict }}
{{- range list "node" "proxy" "updater" "backup" }}
{{- $labels := include "rutile.selector" (list $ .) | fromYaml }}
{{- $_ := set $own . (dict "podSelector" (dict "matchLabels" $labels)) }}
{{- end }}
# Closes all pods of the release. The other policies add what is allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "rutile.metadata" (list . "default") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{ omit $own.node.podSelector.matchLabels "app.kubernetes.io/component" | toJson }}
  policyTypes: [Ingress]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "rutile.metadata" (list . "node") | nindent 2 }}
spec:
  podSelector: {{ toJson $own.node.podSelector }}
  policyTypes: [Ingress]
  ingress:
    # All ports, which includes those of a temporary SQL server in a node's pod.
    - from: [{{ toJson $own.node }}]
    {{- include "rutile.ingressRule" (list (list $own.updater) 2379 10780 20160) | nindent 4 }}
    {{- include "rutile.ingressRule" (list (list $own.proxy $own.backup) 4000) | nindent 4 }}
    {{- include "rutile.ingressRule" (list $policy.sqlClients 4000) | nindent 4 }}
    {{- include "rutile.ingressRule" (list $policy.statusClients 10780) | nindent 4 }}
    {{- include "rutile.ingressRule" (list $policy.keyValueClients 2379 20160) | nindent 4 }}
{{- if and .Values.proxy.enabled (or $policy.sqlClients $policy.statusClients) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "rutile.metadata" (list . "proxy") | nindent 2 }}
spec:
  podSelector: {{ toJson $own.proxy.podSelector }}
  policyTypes: [Ingress]
  ingress:
    {{- include "rutile.ingressRule" (list $policy.sqlClients 4000) | nindent 4 }}
    {{- include "rutile.ingressRule" (list $policy.statusClients 10780) | nindent 4 }}
{{- end }}
{{- end }}
