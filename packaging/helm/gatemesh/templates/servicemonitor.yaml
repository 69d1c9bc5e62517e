{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "gatemesh.name" . }}
  labels: {{- include "gatemesh.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "gatemesh.labels" . | nindent 6 }}
      app.kubernetes.io/component: mesh
  endpoints:
    - port: health
      path: /metrics
{{- end }}
