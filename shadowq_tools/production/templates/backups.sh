#!/bin/bash
# Works on the scheduled backups, on the first host that is reachable. The hosts have their key and credentials.
set -euo pipefail
cd "$(dirname "$0")"
source ./ssh.sh
case ${1:-} in
  list | create | check | prune | restore | etcd-snapshot) ;;
  *) echo "usage: backups.sh list|create|check|prune|restore|etcd-snapshot [OPTION...]: see docs/backup.md" >&2; exit 2 ;;
esac
[ -n "$BACKUPS" ] || { echo "this cluster has no scheduled backups: give shadowq init --backups PLACE" >&2; exit 1; }
[ "$1" != etcd-snapshot ] || [ ! -t 1 ] || { echo "a snapshot is binary: redirect it into a file" >&2; exit 2; }

PROGRAM=/usr/local/sbin/shadowq-backups
command=$PROGRAM
for word; do command+=" $(quote "$word")"; done
for host in "${!HOSTS[@]}"; do
  log_in "$host" || continue
  if ! as_root "$host" "test -x $PROGRAM" </dev/null; then
    report "$host" "$1" "backups are not set up there: run deploy.sh first"
    continue
  fi
  if [[ $BACKUPS == /* ]] && ! as_root "$host" "test -d $BACKUPS" </dev/null; then
    report "$host" "$1" "$BACKUPS is missing there: mount it"
    continue
  fi
  [ "$host" = 0 ] || echo "using ${HOSTS[host]} instead" >&2
  as_root "$host" "$command" </dev/null && exit || status=$?
  [ $status != $SSH_FAILED ] || report "$host" "$1" "the connection broke off: run the command again"
  exit $status
done
exit 1
