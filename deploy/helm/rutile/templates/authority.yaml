{{- if not .Values.certificates.issuer.name }}
# The cluster's own CA. Only cert-manager reads the Secret with its key, and no pod mounts it.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "rutile.metadata" (list . "self-signed") | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "rutile.metadata" (list . "ca") | nindent 2 }}
spec:
  isCA: true
  commonName: Rutile authority {{ .Release.Name }}
  secretName: {{ .Release.Name }}-ca
  duration: 87600h0m0s
  # A renewal keeps the key, so pods with certificates from before and after it trust each other.
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never }
  issuerRef: { group: cert-manager.io, kind: Issuer, name: {{ .Release.Name }}-self-signed }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "rutile.metadata" (list . "ca") | nindent 2 }}
spec:
  ca: { secretName: {{ .Release.Name }}-ca }
{{- end }}
