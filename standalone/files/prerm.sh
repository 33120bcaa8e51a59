#!/bin/sh
# Undoes postinst when the package is removed. Users, configuration and data remain.
set -eu
case $1 in remove | 0) ;; *) exit 0 ;; esac
if [ -d /run/systemd/system ]; then
    for name in @@templates; do
        # The administrator's template of the same name can run another program.
        if [ -e "/etc/systemd/system/$name.service" ]; then continue; fi
        systemctl stop "$name*.service" || true
        systemctl disable "$name.service" || true
    done
    systemctl disable --now @@units || true
fi
for name in @@commands; do
    if [ "$(readlink "/usr/bin/$name")" = "@@prefix/bin/$name" ]; then rm "/usr/bin/$name"; fi
done
if [ -d @@prefix/runtimes ]; then
    rm -f @@prefix/runtimes/current
    @@prefix/libexec/prune-runtimes
    rmdir --ignore-fail-on-non-empty @@prefix/runtimes
fi
