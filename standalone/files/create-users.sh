#!/bin/sh
# Creates the system users that the systemd units run as.
set -eu
PATH=$PATH:/usr/sbin
for name in pyconsul pyconsul-replicate pyconsul-snapshot; do
    getent group "$name" >/dev/null || groupadd --system "$name"
    getent passwd "$name" >/dev/null ||
        useradd --system --gid "$name" --home-dir "/var/lib/$name" --shell /usr/sbin/nologin "$name"
done
