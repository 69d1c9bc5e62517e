{{- $name := printf "%s-page" (include "gatemesh.name" .) }}
{{- $page := .Values.page }}
{{- if $page.url }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "gatemesh.labels" . | nindent 4 }}
  annotations: {{ toJson $page.service.annotations }}
spec:
  {{- include "gatemesh.exposure" $page.service | nindent 2 }}
  sessionAffinity: ClientIP # a client reads its own changes, even before they are replicated
  selector: {{- include "gatemesh.labels" . | nindent 4 }}
  ports:
    - name: https
      appProtocol: https
      protocol: TCP
      port: {{ int $page.service.port }}
      targetPort: admin
      {{- with $page.service.nodePort }}
      nodePort: {{ int . }}
      {{- end }}
{{- else if or $page.ingress.enabled (ne $page.service.type "ClusterIP") }}
{{- fail "set page.url to the https:// address at which people reach the page" }}
{{- end }}
{{- if $page.ingress.enabled }}
{{- $host := (urlParse $page.url).hostname }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  labels: {{- include "gatemesh.labels" . | nindent 4 }}
  annotations: {{ toJson $page.ingress.annotations }}
spec:
  {{- with $page.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: [{{ quote $host }}]
      {{- with $page.tlsSecret }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    - host: {{ quote $host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: { name: {{ $name }}, port: { name: https } }
{{- end }}
