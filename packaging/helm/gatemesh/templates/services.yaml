# The gateways find each other by this name.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "gatemesh.name" . }}-mesh
  labels: {{- include "gatemesh.labels" . | nindent 4 }}
    app.kubernetes.io/component: mesh
spec:
  clusterIP: None
  publishNotReadyAddresses: true # a gateway is ready only after it has found the others
  selector: {{- include "gatemesh.labels" . | nindent 4 }}
  ports:
    - { name: mesh, port: 7946, protocol: TCP }
    - { name: gossip, port: 7946, protocol: UDP }
    - { name: health, port: 8080, protocol: TCP }
{{- if not .Values.hostPort }}
---
# Devices connect here.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "gatemesh.name" . }}
  labels: {{- include "gatemesh.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  {{- include "gatemesh.exposure" .Values.service | nindent 2 }}
  selector: {{- include "gatemesh.labels" . | nindent 4 }}
  ports:
    {{- range $port, $protocol := dict "wireguard" "UDP" "clients" "TCP" }}
    - name: {{ $port }}
      port: {{ int $.Values.service.port }}
      targetPort: {{ $port }}
      protocol: {{ $protocol }}
      {{- with $.Values.service.nodePort }}
      nodePort: {{ int . }}
      {{- end }}
    {{- end }}
{{- end }}
