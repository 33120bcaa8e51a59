# The settings that the scripts of the pod tests share.
HERE=$(dirname "$(realpath "$0")")
CACHE=${PYCONSUL_PODS_CACHE:?run make test-pods instead}
NODE=10.244.0.1
export PATH=$CACHE/k8s/bin:$CACHE/bin:$PATH

within() { # within SECONDS COMMAND...
  local end=$((SECONDS + $1))
  shift
  until "$@" >/dev/null 2>&1; do
    if [ $SECONDS -ge $end ]; then
      echo "Timed out: $*" >&2
      return 1
    fi
    sleep 1
  done
}
