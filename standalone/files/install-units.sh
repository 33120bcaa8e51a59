#!/bin/sh
# Usage: install-units [DIRECTORY]
# Installs or upgrades the systemd units on a host without the .deb or the .rpm.
set -eu
umask 022
cd "${1:-$(dirname "$0")/../share/units}"
target=/etc/systemd/system

# A unit with the built-in sandbox keeps it, as in a package upgrade.
if grep -qsx ProtectSystem=strict $target/pyconsul.service; then
    install -D -m 644 sandbox.conf $target/pyconsul.service.d/0-sandbox.conf
fi
for unit in *.service; do
    if [ -e "$target/$unit" ] && ! grep -q ^Documentation=file:/opt/pyconsul/ "$target/$unit"; then
        echo "Keeping $target/$unit, which pyconsul did not supply."
    else
        cp "$unit" $target/
    fi
done
if [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
