{{- define "holdfast.labels" -}}
app.kubernetes.io/name: holdfast
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* What follows a pod's name in its host name. The resolver's search list adds the cluster's domain. */}}
{{- define "holdfast.domain" -}}
{{ .Release.Name }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "holdfast.otherPods" -}}
topologyKey: kubernetes.io/hostname
labelSelector:
  matchLabels: {{- include "holdfast.labels" . | nindent 4 }}
{{- end }}
