#!/usr/bin/env bash
# Unpacks the node's programs into the cache. It installs nothing, so no service starts.
set -euo pipefail
. "$(dirname "$0")/common.sh"
[ ! -e "$CACHE/images/pause.tar" ] || exit 0
mkdir -p "$CACHE"/{debs,deb,bin,images,pause}

# Kubernetes is pinned, because it has deprecated cgroup v1 and containerd 1.x.
rm -rf "$CACHE/k8s"
micromamba create -q -y -p "$CACHE/k8s" -c conda-forge \
  etcd coredns kubernetes-{server,node,client}=1.34 kubernetes-helm

cd "$CACHE/debs"
packages=(containerd runc containernetworking-plugins iptables
  buildah golang-github-containers-common debootstrap)
packages+=($(apt-get install -s --no-install-recommends "${packages[@]}" | awk '/^Inst lib/ { print $2 }'))
apt-get -qq download "${packages[@]}"
for package in *.deb; do dpkg -x "$package" ../deb; done

cd "$CACHE/bin"
usr=$CACHE/deb/usr
libraries=$usr/lib/$(gcc -dumpmachine)
ln -sf "$usr"/bin/{buildah,containerd,containerd-shim-runc-v2,ctr} "$usr"/sbin/{runc,debootstrap} .
for name in ip{,6}tables{,-save,-restore}; do
  cat >"$name" <<END
#!/bin/sh
export LD_LIBRARY_PATH="$libraries" XTABLES_LIBDIR="$libraries/xtables"
exec "$usr/sbin/xtables-legacy-multi" $name "\$@"
END
  chmod +x "$name"
done

# Each pod needs a pause container, which holds its namespaces.
cd "$CACHE/pause"
gcc -Os -static -o pause -x c - <<END
#include <signal.h>
#include <unistd.h>
static void end(int number) { _exit(0); }
int main(void) { signal(SIGTERM, end); signal(SIGCHLD, SIG_IGN); for (;;) pause(); }
END
tar cf layer.tar pause
cat >config.json <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "config": {"User": "65535", "Entrypoint": ["/pause"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <layer.tar | cut -c-64)"]}}
END
echo '[{"Config": "config.json", "RepoTags": ["localhost/pause:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar cf ../images/pause.tar manifest.json config.json layer.tar
