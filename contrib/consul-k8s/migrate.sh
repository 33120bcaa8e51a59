#!/usr/bin/env bash
# Checks or hands back the servers of a release of HashiCorp's Helm chart, with kubectl.
# See docs/how-to/operate/consul-helm-chart.md.
set -euo pipefail

USAGE="Usage: migrate.sh check | status | cancel | hand-back [-ignore=FINDING]...
Set NAMESPACE, RELEASE and PYCONSUL_IMAGE, and CONSUL_IMAGE for hand-back."
WAIT_S=900
CONTAINER='[?(@.name=="consul")]'
READY='.status.conditions[?(@.type=="Ready")].status'
PAUSE='.status.initContainerStatuses[?(@.name=="hand-back")].state.running'
LOGIN='.status.initContainerStatuses[?(@.name=="client-acl-init")].state.running'
REVISION=.metadata.labels.controller-revision-hash
TOOL=pyconsul-migrate
# consul-k8s gives each mesh service a manual virtual IP, which Consul does not load from
# a snapshot. The hand-back prints these addresses, and this script sets them again.
IGNORE=-ignore=manual-virtual-ips
# It prints them only once, and this script can be interrupted, so the volume keeps them.
REPORT=/consul/data/hand-back-report

fail() {
  echo "$*" >&2
  exit 1
}
k() { kubectl --namespace="$NAMESPACE" "$@"; }
field() { k get "$1" -o "jsonpath={$2}"; }
is() { [ "$(field "$1" "$2")" = "$3" ]; }
is_set() { [ -n "$(field "$1" "$2")" ]; }

wait_until() { # wait_until DESCRIPTION COMMAND...
  local end=$((SECONDS + WAIT_S)) notice=$((SECONDS + 15))
  until "${@:2}" 2>/dev/null; do
    sleep 1
    [ $SECONDS -ge $notice ] || [ $SECONDS -ge $end ] || continue
    echo "Waiting for $1"
    "${@:2}" && return # Only this attempt shows its errors.
    [ $SECONDS -lt $end ] || fail "Timed out while waiting for $1."
    notice=$((SECONDS + 60))
  done
}

