{{/* The name of the StatefulSet. The label controller-revision-hash allows it 52 characters. */}}
{{- define "gatemesh.name" -}}
{{- ternary .Release.Name (printf "%s-gatemesh" .Release.Name) (contains "gatemesh" .Release.Name) | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "gatemesh.labels" -}}
app.kubernetes.io/name: gatemesh
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The address that devices connect to. The kubelet replaces $(HOST_IP). */}}
{{- define "gatemesh.public" -}}
{{- if and .Values.hostPort (not .Values.public) -}}
$(HOST_IP):{{ int .Values.hostPort }}
{{- else -}}
{{ required "set public to the HOST:PORT that leads to the Service, or set hostPort" .Values.public }}
{{- end -}}
{{- end }}

{{- define "gatemesh.otherGateways" -}}
topologyKey: kubernetes.io/hostname
labelSelector:
  matchLabels: {{- include "gatemesh.labels" . | nindent 4 }}
{{- end }}
