#!/usr/bin/env bash
# image.sh CHECKOUT NAME builds the image that the checkout's chart uses, as images/NAME.tar.
# The Dockerfile runs only if it or the dependencies have changed. After other changes,
# an additional layer reinstalls the project.
set -euo pipefail
[ $$ = 1 ] || exec unshare --mount --pid --fork --kill-child --mount-proc "$0" "$@"
. "$(dirname "$0")/common.sh"
cd "$1"
archive=$CACHE/images/$2.tar
image=localhost/pyconsul:$(awk '/^appVersion/ { print $2 }' contrib/helm/pyconsul/Chart.yaml)
policy=--signature-policy=$CACHE/deb/etc/containers/policy.json

buildah() { command buildah --root="$CACHE/bld/root" --runroot="$CACHE/bld/run" --storage-driver=overlay "$@"; }
exists() { buildah inspect --type=image "$1" >/dev/null 2>&1; }
digest() { find "$@" -type f ! -name '*.pyc' -print0 | sort -z | xargs -0 sha256sum | sha256sum | cut -c-16; }

build_base() {
  local container root=$CACHE/base
  rm -rf --one-file-system "$root"
  DEBOOTSTRAP_DIR=$CACHE/deb/usr/share/debootstrap debootstrap --variant=minbase \
    --include=ca-certificates trixie "$root"
  # Debian 13's own Python is too old.
  micromamba create --yes --channel=conda-forge --always-copy \
    --prefix="$root/opt/python" --relocate-prefix=/opt/python python=3.15
  ln -s /opt/python/bin/python3 "$root/usr/local/bin/python3"
  rm "$root"/var/cache/apt/archives/*.deb
  container=$(buildah from "$policy" scratch)
  buildah add "$container" "$root" /
  buildah add "$container" /etc/ssl/certs/ca-certificates.crt /etc/ssl/host-ca-bundle.pem
  buildah config --env=PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin \
    --env=PIP_CERT=/etc/ssl/host-ca-bundle.pem "$container"
  buildah commit "$policy" --rm "$container" localhost/base:3.15
  rm -rf --one-file-system "$root"
}

built=localhost/built:$(digest contrib/docker pyproject.toml)
inputs="$image $built $(digest server client support tools)"
[ "$inputs" != "$(cat "$archive.inputs" 2>/dev/null)" ] || exit 0

echo "Building $image"
mount -t tmpfs none /var/lib
mount -t tmpfs none /var/cache
# buildah runs itself without LD_LIBRARY_PATH.
libraries=/usr/lib/$(gcc -dumpmachine)
mount -t overlay -o "lowerdir=$libraries:$CACHE/deb$libraries" none "$libraries"
exists localhost/base:3.15 || build_base
exists "$built" || buildah build "$policy" --isolation=chroot --network=host --format=docker \
  --pull-never --build-arg=BASE_IMAGE=localhost/base:3.15 --tag="$built" --file=contrib/docker/Dockerfile .
container=$(buildah from "$policy" --pull-never "$built")
trap 'buildah rm "$container" >/dev/null' EXIT
buildah run --isolation=chroot --network=host --user=0 --volume="$PWD:/src:ro" "$container" \
  env SOURCE_DATE_EPOCH="$(date +%s)" pip install --quiet --no-cache-dir --no-deps --force-reinstall /src
rm -f "$archive.new"
buildah commit "$policy" --quiet --format=docker "$container" "docker-archive:$archive.new:$image"
mv "$archive.new" "$archive"
echo "$inputs" >"$archive.inputs"