find_release() {
  local number secret
  set -- $(k get statefulset -l "chart=consul-helm,component=server,release=$RELEASE" -o name)
  [ $# = 1 ] || fail "Cannot find the servers of the release $RELEASE in the namespace $NAMESPACE."
  statefulset=$1 name=${1#*/} servers=()
  clients=chart=consul-helm,component=client,release=$RELEASE
  for ((number = $(field "$1" .spec.replicas) - 1; number >= 0; number--)); do
    servers+=("$name-$number")
  done
  [ ${#servers[@]} != 0 ] || fail "$statefulset has no replicas."
  token=${CONSUL_HTTP_TOKEN:-}
  secret=${name%-server}-bootstrap-acl-token
  [ -n "$token" ] || token=$(k get secret "$secret" --ignore-not-found \
    -o 'go-template={{.data.token | base64decode}}')
}

# The commands run in a copy of a server's pod, which has the server's files but does not
# share its memory limit. The label app keeps the injector's webhook from being called.
start_tool() { # start_tool POD JSON_PATCH_OPERATIONS VOLUMES [POD_FIELD]
  k delete pod $TOOL --ignore-not-found >/dev/null
  k get pod "$1" -o json | k patch --local -f - -o json --type=json -p "
    - {op: replace, path: /metadata, value: {name: $TOOL,
       labels: {app: $(field "pod/$1" .metadata.labels.app)},
       annotations: {consul.hashicorp.com/connect-inject: 'false'}}}
    - {op: move, from: /spec/containers/0, path: /status}
    - {op: add, path: /spec/containers, value: []}
    - {op: move, from: /status, path: /spec/containers/0}
    - {op: remove, path: /spec/containers/0/ports}
    - {op: remove, path: /spec/containers/0/readinessProbe}
    - {op: add, path: /spec/containers/0/resources/requests, value: {cpu: 1m, memory: 1Mi}}
    $2" | k patch --local -f - -o json -p "
    spec:
      {affinity: null, topologySpreadConstraints: null, ephemeralContainers: null,
       restartPolicy: Never, terminationGracePeriodSeconds: 1, volumes: $3, ${4:+$4,}
       initContainers: [{name: hand-back, \$patch: delete}],
       containers: [{name: consul, image: '$PYCONSUL_IMAGE', command: [sleep, '86400']}]}" |
    k create -f - >/dev/null
  wait_until "the pod $TOOL" has_tool_started
}

has_tool_started() {
  case $(field pod/$TOOL '.status.phase} {.status..waiting.reason') in
    Running*) ;;
    Failed* | *Err* | *Invalid* | *BackOff*)
      k describe pod $TOOL | sed -n '/^Events/,$p'
      fail "The pod $TOOL did not start. Check PYCONSUL_IMAGE and CONSUL_IMAGE." 2>&1
      ;;
    *) false ;;
  esac
}

data_volume() { # data_volume FIELDS
  echo "[{name: $(field "$statefulset" '.spec.volumeClaimTemplates[0].metadata.name'), $1}]"
}

# A copy that held the server's volume could keep the server from moving to another node.
without_data() { data_volume 'persistentVolumeClaim: null, emptyDir: {}'; }

# SELinux would relabel a writable volume for the copy, and the server would lose access.
read_only_data() { data_volume 'persistentVolumeClaim: {readOnly: true}'; }

# Only a container with the server's SELinux level can read its files.
same_selinux_level() { # same_selinux_level POD
  local level
  level=$(k exec "$1" -c consul -- cat /proc/self/attr/current 2>/dev/null | tr -d '\0' |
    sed -n 's/^[^:]*:[^:]*:[^:]*:\(s[0-9][0-9sc:,.-]*\)$/\1/p') || true
  [ -z "$level" ] || echo "securityContext: {seLinuxOptions: {level: '$level'}}"
}

# This runs a command with the address of a server. The token precedes its input.
in_tool() { # in_tool POD INPUT COMMAND...
  local host
  host=$(field "pod/$1" .status.podIP)
  [[ $host != *:* ]] || host=[$host]
  k exec -i $TOOL -c consul -- bash -c '
    read -r CONSUL_HTTP_TOKEN
    address=${CONSUL_HTTP_ADDR:-http://localhost:8500}
    [[ $address != https:* ]] || export CONSUL_TLS_SERVER_NAME=localhost
    export CONSUL_HTTP_TOKEN CONSUL_HTTP_ADDR=${address/localhost/$0}
    exec "$@"' "$host" "${@:3}" <<<"$token
$2"
}

pyconsul() { in_tool "$1" "" pyconsul "${@:2}"; }

check() {
  local pod flags status worst=0 file=/consul/extra-config/extra-from-values.json
  flags=$(field "$statefulset" ".spec.template.spec.containers$CONTAINER.command[2]" |
    grep -oE -- '-config-(dir|file)=[^ ]+')
  for pod in "${servers[@]}"; do
    echo "Checking $pod"
    start_tool "$pod" "" "$(read_only_data)" "$(same_selinux_level "$pod")"
    status=0
    k exec "$pod" -c consul -- cat $file | k exec -i $TOOL -c consul -- sh -c "cat > $file" ||
      status=1
    [ $status != 0 ] || pyconsul "$pod" migrate check -in-place $flags || status=$?
    # A check that could not run is worse than a warning, because it can hide a blocker.
    case $worst,$status in
      *,0 | 3,* | 1,2) ;;
      *,[23]) worst=$status ;;
      *) worst=1 ;;
    esac
  done
  check_cpu
  return $worst
}

# A server at its limit answers logins after the 5 s for which a client pod waits.
check_cpu() {
  local limit
  limit=$(field "$statefulset" ".spec.template.spec.containers$CONTAINER.resources.limits.cpu")
  [[ $limit =~ ^[0-9]+m$ && ${limit%m} -lt 250 ]] || return 0
  echo "Warning: the servers are limited to $limit of CPU. pyconsul can reach that limit" \
    "with a few requests a second, and new pods then cannot log in." \
    "Add server.resources.limits.cpu=1 to the values of the switch." >&2
}

