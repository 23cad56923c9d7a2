#!/bin/bash
# Becomes a container: container.sh ROOT USER:GROUP ro|rw [SOURCE:TARGET:ro|rw ...] -- COMMAND...
# `unshare` has given it its own processes and mounts. It sees this machine's /usr, the given folders, and nothing else.
set -euo pipefail
root=$1 user=$2 mode=$3
shift 3
mount -t tmpfs -o mode=755 tmpfs "$root"
mkdir "$root"/{etc,proc}
mount -t proc proc "$root/proc"
cp /etc/resolv.conf "$root/etc/"
ln -s usr/{bin,lib,lib64} "$root/"
set -- /usr:/usr:ro /dev:/dev:ro "$@"
while [ "$1" != -- ]; do
  IFS=: read -r source target access <<<"$1"
  mkdir -p "$root$target"
  mount --bind -o "$access" "$source" "$root$target"
  shift
done
shift
mount -o "remount,bind,$mode" "$root"
exec chroot --userspec="$user" "$root" "$@"
