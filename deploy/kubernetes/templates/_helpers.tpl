{{- define "holdfast.labels" -}}
app.kubernetes.io/name: holdfast
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* The DNS suffix of the pods' host names. The resolver's search list appends the cluster's domain. */}}
{{- define "holdfast.domain" -}}
{{ .Release.Name }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "holdfast.otherPods" -}}
topologyKey: kubernetes.io/hostname
labelSelector:
  matchLabels: {{- include "holdfast.labels" . | nindent 4 }}
{{- end }}
