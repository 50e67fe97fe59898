{{- if .Values.metrics.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ merge (include "holdfast.labels" . | fromYaml) .Values.metrics.labels | toJson }}
spec:
  selector:
    matchLabels: {{- include "holdfast.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
{{- end }}
