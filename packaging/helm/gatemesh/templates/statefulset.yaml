{{- $name := include "gatemesh.name" . }}
{{- $tun := eq .Values.dataplane "tun" }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "gatemesh.labels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name }}-mesh
  podManagementPolicy: Parallel # the first gateway is not ready before the others have started
  minReadySeconds: 10 # devices open their paths to a restarted gateway before the next gateway stops
  selector:
    matchLabels: {{- include "gatemesh.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{ merge (include "gatemesh.labels" . | fromYaml) .Values.podLabels | toJson }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      terminationGracePeriodSeconds: 60 # a gateway hands its devices over, and waits for the load balancer
      {{- include "gatemesh.pod" . | nindent 6 }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      topologySpreadConstraints: {{ toJson .Values.topologySpreadConstraints }}
      affinity:
        nodeAffinity: {{ toJson .Values.nodeAffinity }}
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{- include "gatemesh.otherGateways" . | nindent 14 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- include "gatemesh.otherGateways" . | nindent 16 }}
          {{- end }}
      securityContext:
        {{- include "gatemesh.user" . | nindent 8 }}
        {{- if $tun }}
        sysctls:
          - { name: net.ipv4.ip_forward, value: "1" }
          - { name: net.ipv6.conf.all.forwarding, value: "1" }
        {{- else }}
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch # otherwise every start makes the keys readable by the group
        sysctls:
          - { name: net.ipv4.ping_group_range, value: 65532 65532 }
        {{- end }}
      containers:
        - name: gatemesh
          image: {{ required "set image to the image that you have built from the Dockerfile" .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          args:
            - up
            - --name=$(POD_NAME)
            - --join={{ $name }}-mesh.{{ .Release.Namespace }}.svc
            - --bootstrap-expect={{ int .Values.replicas }}
            - --mdns=off
            - --listen=:51820
            - {{ printf "--public=%s" (include "gatemesh.public" .) | quote }}
            - --dataplane={{ .Values.dataplane }}
            - --health=:8080
            - --health-metrics={{ .Values.serviceMonitor.enabled }}
            {{- if $tun }}
            - --forwarding=tunnel # the pod does not route for its neighbours
            {{- end }}
            {{- with .Values.page.url }}
            - {{ printf "--admin-url=%s" . | quote }}
            {{- end }}
            {{- if .Values.page.tlsSecret }}
            - --admin-cert=/etc/gatemesh/tls/tls.crt
            - --admin-key=/etc/gatemesh/tls/tls.key
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: GATEMESH_DATA
              value: /data/gateway # the volume's root is not private, and may have lost+found
            - name: GATEMESH_KEY
              valueFrom:
                secretKeyRef: { name: {{ quote .Values.keySecret }}, key: key }
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: HOST_IP
              valueFrom:
                fieldRef: { fieldPath: status.hostIP }
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - { name: wireguard, containerPort: 51820, protocol: UDP{{ with .Values.hostPort }}, hostPort: {{ int . }}{{ end }} }
            - { name: clients, containerPort: 51820, protocol: TCP{{ with .Values.hostPort }}, hostPort: {{ int . }}{{ end }} }
            - { name: mesh, containerPort: 7946, protocol: TCP }
            - { name: gossip, containerPort: 7946, protocol: UDP }
            - { name: admin, containerPort: 7443, protocol: TCP }
            - { name: health, containerPort: 8080, protocol: TCP }
          startupProbe: # a large store takes time to open
            httpGet: { path: /livez, port: health }
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: { path: /livez, port: health }
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { path: /readyz, port: health }
            {{- if .Values.hostPort }}
            initialDelaySeconds: 30 # each device's keepalive reaches this gateway before the next gateway stops
            {{- end }}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              {{- if $tun }}
              add: [NET_ADMIN]
              {{- end }}
          volumeMounts:
            - { name: data, mountPath: /data }
            {{- if $tun }}
            - { name: tun, mountPath: /dev/net/tun }
            {{- end }}
            {{- if .Values.page.tlsSecret }}
            - { name: tls, mountPath: /etc/gatemesh/tls, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        {{- if $tun }}
        - name: tun
          hostPath: { path: /dev/net/tun, type: CharDevice }
        {{- end }}
        {{- with .Values.page.tlsSecret }}
        - name: tls
          secret: { secretName: {{ quote . }}, defaultMode: 0440 }
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ quote .Values.storage.size }}
