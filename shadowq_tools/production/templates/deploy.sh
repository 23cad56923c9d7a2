#!/bin/bash
# Copies each host's directory there by ssh, checks all hosts, and installs on one at a time. Safe to repeat.
set -euo pipefail
cd "$(dirname "$0")"
[ $# = 0 ] || { echo "deploy.sh takes no arguments: make changes with shadowq init" >&2; exit 2; }
source ./ssh.sh
CLOCK_OFF_S_MAX=2 CONNECT_S_MAX=5

fail() { report "$@"; exit 1; }

# run STEP HOST... With status 1, install.sh has said what is wrong.
run() {
  local host
  for host in "${@:2}"; do
    as_root "$host" "bash shadowq-install/install.sh $1" </dev/null || case $? in
      1) exit 1 ;;
      *) fail "$host" "the step $1" "the connection or the script broke off with status $?: run deploy.sh again" ;;
    esac
  done
}

check_clock() {
  local before there
  before=$(date +%s)
  there=$(remote "$1" 'date +%s' </dev/null) || true
  [[ $there =~ ^[0-9]+$ ]] || fail "$1" "reading the clock" "date +%s gave \"$there\": run deploy.sh again"
  if ((there < before - CLOCK_OFF_S_MAX || there > $(date +%s) + CLOCK_OFF_S_MAX)); then
    fail "$1" "the check" "its clock differs from this machine's by $((there - before)) s: turn on NTP on both"
  fi
}

copy_files() {
  COPYFILE_DISABLE=1 tar -C "hosts/${HOSTS[$1]}" -cf - . |
    as_root "$1" 'rm -rf shadowq-install && mkdir -m 700 shadowq-install && tar -C shadowq-install -xmof -' ||
    fail "$1" "copying the files" "run shadowq init again, and check the free space in root's home directory there"
}

# Only a warning, because ssh may go through a jump host. curl's statuses: no such name, no connection, timeout.
warn_if_closed() {
  curl --silent --noproxy '*' --max-time $CONNECT_S_MAX --output /dev/null "https://$1" || case $? in
    6 | 7 | 28) echo "warning: $1 is closed to this machine: open it in the firewall" >&2 ;;
  esac
}

new='' members=''
for host in "${!HOSTS[@]}"; do
  log_in "$host" || exit 1
  check_clock "$host"
  copy_files "$host"
  state=$(run check "$host")
  if [ "$state" = new ]; then new+=" $host"; else members+=" $host"; fi
done

run revive $members
if [ -z "$members" ]; then run create $new; else run apply $new $members; fi
run wait "${!HOSTS[@]}"
run back-up "${!HOSTS[@]}"
for address in $OPERATOR_PORTS; do warn_if_closed "$address"; done
echo "deployed: ${HOSTS[*]}"
echo "$PLACES"
echo "Clients and browsers must trust $PWD/ca.crt. Applications need an access key, and the console an operator token."
