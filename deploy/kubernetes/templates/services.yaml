apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "holdfast.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "holdfast.labels" . | nindent 4 }}
  ports:
    - { name: smb, port: 445 }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-peers
  labels: {{- include "holdfast.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # The pods have to find each other in DNS before any of them can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "holdfast.labels" . | nindent 4 }}
  ports:
    - { name: peers, port: 7400 }
