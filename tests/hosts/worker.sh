#!/bin/sh
# Usage: unshare --net sh worker.sh PYTHON...
# Gives a pytest-xdist worker its own network and directories, because all workers use
# the same host names and addresses.
set -eu
PYCONSUL_HOSTS_SCRATCH=$PYCONSUL_HOSTS_SCRATCH/$$
PYCONSUL_HOSTS_CGROUP=$PYCONSUL_HOSTS_CGROUP/$$
mkdir "$PYCONSUL_HOSTS_SCRATCH" "$PYCONSUL_HOSTS_CGROUP"
ip link add name lan up type bridge
exec "$@"
