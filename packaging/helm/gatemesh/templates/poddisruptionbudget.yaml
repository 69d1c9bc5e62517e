apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "gatemesh.name" . }}
  labels: {{- include "gatemesh.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "gatemesh.labels" . | nindent 6 }}
