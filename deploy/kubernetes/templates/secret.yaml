{{- if not .Values.existingSecret }}
{{- $name := printf "%s-secret" .Release.Name }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "holdfast.labels" . | nindent 4 }}
  annotations:
    # Keep the Secret after `helm uninstall`. The pods' volumes are kept too, and are useless without it.
    helm.sh/resource-policy: keep
immutable: true
data:
  secret: {{ dig "data" "secret" (randAlphaNum 48 | b64enc) $existing }}
{{- end }}
