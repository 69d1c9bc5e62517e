{{- /*
A Job applies the file, not the gateways: a pod that restarts, or returns with an old template, would undo later changes.
The Job uses the control socket in the first gateway's volume, so it needs no API token and no rights in Kubernetes.
*/}}
{{- if .Values.config.file }}
{{- $name := include "gatemesh.name" . }}
{{- $file := printf "%s-config-%s" $name (sha256sum .Values.config.file | trunc 8) }}
{{- $labels := dict "app.kubernetes.io/name" "gatemesh-config" "app.kubernetes.io/instance" .Release.Name }}
# The name follows the content, so a kubelet's cache cannot give the Job the file of another revision.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $file }}
  labels: {{ toJson $labels }}
data:
  cluster.toml: {{ b64enc .Values.config.file | quote }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-config
  labels: {{ toJson $labels }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-output-log-policy: hook-failed
spec:
  activeDeadlineSeconds: 900
  ttlSecondsAfterFinished: 3600
  podFailurePolicy: # only the wait for the gateway is repeated
    rules:
      - action: FailJob
        onExitCodes: { containerName: apply, operator: NotIn, values: [0] }
  template:
    metadata:
      labels: {{ merge dict $labels .Values.config.podLabels | toJson }}
      annotations: {{ toJson .Values.config.podAnnotations }}
    spec:
      restartPolicy: Never
      {{- include "gatemesh.pod" . | nindent 6 }}
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { statefulset.kubernetes.io/pod-name: {{ $name }}-0 }
      securityContext: {{- include "gatemesh.user" . | nindent 8 }}
      initContainers:
        - name: wait
          args: [gateway, healthcheck]
          {{- include "gatemesh.jobContainer" . | nindent 10 }}
      containers:
        - name: apply
          args: [config, apply, --{{ .Values.config.mode }}, /etc/gatemesh/cluster.toml]
          {{- include "gatemesh.jobContainer" . | nindent 10 }}
      volumes:
        - name: data
          persistentVolumeClaim: { claimName: data-{{ $name }}-0 }
        - name: config
          projected:
            sources:
              {{- with .Values.config.secret }}
              - secret: { name: {{ quote . }} }
              {{- end }}
              - secret: { name: {{ $file }} }
{{- end }}
