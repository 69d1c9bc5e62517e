# See docs/containers.md#kubernetes.

# The image that was built from the Dockerfile, with its tag. Required.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

replicas: 3

# The Secret whose field "key" holds the cluster key.
keySecret: gatemesh-key

# HOST:PORT that devices connect to. It must lead to the Service. Required unless hostPort is set.
public: ""

service:
  type: LoadBalancer # or NodePort
  port: 51820
  nodePort: null
  annotations: {}
  loadBalancerClass: ""
  loadBalancerSourceRanges: []

# The web page and the API.
page:
  # https://HOST[:PORT] at which people reach the page, for invitations and OpenID. Without it the page has no Service.
  url: ""
  # A Secret of the type kubernetes.io/tls, for the gateways and the Ingress. Without it the gateways use the cluster's
  # own authority, and the Ingress its controller's default certificate.
  tlsSecret: ""
  service:
    type: ClusterIP # or LoadBalancer, NodePort
    port: 443
    nodePort: null
    annotations: {}
    loadBalancerClass: ""
    loadBalancerSourceRanges: []
  # For the host of `url`. The controller must connect to the pods by HTTPS.
  ingress:
    enabled: false
    className: ""
    annotations:
      nginx.ingress.kubernetes.io/backend-protocol: HTTPS

# A Job runs `gatemesh config apply` after each installation, upgrade and rollback.
config:
  # The text of the configuration file, as from --set-file config.file=cluster.toml. Without it there is no Job.
  file: ""
  # A Secret whose fields the file reads as "file:FIELD". Only the Job mounts it.
  secret: ""
  # merge keeps what a section of the file omits. remove removes it, even if it was added on the page,
  # except the devices that have enrolled, or that people have added for themselves.
  mode: merge
  # The Job's pod gets neither podLabels nor podAnnotations.
  podLabels: {}
  podAnnotations: {}

# If not 0, there is no Service for devices. Each gateway listens at this port of its node, and without `public` device files
# name the nodes' addresses. Pod Security "baseline" forbids host ports.
hostPort: 0

# userspace passes Pod Security "restricted". tun is faster and can route networks. It runs as root with NET_ADMIN, and the
# kubelet must allow the sysctls net.ipv4.ip_forward and net.ipv6.conf.all.forwarding. Choose at the installation: the volumes
# belong to the user of one mode.
dataplane: userspace

storage:
  size: 1Gi
  className: null

# With "required", a pod stays pending while there is no node without a gateway, and a new cluster waits for that pod.
antiAffinity: preferred

# Needs the Prometheus Operator. The metrics are then open to all who reach the pods at port 8080.
serviceMonitor:
  enabled: false
  labels: {}

resources:
  requests:
    cpu: 100m
    memory: 256Mi

nodeSelector: {}
nodeAffinity: {}
tolerations: []
topologySpreadConstraints: []
priorityClassName: ""
serviceAccountName: "" # of an existing account; the pods get no token
podLabels: {}
podAnnotations: {}

# Where SELinux is enforced, set a level such as "s0:c123,c456", because the Job shares the first gateway's volume.
seLinuxOptions: {}

# Further flags of `gatemesh up`, such as --capacity=2000. A flag ends when it is deleted here.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
