{{- if not .Values.existingSecret }}
{{- $name := printf "%s-secret" .Release.Name }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "holdfast.labels" . | nindent 4 }}
  annotations:
    # The pods' volumes outlive the release too, and are useless without this secret.
    helm.sh/resource-policy: keep
immutable: true
data:
  secret: {{ dig "data" "secret" (randAlphaNum 48 | b64enc) $existing }}
{{- end }}
