#!/bin/sh
# Earlier releases had the sandbox in the agent's unit. An upgrade keeps it as a drop-in,
# whose name sorts first so that the administrator's drop-ins still override it.
set -eu
umask 022
own=/etc/systemd/system/pyconsul.service
# A unit that the administrator has replaced does not change.
if [ -f $own ] && [ ! -L $own ]; then exit 0; fi
if grep -qsx ProtectSystem=strict /lib/systemd/system/pyconsul.service; then
    mkdir -p $own.d
    cat >$own.d/0-sandbox.conf <<'END'
@@{sandbox}END
fi
