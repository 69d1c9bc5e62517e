#!/usr/bin/env bash
# kubelet.sh N DIR CGROUP... runs the N-th node of a Kubernetes lab. The node keeps its disk in DIR/nodeN, and
# loads the images DIR/*.tar. Each CGROUP is an empty cgroup of one controller, and becomes the node's root.
# The host stays as it is: /sys and /proc/sys, except for the node's own network, are read-only.
set -euo pipefail
n=$1 dir=$2 cgroups=("${@:3}")
if [ $$ != 1 ]; then
	for cgroup in "${cgroups[@]}"; do echo $$ >"$cgroup/cgroup.procs"; done
	exec unshare --cgroup --mount --uts --ipc --pid --kill-child --mount-proc bash "$0" "$@"
fi
mkdir -p "$dir/node$n"/{lib,log,cni,plugins}
cd "$dir/node$n"
hostname "node$n"

umount --recursive /sys
mount -t sysfs -o ro none /sys
mount -t tmpfs none /sys/fs/cgroup
for cgroup in "${cgroups[@]}"; do
	controller=$(cut -d/ -f5 <<<"$cgroup")
	mount --mkdir -t cgroup -o "$controller" none "/sys/fs/cgroup/$controller"
done
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys
mount --bind lib /var/lib
mount --bind log /var/log
mount -t tmpfs none /run
# The kubelet insists on these values, so it gets plain files.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
	kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
	file=$(mktemp -p /run)
	echo "${setting#*=}" >"$file"
	mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

# The network namespace outlasts a crash of the node.
nft flush ruleset
conntrack --flush
sysctl -qw net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1
iptables -t nat -A POSTROUTING -s "10.244.$n.0/24" ! -d 10.244.0.0/16 -j MASQUERADE --random-fully

cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
	{"type": "bridge", "isDefaultGateway": true, "hairpinMode": true,
		"ipam": {"type": "host-local", "subnet": "10.244.$n.0/24"}},
	{"type": "portmap", "capabilities": {"portMappings": true}}]}
END
cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example.org/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "$(dirname "$(command -v host-local)")", conf_dir = "$PWD/cni"}
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
failSwapOn: false
protectKernelDefaults: true
oomScoreAdj: 0
clusterDNS: [$CONTROL]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: $PWD/plugins
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
allowedUnsafeSysctls: [net.ipv4.ip_forward, net.ipv6.conf.all.forwarding]
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
END

containerd --config containerd.toml --log-level warn &
timeout 120 sh -c 'until ctr version; do sleep 1; done'
for image in "$dir"/*.tar; do ctr --namespace k8s.io images import "$image"; done
kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "$ADDRESS" &
kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr 10.244.0.0/16 --conntrack-max-per-core 0 --oom-score-adj 0 &
wait -n
