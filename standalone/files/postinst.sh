#!/bin/sh
# Selects the new runtime. It restarts nothing, because servers must restart one at a time.
set -eu
umask 022
cd @@prefix
libexec/create-users
mkdir -p runtimes
# Pruning first keeps the previous runtime for a command that is just starting.
libexec/prune-runtimes
# The next upgrade deletes the packaged files, but not these hard links.
cp -alfT packaged/@@runtime runtimes/@@runtime
ln -sfn @@runtime runtimes/next
mv -T runtimes/next runtimes/current

# HashiCorp's package also has /usr/bin/envconsul, and can stay installed.
for name in @@commands; do
    if [ ! -e "/usr/bin/$name" ]; then
        ln -sf "@@prefix/bin/$name" "/usr/bin/$name"
    elif [ "$(readlink "/usr/bin/$name")" != "@@prefix/bin/$name" ]; then
        echo "/usr/bin/$name is another program. Use @@prefix/bin/$name."
    fi
done
if [ -d /run/systemd/system ]; then systemctl daemon-reload || true; fi
