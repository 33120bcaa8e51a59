#!/bin/sh
# Starts pyconsul with the conventions of the official Consul image.
set -eu

# The kernel drops a signal for PID 1 unless it has a handler or is blocked. Our programs
# unblock SIGTERM when they have a handler.
trap 'exit 143' TERM
start() {
    if [ $$ = 1 ] && env --block-signal=TERM true 2>/dev/null; then
        exec env --block-signal=TERM "$@"
    fi
    exec "$@"
}

case ${1:-} in
    consul | pyconsul) shift ;;
    agent | watch | -* | "") ;;
    pyconsul-template | pyconsul-replicate | envconsul) start "$@" ;;
    # Another program, such as sh.
    *) pyconsul "$1" -h >/dev/null 2>&1 || exec "$@" ;;
esac
[ "${1:-}" = agent ] || start pyconsul "$@"
shift

interface_address() { # interface_address VARIABLE NAME
    if ! sed -n 's/^ *\([^:]*\):.*/\1/p' /proc/net/dev | grep -qxF -- "$2"; then
        echo "$1: the container has no network interface \"$2\"" >&2
        exit 1
    fi
    printf '{{ GetAllInterfaces | include "name" "^%s$" | include "type" "IPv4" | limit 1 | attr "address" }}' "$2"
}

# Each setting is prepended, so the command's own flags and files take precedence.
if [ -n "${CONSUL_BIND_INTERFACE:-}" ]; then
    address=$(interface_address CONSUL_BIND_INTERFACE "$CONSUL_BIND_INTERFACE")
    set -- "-bind=$address" "$@"
fi
if [ -n "${CONSUL_CLIENT_INTERFACE:-}" ]; then
    address=$(interface_address CONSUL_CLIENT_INTERFACE "$CONSUL_CLIENT_INTERFACE")
    # The health check and `docker exec` connect to 127.0.0.1.
    [ "$CONSUL_CLIENT_INTERFACE" = lo ] || address="127.0.0.1 $address"
    set -- "-client=$address" "$@"
fi

# These files are not in the configuration directory, which can be read-only.
# With a read-only root file system, only /dev/shm is writable.
generated=$(mktemp -d 2>/dev/null || mktemp -d -p /dev/shm)
if [ -n "${CONSUL_LOCAL_CONFIG:-}" ]; then
    # A file keeps secrets out of the command line and the environment of checks.
    (umask 077 && printf '%s\n' "$CONSUL_LOCAL_CONFIG" >"$generated/CONSUL_LOCAL_CONFIG.json")
    unset CONSUL_LOCAL_CONFIG
    set -- "-config-file=$generated/CONSUL_LOCAL_CONFIG.json" "$@"
fi

config_dir=${CONSUL_CONFIG_DIR:-/consul/config}
has_config_dir=false is_dev=false previous=
for word; do
    case "$previous $word" in
        *-config-dir[=\ ]"$config_dir" | *-config-dir[=\ ]"$config_dir/") has_config_dir=true ;;
        *" -dev" | *" --dev" | *-dev=true) is_dev=true ;;
    esac
    previous=$word
done
# Reading the directory twice would define its services and watches twice.
$has_config_dir || set -- "-config-dir=$config_dir" "$@"
if ! $is_dev; then
    printf 'data_dir = "%s"\n' "${CONSUL_DATA_DIR:-/consul/data}" >"$generated/defaults.hcl"
    set -- "-config-file=$generated/defaults.hcl" "$@"
fi
start pyconsul agent "$@"
