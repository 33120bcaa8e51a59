#!/bin/bash
# Usage: init.sh NAME DEBIAN_ROOT CGROUP CAPABILITIES [ADDRESS]
# Runs as PID 1 of a host's new namespaces, in the host's directory, and starts systemd.
set -eu
[ $$ = 1 ]
mount -t overlay overlay -o "lowerdir=$2,upperdir=disk,workdir=work" root
cd root
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount --bind "$3" sys/fs/cgroup
mount -t tmpfs -o mode=755 dev dev
cp -a /dev/{null,zero,full,random,urandom,tty} dev
mkdir dev/pts
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
echo "$1" >etc/hostname
echo "127.0.0.1 localhost $1" >etc/hosts
until ip link set eth0 up 2>/dev/null; do sleep 0.1; done
[ -z "${5:-}" ] || ip address add "$5/24" dev eth0
pivot_root . mnt
hash -r
umount -l /mnt
mount --make-rshared /
exec env -i container=pyconsul-test setpriv --bounding-set="$4" /lib/systemd/systemd
