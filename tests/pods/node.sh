#!/usr/bin/env bash
# node.sh COMMAND... runs the command on a new one-node Kubernetes, and removes the node.
set -euo pipefail
. "$(dirname "$0")/common.sh"

# Each cgroup is a child of the caller's, so the caller's limits still apply.
create_cgroups() {
  local name path group
  while IFS=: read -r _ name path; do
    name=${name#name=}
    group=/sys/fs/cgroup/${name:-unified}${path%/}/pyconsul-${STATE##*/}
    mkdir "$group"
    cgroups+=("$group")
    case $name in
      cpuset)
        cat "$group/../cpuset.cpus" >"$group/cpuset.cpus"
        cat "$group/../cpuset.mems" >"$group/cpuset.mems"
        ;;
      memory) echo 4G >"$group/memory.limit_in_bytes" ;;
      cpu | cpu,*) echo 4096 >"$group/cpu.shares" ;; # The weight of four processes.
    esac
  done </proc/self/cgroup
}

remove_node() {
  local group
  trap '' HUP INT TERM
  # The end of unshare kills the namespace's first process, and thereby all others.
  kill -KILL $(jobs -pr) 2>/dev/null || true
  wait
  for group in "${cgroups[@]}"; do
    within 60 find "$group" -depth -type d -delete
  done
  rm -rf --one-file-system "$STATE"
}

# The kubelet must not find the machine's cgroups in its mount table.
mount_cgroups() {
  local name target
  umount --lazy /sys
  mount -t sysfs -o ro none /sys
  mount -t tmpfs none /sys/fs/cgroup
  while IFS=: read -r _ name _; do
    target=${name#name=}
    target=/sys/fs/cgroup/${target:-unified}
    mkdir "$target"
    case $name in
      "") mount -t cgroup2 none "$target" ;;
      name=*) mount -t cgroup -o "none,$name" none "$target" ;;
      *) mount -t cgroup -o "$name" none "$target" ;;
    esac
  done </proc/self/cgroup
}

cover() { # cover FILE TEXT
  echo "$2" >"$STATE/${1##*/}"
  mount --bind "$STATE/${1##*/}" "$1"
}

# The machine's settings become read-only. The kubelet finds its values in plain files.
protect_kernel_settings() {
  mount --bind /proc/sys /proc/sys
  mount --bind /proc/sys/net /proc/sys/net
  mount -o remount,bind,ro /proc/sys
  cover /proc/sys/vm/overcommit_memory 1
  cover /proc/sys/vm/panic_on_oom 0
  cover /proc/sys/kernel/panic 10
  cover /proc/sys/kernel/panic_on_oops 1
  cover /proc/sys/kernel/keys/root_maxkeys 1000000
  cover /proc/sys/kernel/keys/root_maxbytes 25000000
}

mount_directories() {
  mkdir "$STATE"/{lib,log,home}
  mount --bind "$STATE/lib" /var/lib
  mount --bind "$STATE/log" /var/log
  cover /etc/resolv.conf "nameserver $NODE"
  mount -t tmpfs none /run
  mount -t tmpfs none /dev/shm
  # unshare has made the mounts private, so nothing propagates to the machine.
  mount --make-rshared /
}

# The node has no route to the outside.
create_network() {
  hostname node-1
  ip link set lo up
  ip link add cni0 address 02:00:00:00:00:01 type bridge
  ip address add $NODE/16 dev cni0
  ip link set cni0 up
  ip route add 10.96.0.0/16 dev cni0
}

if [ $$ = 1 ]; then
  mount_cgroups
  protect_kernel_settings
  mount_directories
  create_network
  unset http_proxy https_proxy HTTP_PROXY HTTPS_PROXY "${!HELM_@}" "${!XDG_@}"
  # These variables could point to a real cluster. The others name the test's programs.
  unset $(compgen -e CONSUL_ | grep -vxE 'CONSUL_(CHART|NEW|K8S|DATAPLANE)')
  export HOME=$STATE/home KUBECONFIG=$STATE/kubeconfig IMAGE=localhost/pyconsul
  if ! "$HERE/cluster.sh"; then
    tail -n 5 "$STATE"/*.log >&2
    exit 1
  fi
  "$@"
  exit
fi

cgroups=()
STATE=$(mktemp -d "$CACHE/node-XXXXXX")
export STATE
trap remove_node EXIT
trap 'exit 1' HUP INT TERM
create_cgroups
(
  for group in "${cgroups[@]}"; do echo $BASHPID >"$group/cgroup.procs"; done
  exec unshare --cgroup --net --mount --uts --ipc --pid --fork --kill-child --mount-proc "$0" "$@"
) <&0 &
wait $!
