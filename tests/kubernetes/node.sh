#!/bin/bash
# Run a one-node Kubernetes cluster until standard input closes. Print "ready" once it can run pods.
# Usage: node.sh IMAGE-ARCHIVE...
#
# cluster.py starts this script as PID 1 of new network, mount, UTS, IPC and PID namespaces, so all processes, mounts
# and interfaces disappear when it exits. All state and logs go to the working directory. The network has no uplink.
# The environment provides PATH, KUBECONFIG, CNI_PLUGINS (a directory) and SANDBOX_IMAGE (an image name).
set -euo pipefail
[ $$ -eq 1 ] || { echo "node.sh must run as PID 1 of its own namespaces" >&2; exit 1; }

STATE=$PWD
NODE_NAME=node
NODE_IP=10.244.0.1
POD_CIDR=10.244.0.0/24
# Claims are bound to static volumes, which are never reused.
VOLUMES=48

start() { # start PROGRAM ARGS... Run a daemon in the background.
    "$@" </dev/null >"logs/$1.log" 2>&1 &
}

isolate_from_host() {
    hostname $NODE_NAME
    mkdir -p logs var/lib var/log sysctl
    mount -t tmpfs tmpfs /run
    mount --bind var/lib /var/lib
    mount --bind var/log /var/log
    # The kubelet would change these settings for the whole machine. Show it files that hold the values it wants.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=sysctl/$(basename "${setting%=*}")
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    # Control groups would outlive the namespaces, so none may be created. Resource limits are therefore not enforced.
    for hierarchy in $(findmnt --list --noheadings --types cgroup,cgroup2 --output TARGET); do
        mount -o remount,bind,ro "$hierarchy"
    done
    mount --make-rshared /
}

create_network() {
    ip link set lo up
    # Without a fixed MAC address, the bridge changes its address as pods come and go, and their ARP caches go stale.
    ip link add cni0 address 02:00:00:00:00:01 type bridge
    ip address add $NODE_IP/24 dev cni0
    ip link set cni0 up
    ip route add default dev cni0
    # Both settings belong to the network namespace. The second gives the same behavior with or without br_netfilter.
    echo 1 >/proc/sys/net/ipv4/ip_forward
    [ ! -d /proc/sys/net/bridge ] || echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables
    # Programs outside pods, such as the load generator, resolve Service names too.
    echo "nameserver $NODE_IP" >resolv.conf
    # With systemd-resolved, the file is a link into /run, which is now empty.
    [ -e /etc/resolv.conf ] || install -D /dev/null "$(realpath -m /etc/resolv.conf)"
    mount --bind resolv.conf /etc/resolv.conf
}

start_control_plane() {
    openssl genrsa -out service-accounts.key 2048
    openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=api -addext subjectAltName=IP:127.0.0.1 \
        -keyout api.key -out api.crt
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv
    kubectl config set-cluster test --server https://127.0.0.1:6443 --certificate-authority "$STATE/api.crt"
    kubectl config set-credentials admin --token "$token"
    kubectl config set-context test --cluster test --user admin
    kubectl config use-context test

    start etcd --data-dir etcd --unsafe-no-fsync
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 --advertise-address $NODE_IP \
        --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv --authorization-mode RBAC \
        --service-account-key-file service-accounts.key --service-account-signing-key-file service-accounts.key \
        --service-account-issuer https://kubernetes.default.svc --service-cluster-ip-range 10.96.0.0/24 \
        --kubelet-preferred-address-types InternalIP
    until kubectl get --raw /readyz &>/dev/null; do sleep 1; done
    start kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
        --service-account-private-key-file service-accounts.key --root-ca-file api.crt \
        --flex-volume-plugin-dir "$STATE/volume-plugins"
    start kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
}

start_containerd() {
    # In rootless mode, runc tolerates the read-only control groups.
    printf '#!/bin/sh\nexec runc --rootless=true "$@"\n' >runc-rootless
    chmod +x runc-rootless
    mkdir cni
    cat >cni/pods.conflist <<EOF
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{
  "type": "bridge", "bridge": "cni0", "isDefaultGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "$POD_CIDR"}
}]}
EOF
    cat >containerd.toml <<EOF
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$SANDBOX_IMAGE"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = { bin_dir = "$CNI_PLUGINS", conf_dir = "$STATE/cni" }
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { BinaryName = "$STATE/runc-rootless" }
EOF
    start containerd --config containerd.toml
}

start_node() {
    cat >kubelet.yaml <<EOF
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: $NODE_IP
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
volumePluginDir: $STATE/volume-plugins
clusterDNS: [$NODE_IP]
clusterDomain: cluster.local
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 1Gi}
EOF
    start kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip $NODE_IP
    # Masquerading routes replies back through the node, which would otherwise need br_netfilter.
    # The zeros keep kube-proxy from changing connection tracking, whose table size is global.
    start kube-proxy --kubeconfig "$KUBECONFIG" --proxy-mode nftables --masquerade-all --oom-score-adj 0 \
        --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
    # Records are cached for 30 seconds, so the name of a restarted pod resolves to its old address for a while.
    cat >Corefile <<EOF
.:53 {
    bind $NODE_IP
    errors
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG test
        ttl 30
    }
    cache 30
}
EOF
    start coredns -conf Corefile
}

create_volumes() {
    kubectl apply --filename - <<EOF
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
EOF
    for number in $(seq $VOLUMES); do
        mkdir -p "volumes/$number"
        cat <<EOF
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$number}
spec:
  storageClassName: local
  capacity: {storage: 20Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $STATE/volumes/$number}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [$NODE_NAME]}]}]
EOF
    done | kubectl apply --filename -
}

exec 3>&1 1>&2
isolate_from_host
create_network
start_containerd
start_control_plane
for archive in "$@"; do
    ctr --namespace k8s.io images import "$archive"
done
start_node
create_volumes
kubectl wait --for=create node/$NODE_NAME --timeout=2m
kubectl wait --for=condition=Ready node/$NODE_NAME --timeout=2m
echo ready >&3
cat >/dev/null
