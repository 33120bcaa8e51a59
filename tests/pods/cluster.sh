#!/usr/bin/env bash
# Starts Kubernetes in the namespaces that node.sh has created, and waits until it is ready.
set -euo pipefail
. "$(dirname "$0")/common.sh"
cd "${STATE:?run node.sh instead}"

start() { "$@" >"$1.log" 2>&1 </dev/null & }

write_credentials() {
  local token
  openssl req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.crt -subj /CN=ca \
    -addext keyUsage=critical,keyCertSign,digitalSignature 2>openssl.log
  openssl req -x509 -newkey rsa:2048 -nodes -keyout api.key -out api.crt -subj /CN=api \
    -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE \
    -addext "subjectAltName=IP:$NODE,IP:10.96.0.1,DNS:kubernetes.default.svc" 2>openssl.log
  token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" >tokens.csv
  cat >kubeconfig <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: admin}}]
clusters: [{name: test, cluster: {server: "https://$NODE:6443", certificate-authority: "$STATE/ca.crt"}}]
users: [{name: admin, user: {token: "$token"}}]
END
  chmod 600 kubeconfig
}

# Root can lack CAP_SYS_RESOURCE, so no program asks for OOM protection or higher limits.
# The kubelet sees the whole machine's disk and memory, so it must not evict pods or images.
write_configuration() {
  mkdir cni
  cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true, "hairpinMode": true,
 "ipam": {"type": "host-local", "subnet": "10.244.0.0/16"}}]}
END
  cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "$CACHE/deb/usr/lib/cni", conf_dir = "$STATE/cni" }
END
  cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
protectKernelDefaults: true
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
failSwapOn: false
evictionHard: {memory.available: "0%"}
imageGCHighThresholdPercent: 100
volumePluginDir: /var/lib/volume-plugins
clusterDNS: [$NODE]
clusterDomain: cluster.local
resolvConf: ""
END
  # Real clusters also cache for 30 s, which delays the discovery of replaced pods.
  cat >Corefile <<END
.:53 {
  bind $NODE
  kubernetes cluster.local in-addr.arpa {
    kubeconfig $KUBECONFIG test
    ttl 30
  }
  cache 30
  reload 5s
}
END
}

start_programs() {
  local image
  start etcd --data-dir=/run/etcd
  start containerd --config=containerd.toml
  start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=$NODE \
    --service-cluster-ip-range=10.96.0.0/16 --kubelet-preferred-address-types=InternalIP \
    --tls-cert-file=api.crt --tls-private-key-file=api.key \
    --token-auth-file=tokens.csv --authorization-mode=RBAC \
    --service-account-key-file=api.key --service-account-signing-key-file=api.key \
    --service-account-issuer=https://kubernetes.default.svc.cluster.local
  within 60 ctr version
  for image in "$CACHE"/images/*.tar; do
    ctr -n k8s.io images import "$image" >/dev/null
  done
  within 180 kubectl get --raw /readyz
  start kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 \
    --root-ca-file=ca.crt --service-account-private-key-file=api.key \
    --flex-volume-plugin-dir=/var/lib/volume-plugins
  start kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0
  start kubelet --kubeconfig=kubeconfig --config=kubelet.yaml --node-ip=$NODE
  start coredns -conf Corefile
  within 180 kubectl wait --for=condition=Ready node/node-1
  # The conntrack limit is a setting of the whole machine, and 0 leaves it unchanged.
  start kube-proxy --kubeconfig=kubeconfig --cluster-cidr=10.244.0.0/16 \
    --conntrack-max-per-core=0 --oom-score-adj=0
}

# These are local volumes, because hostPath ignores fsGroup.
storage_objects() {
  local number
  cat <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
END
  for number in $(seq 30); do
    mkdir -p "/var/lib/volumes/$number"
    cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$number}
spec:
  capacity: {storage: 20Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: local
  local: {path: /var/lib/volumes/$number}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]
END
  done
}

write_credentials
write_configuration
start_programs
storage_objects | kubectl create -f - >/dev/null
within 120 kubectl get serviceaccount default
echo "The node is ready after $SECONDS s." >&2
