# See docs/how-to/kubernetes.md.

# The image that was built from the Containerfile, with its tag. Required.
image: ""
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
tolerations: []

# Further flags of `gatemesh up`. A gateway saves its flags in its volume, so deleting a flag here leaves it in force. Give the
# value that switches it off, such as --standby=false.
extraArgs: []
