#!/bin/sh
# Deletes the runtimes of other builds, except those that a process still uses.
set -eu
cd "$(dirname "$(readlink -f "$0")")/../runtimes"

# If /proc is missing or hides processes, any runtime might be in use.
[ -r /proc/1/cmdline ] || exit 0
# A process can exit while the command lines are read.
commands=$(cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\0' '\n')
[ -n "$commands" ] || exit 0

for runtime in [0-9]*; do
    if [ ! -d "$runtime" ] || [ "$runtime" = "$(readlink current)" ]; then continue; fi
    case $commands in
        *"/runtimes/$runtime/bin/python3"*) echo "Keeping $PWD/$runtime, which is in use." ;;
        *) rm -rf "$runtime" ;;
    esac
done
