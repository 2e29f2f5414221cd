{{- /* The checks that values.schema.json cannot make, or cannot explain. This file renders nothing. */ -}}
{{- $values := .Values -}}

{{- if not (regexMatch "^[a-z][-a-z0-9]{0,39}$" .Release.Name) -}}
{{- fail "The release's name becomes part of host names. Start it with a letter, and use at most 40 letters, digits and hyphens." -}}
{{- end -}}

{{- if lt (int $values.replicas) 3 -}}
{{- fail "replicas must be at least 3, because no node of a smaller cluster can be stopped without an outage." -}}
{{- end -}}

{{- if not $values.rootPassword.secret -}}
{{- fail "Set rootPassword.secret to the name of a Secret with the key `password`. To create one: kubectl create secret generic NAME --from-literal=password=…" -}}
{{- end -}}

{{- if not (dig "limits" "memory" "" $values.node.resources) -}}
{{- fail "Set node.resources.limits.memory. Without it, a node sizes its caches for the whole host." -}}
{{- end -}}

{{- with (fromToml $values.config).Error -}}
{{- fail (print "config is not valid TOML: " .) -}}
{{- end -}}

{{- range $label, $_ := $values.node.podLabels -}}
{{- if hasKey (include "rutile.selector" (list $ "node") | fromYaml) $label -}}
{{- fail (printf "Remove %s from node.podLabels. The chart selects its pods by that label." $label) -}}
{{- end -}}
{{- end -}}

{{- with $values.certificates -}}
{{- if or (le (int .renewBeforeDays) 30) (ge (int .renewBeforeDays) (int .validDays)) -}}
{{- fail "certificates.renewBeforeDays must be less than certificates.validDays, and more than 30, when `rutile doctor` starts to warn." -}}
{{- end -}}
{{- if and (not .issuer.name) (or (ne .issuer.kind "Issuer") (ne .issuer.group "cert-manager.io")) -}}
{{- fail "Set certificates.issuer.name, or leave the issuer's kind and group at their defaults." -}}
{{- end -}}
{{- end -}}

{{- with $values.backup.url -}}
{{- if not (regexMatch "^(s3|gs|az)://[^/?]" .) -}}
{{- fail "backup.url must name a bucket, as in s3://bucket/path, gs://bucket/path or az://container/path. The nodes share no directory." -}}
{{- end -}}
{{- if regexMatch "[?&](endpoint|base-url|[a-z-]*(key|token|key-id))=" (regexReplaceAll "sse-kms-key-id=" . "") -}}
{{- fail "backup.url must contain neither credentials nor an endpoint. Put them into backup.credentialsSecret, as AWS_ACCESS_KEY_ID, AWS_ENDPOINT and so on." -}}
{{- end -}}
{{- if and $values.encryption.secret (not $values.backup.encryptionSecret) (not (contains "server-side-encryption=" .)) -}}
{{- fail "The master key does not cover backups. Set backup.encryptionSecret, or add server-side-encryption to backup.url." -}}
{{- end -}}
{{- if and (ne $values.backup.user "root") (not $values.backup.passwordSecret) -}}
{{- fail "Set backup.passwordSecret to a Secret with the password of backup.user." -}}
{{- end -}}
{{- end -}}

{{- if $values.monitoring.podMonitor -}}
{{- if and $values.certificates.issuer.name (not $values.monitoring.ca) -}}
{{- fail "With certificates.issuer, set monitoring.ca to the ConfigMap or Secret in which Prometheus finds the CA's certificate." -}}
{{- end -}}
{{- if and $values.networkPolicy.enabled (not $values.networkPolicy.statusClients) -}}
{{- fail "The network policy would block Prometheus. Add its pods or namespace to networkPolicy.statusClients." -}}
{{- end -}}
{{- end -}}

{{- /* Kubernetes stops all surplus pods at once, and they may hold the majority of a region. */ -}}
{{- $name := print .Release.Name "-node" -}}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int -}}
{{- range $ordinal := untilStep (int $values.replicas) $current 1 -}}
{{- $pod := printf "%s-%d" $name $ordinal -}}
{{- range lookup "v1" "Pod" $.Release.Namespace $pod | dig "status" "containerStatuses" list -}}
{{- if and (eq .name "node") (hasKey .state "running") -}}
{{- fail (printf "%s is still running. Before you lower replicas, remove it from the cluster: kubectl -n %s exec %s-0 -- rutile ctl node remove %s.%s --wait" $pod $.Release.Namespace $name $pod (include "rutile.nodeDomain" $)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