status() {
  start_tool "$name-0" "" "$(without_data)"
  pyconsul "$name-0" wait -voters=${#servers[@]} -timeout=${WAIT_S}s
  pyconsul "$name-0" migrate status "$@"
}

# New server pods get an init container that waits for this script. If the script is gone,
# the pod continues after two minutes. OnDelete keeps Kubernetes from replacing pods.
add_pause() {
  local pause=/spec/template/spec/initContainers/0
  stop_updates
  remove_pause
  patch_and_wait --type=json -p "
    - {op: copy, from: /spec/template/spec/containers/0, path: $pause}
    - {op: remove, path: $pause/ports}
    - {op: remove, path: $pause/readinessProbe}
    - {op: add, path: $pause/name, value: hand-back}
    - {op: add, path: $pause/image, value: '$PYCONSUL_IMAGE'}
    - {op: add, path: $pause/command, value: [sh, -c, 'trap exit TERM; n=0;
       until [ -e /dev/shm/done ] || [ \$n = 120 ]; do
       sleep 1; [ -e /dev/shm/busy ] && n=0 || n=\$((n + 1)); done']}"
}

stop_updates() {
  patch_and_wait -p 'spec: {updateStrategy: {type: OnDelete, rollingUpdate: null}}'
}

patch_and_wait() {
  k patch "$statefulset" "$@" >/dev/null
  wait_until "the StatefulSet's controller" is "$statefulset" \
    .status.observedGeneration "$(field "$statefulset" .metadata.generation)"
}

remove_pause() {
  patch_and_wait -p 'spec: {template: {spec:
    {initContainers: [{name: hand-back, $patch: delete}]}}}'
}

# A pod can be paused after an interruption, or because something else has replaced it.
resume_pods() {
  local pod
  for pod in "${servers[@]}"; do
    if is_paused "$pod"; then
      k exec "$pod" -c hand-back -- sh -c '[ -e /dev/shm/busy ] || touch /dev/shm/done' || true
    fi
  done
}

is_paused() { is_set "pod/$1" "$PAUSE"; }

# Only the pod's image changes, so that Helm remains the owner of the StatefulSet's.
convert() {
  local report image=$CONSUL_IMAGE is_refused=false
  [[ $converted != *" $1 "* ]] || fail "Consul has exited on $1. Read that pod's log."
  [ "$converted" != " " ] || { has_paused=true && add_pause; }
  converted+="$1 "
  echo "Handing back $1"
  k delete pod "$1" >/dev/null
  wait_until "the new pod $1" is_paused "$1"
  report=$(k exec "$1" -c hand-back -- sh -c 'touch /dev/shm/busy; trap "rm /dev/shm/busy" EXIT
    report=$(pyconsul migrate hand-back -data-dir=/consul/data "$@") || exit
    case $report in Converted*) printf "%s\n" "$(date +%s)" "$report" >"$0" || exit ;; esac
    printf "%s\n" "$report"' $REPORT -consul-version="$version" $IGNORE) ||
    image=$PYCONSUL_IMAGE is_refused=true
  sed '/^Set again in Consul: /d' <<<"$report"
  k set image "pod/$1" "consul=$image" >/dev/null
  wait_until "the kubelet of $1" has_kubelet_seen_image "$1"
  k exec "$1" -c hand-back -- touch /dev/shm/done || true
  if $is_refused; then
    fail "The hand-back of $1 has failed, so pyconsul starts there again."
  fi
}

has_kubelet_seen_image() {
  is "pod/$1" ".status.containerStatuses$CONTAINER.image" \
    "$(field "pod/$1" ".spec.containers$CONTAINER.image")"
}

has_exited() {
  local state=".status.containerStatuses$CONTAINER.state"
  is_set "pod/$1" "$state.terminated" || is "pod/$1" "$state.waiting.reason" CrashLoopBackOff
}

# OnDelete keeps a pod that cannot start, even after the cause has been corrected.
# One query returns the revision, and the start time of a running server or pause.
replace_stuck_pods() {
  local pod revision found
  revision=$(field "$statefulset" .status.updateRevision)
  for pod in "${servers[@]}"; do
    found=$(field "pod/$pod" "$REVISION}{.status.containerStatuses$CONTAINER.state.running}{$PAUSE") ||
      continue
    [[ $found != "$revision" && $found != *startedAt* ]] || continue
    echo "Replacing $pod, which does not run"
    k delete pod "$pod" >/dev/null
    wait_until "the new pod $pod" is "pod/$pod" $REVISION "$revision"
  done
}

# A client pod retries its login at one address for seven minutes, even if that server is gone.
# A pod that logs no error is healthy, even if the chart's startupStagger delays its login.
stuck_clients() {
  local pod
  for pod in $(k get pods -l "$clients" --field-selector=status.phase=Pending \
    -o "jsonpath={range .items[*]}{.metadata.name} {$LOGIN.startedAt}{'\n'}{end}" |
    sed -n 's/ ..*//p'); do
    [ -z "$(k logs "$pod" -c client-acl-init --tail=5 | grep -iw error)" ] || echo "$pod"
  done
}

# A client that stays down must not stop the hand-back.
replace_clients() { # replace_clients LINES_WITH_PODS
  local pods end
  echo "Waiting for the login of" $1
  sleep 30 # The cluster's DNS can still have a server's old address.
  pods=$(stuck_clients | grep -Fx "$1") || return 0
  echo "Replacing the client pods that have not logged in:" $pods
  k delete pod $pods --wait=false >/dev/null || return 0
  end=$((SECONDS + 90))
  while [ -n "$(k get daemonset -l "$clients" -o 'jsonpath={..numberUnavailable}')" ]; do
    [ $SECONDS -lt $end ] || { echo "Continuing, although some client pods are not ready" && break; }
    sleep 1
  done
}

# This prints consul, pyconsul, or "fresh" for a pyconsul server that never ran Consul.
program() {
  k exec "$1" -c consul -- sh -c '
    if ! command -v pyconsul >/dev/null; then echo consul
    elif ls -d /consul/data/raft/consul-backup* >/dev/null 2>&1; then echo pyconsul
    else echo fresh; fi'
}

are_stable() {
  resume_pods
  is "$statefulset" .status.readyReplicas ${#servers[@]} &&
    pyconsul "$name-0" wait -voters=${#servers[@]} -timeout=30s
}

# This sets next to the pod to convert, or to nothing if all run Consul. It fails until
# the servers are stable. A server that has exited comes first, because it serves nobody.
choose_next() {
  local found
  for next in "${servers[@]}"; do
    if has_exited "$next"; then
      is_running=false
      return
    fi
  done
  are_stable || return
  is_running=true
  for next in "${servers[@]}"; do
    found=$(program "$next") || return
    [ "$found" = consul ] || return 0
  done
  next=
}

require_backups() {
  local pod
  [ ${#servers[@]} != 1 ] || return 0
  for pod in "${servers[@]}"; do
    [ "$(program "$pod" 2>/dev/null)" != fresh ] ||
      fail "$pod lacks raft/consul-backup, so the servers cannot return one at a time."
  done
}

require_offer() { # require_offer POD FLAG...
  local report status=0 offer="Next step: Hand the data back"
  report=$(pyconsul "$1" migrate status -rollback $IGNORE "${@:2}") || status=$?
  sed "/^$offer/d" <<<"$report"
  [[ $status = 0 && $report = *"$offer"* ]] ||
    fail "The status does not offer a hand-back, so pyconsul keeps running on $1."
}

# Each report begins with its time, and the newest one has the current addresses.
restore_manual_ips() {
  local pod report newest=
  for pod in "${servers[@]}"; do
    report=$(k exec "$pod" -c consul -- sh -c "[ ! -e $REPORT ] || cat $REPORT")
    [[ $report < $newest ]] || newest=$report
  done
  if [[ $newest = *"Set again in Consul: "* ]]; then
    wait_until "the leader to accept the manual virtual IPs" \
      in_tool "$name-0" "$newest" pyconsul migrate restore-virtual-ips -
  fi
  for pod in "${servers[@]}"; do
    k exec "$pod" -c consul -- rm -f $REPORT
  done
}

hand_back() {
  local copy=/spec/initContainers/0 stuck waited_before=
  : "${CONSUL_IMAGE:?is not set}"
  case $(field "$statefulset" .spec.updateStrategy.rollingUpdate.partition) in
    "" | 0) ;;
    *) fail "Set server.updatePartition=0 first." ;;
  esac
  replace_stuck_pods
  require_backups
  # This also proves that Consul's image can be pulled, before a server stops.
  start_tool "$name-0" "- {op: copy, from: /spec/containers/0, path: $copy}
    - {op: add, path: $copy/name, value: version}
    - {op: add, path: $copy/image, value: '$CONSUL_IMAGE'}
    - {op: add, path: $copy/command, value: [consul, version]}" "$(without_data)"
  version=$(k logs $TOOL -c version | sed -n 's/^Consul v\([0-9.]*\).*/\1/p')
  [ -n "$version" ] && ! k logs $TOOL -c version | grep -q pyconsul ||
    fail "CONSUL_IMAGE is not an image of Consul."
  converted=" "
  while wait_until "healthy servers" choose_next && [ -n "$next" ]; do
    if $is_running; then
      if [ "$waited_before" != "$next" ] && stuck=$(stuck_clients) && [ -n "$stuck" ]; then
        replace_clients "$stuck"
        waited_before=$next
        continue # A server may have exited in the meantime.
      fi
      require_offer "$next" "$@"
    fi
    convert "$next"
    waited_before=
  done
  restore_manual_ips
  remove_pause
  has_paused=false
  if ! has_image "$CONSUL_IMAGE"; then
    echo "All servers run Consul. Now set global.image to $CONSUL_IMAGE, and run this command again."
    return
  fi
  resume_updates
  echo "The hand-back is complete."
}

cancel() {
  has_image "$PYCONSUL_IMAGE" || fail "Set global.image to $PYCONSUL_IMAGE first."
  remove_pause
  replace_stuck_pods
  start_tool "$name-0" "" "$(without_data)"
  wait_until "healthy servers" are_stable
  resume_updates
  restore_manual_ips
  echo "The hand-back is cancelled."
}

has_image() { is "$statefulset" ".spec.template.spec.containers$CONTAINER.image" "$1"; }

# A rolling update could stop a server before the previous one votes, and lose the quorum.
resume_updates() {
  local pod revision
  echo "Restarting the servers without the init container"
  has_paused=true
  stop_updates
  revision=$(field "$statefulset" .status.updateRevision)
  for pod in "${servers[@]}"; do
    is "pod/$pod" $REVISION "$revision" || k delete pod "$pod" >/dev/null
    wait_until "the new pod $pod" is "pod/$pod" "$REVISION} {$READY" "$revision True"
    wait_until "healthy servers" are_stable
  done
  patch_and_wait -p 'spec: {updateStrategy: {type: RollingUpdate}}'
  has_paused=false
}

clean_up() {
  k delete pod $TOOL --ignore-not-found --wait=false >/dev/null
  if $has_paused; then
    remove_pause
    resume_pods 2>/dev/null
    echo "The hand-back is unfinished, and Kubernetes replaces no server until you finish or cancel it." >&2
  fi
}

case ${1:-} in
  check | status | hand-back | cancel) ;;
  *) fail "$USAGE" ;;
esac
: "${NAMESPACE:?is not set}" "${RELEASE:?is not set}" "${PYCONSUL_IMAGE:?is not set}"
find_release
has_paused=false
trap clean_up EXIT
trap 'exit 130' INT
"${1/-/_}" "${@:2}"
