#!/bin/bash
# Installs this directory on its host. Run it as root, on one host at a time. Every step is safe to repeat.
#
#   check    names mistakes, changes nothing, and prints "new" or "member"
#   revive   replaces certificates that have expired: until all hosts have valid ones, apply can restart nothing
#   apply    installs, joins the cluster, and restarts what has changed, once the cluster can spare it
#   create   like apply, but starts a new etcd if none answers. Only if every host is "new"
#   wait     waits until the services of all hosts are ready
#   back-up  makes a backup, to show that this host can
set -euo pipefail
cd "$(dirname "$0")"
export LC_ALL=C PATH=$PATH:/usr/local/bin:/usr/sbin
umask 022
ETC=/etc/shadowq DATA=/var/lib/shadowq
# Has the settings as they were installed, and a digest of what each service was started with.
APPLIED=$ETC/applied
WAIT_S=${WAIT_S:-600}
declare -A PORT=([sqs]=9324 [etcd-peers]=2380)
source ./host.env
UNITS=()
for service in $SERVICES; do
  UNITS+=("${service%=*}")
  PORT[${service%=*}]=${service#*=}
done
source ./checks.sh
source ./programs.sh
source ./services.sh
source ./etcd-member.sh
source ./upkeep.sh

say() { echo "$HOST: $*" >&2; }
fail() { say "$STEP failed: $*"; trap - EXIT; exit 1; }

# step WHAT REMEDY: for the message, if a command fails from now on. That command has printed its own error before.
step() { STEP=$1 REMEDY=$2; }
step "the check" "correct the error above"
trap '[ $? = 0 ] || fail "$REMEDY, and deploy again"' EXIT

# wait_for WHAT COMMAND...
wait_for() {
  local start=$SECONDS output told=''
  until output=$("${@:2}" 2>&1); do
    if [ -z "$told" ] && ((SECONDS - start > 20)); then
      told=yes
      say "waiting for $1: ${output##*$'\n'}"
      check_ports running manager node etcd etcd-peers >&2 || true
    fi
    ((SECONDS - start < WAIT_S)) || fail "gave up waiting for $1: ${output##*$'\n'}: $REMEDY, and deploy again"
    [ -e install.sh ] || exit 1 # Ctrl-C does not reach this host, but the next deployment has replaced these files
    sleep 1
  done
}

# put OWNER MODE DIRECTORY FILE...: atomically, because services reload their files at any time
put() {
  local file
  for file in "${@:4}"; do
    cmp -s "$file" "$3/${file##*/}" && chown -h "$1" "$3/${file##*/}" && continue
    install -m "$2" "$file" "$3/.new"
    chown "$1" "$3/.new"
    sync "$3/.new"
    mv "$3/.new" "$3/${file##*/}"
  done
}

install_files() {
  step "installing the files" "check the free space in /etc and $DATA"
  install -d -m 700 $ETC $DATA $APPLIED
  chown shadowq $ETC $DATA
  put shadowq 600 $ETC etc/*
  put root 600 $APPLIED etc/*.{toml,yaml}
  put root 644 /etc/systemd/system shadowq-{etcd,manager,node}*.service
  systemctl daemon-reload
}

case ${1:-} in
  check)
    check_host
    check_files /opt/shadowq
    check_names
    check_new_ports
    if is_member; then echo member; else echo new; fi
    ;;
  revive)
    step "replacing expired certificates" "check the free space in /etc"
    for name in host.crt etcd.crt; do
      [[ $(openssl x509 -checkend 0 -in $ETC/$name 2>&1) != *"will expire"* ]] || put shadowq 600 $ETC etc/$name
    done
    ;;
  create | apply)
    check_host
    install_programs
    check_files "$RELEASE" needed
    check_rollback
    [ "$1" = create ] || wait_for_others
    use_release
    install_files
    install_backups
    [ -d $DATA/etcd/member/wal ] || join_etcd "$1"
    stop_surplus
    for unit in "${UNITS[@]}"; do start "$unit" "$1"; done
    [ "$1" = create ] || start_upkeep # or it would alert on the hosts that are still to be installed
    ;;
  wait)
    step "waiting for the cluster" "$READ_THE_LOG"
    for unit in etcd manager node; do wait_for "every $unit" is_ready $unit $HOSTS; done
    rm -f $DATA/creating
    closed=$(check_ports running manager node etcd etcd-peers) || fail "$closed"
    for unit in "${UNITS[@]}"; do wait_for "every $unit" is_ready "$unit" $HOSTS; done
    start_upkeep
    ;;
  back-up) back_up ;;
  *) step "starting" ""; fail "usage: install.sh check|revive|apply|create|wait|back-up" ;;
esac
