#!/bin/bash
# Copies each host's directory there by ssh, checks all hosts, and installs on one at a time. Safe to repeat.
set -euo pipefail
cd "$(dirname "$0")"
[ $# = 0 ] || { echo "deploy.sh takes no arguments: make changes with shadowq init" >&2; exit 2; }
source ./cluster.env
CLOCK_OFF_S_MAX=2 CONNECT_S_MAX=5

# run STEP HOST...
run() { for host in "${@:2}"; do ssh "root@$host" bash shadowq-install/install.sh "$1" </dev/null; done; }

check_clock() {
  local before there
  before=$(date +%s)
  there=$(ssh "root@$1" date +%s </dev/null)
  [[ $there =~ ^[0-9]+$ ]] || { echo "$1: root's login scripts print text: silence them" >&2; exit 1; }
  if ((there < before - CLOCK_OFF_S_MAX || there > $(date +%s) + CLOCK_OFF_S_MAX)); then
    echo "$1: its clock differs from this machine's by $((there - before)) s: turn on NTP on both" >&2
    exit 1
  fi
}

# Only a warning, because ssh may go through a jump host. curl's statuses: no such name, no connection, timeout.
warn_if_closed() {
  curl --silent --noproxy '*' --max-time $CONNECT_S_MAX --output /dev/null "https://$1" || case $? in
    6 | 7 | 28) echo "warning: $1 is closed to this machine: open it in the firewall" >&2 ;;
  esac
}

new='' members=''
for host in $HOSTS; do
  check_clock "$host"
  tar -C "hosts/$host" -cf - . |
    ssh "root@$host" 'rm -rf shadowq-install && mkdir -m 700 shadowq-install && tar -C shadowq-install -xmof -'
  state=$(run check "$host")
  if [ "$state" = new ]; then new+=" $host"; else members+=" $host"; fi
done

if [ -z "$members" ]; then run create $new; else run apply $new $members; fi
run wait $HOSTS
for host in $HOSTS; do
  warn_if_closed "$host:9324"
  warn_if_closed "$host:9424"
done
echo "deployed: $HOSTS"
