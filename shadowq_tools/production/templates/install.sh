#!/bin/bash
# Installs this directory on its host. Run it as root, on one host at a time. Every step is safe to repeat.
#
#   check    names mistakes, changes nothing, and prints "new" or "member"
#   apply    installs, joins the cluster, and restarts what has changed, once the cluster can spare it
#   create   like apply, but starts a new etcd if none answers. Only if every host is "new"
#   wait     waits until the services of all hosts are ready
set -euo pipefail
cd "$(dirname "$0")"
export LC_ALL=C PATH=$PATH:/usr/local/bin:/usr/sbin
umask 022
ETC=/etc/shadowq DATA=/var/lib/shadowq
# Has the settings as they were installed, and a digest of what each service was started with.
APPLIED=$ETC/applied
# Settings that list all hosts.
LISTS='^(initial-cluster|join |etcd )'
WAIT_S=${WAIT_S:-600}
declare -A PORT=([sqs]=9324 [manager]=9424 [node]=9524 [etcd]=2379 [etcd-peers]=2380)
source ./host.env
source ./checks.sh
source ./etcd-member.sh

say() { echo "$HOST: $*" >&2; }
fail() { say "$@"; exit 1; }

# wait_for WHAT COMMAND...
wait_for() {
  local start=$SECONDS output told=''
  until output=$("${@:2}" 2>&1); do
    if [ -z "$told" ] && ((SECONDS - start > 20)); then
      told=yes
      say "waiting for $1: ${output##*$'\n'}"
      check_ports running || true
    fi
    ((SECONDS - start < WAIT_S)) || fail "gave up waiting for $1: ${output##*$'\n'} (see journalctl -u 'shadowq-*')"
    sleep 1
  done
}

packages() {
  apt-get -qq update
  DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=300 install --no-install-recommends "$@" >/dev/null
}

install_programs() {
  if [ ! -x /usr/local/bin/etcd ]; then
    systemctl --quiet mask etcd # the package would start an etcd without TLS
    packages etcd-server etcd-client python3-venv curl
    ln -sf /usr/bin/etcd /usr/local/bin/etcd
  fi
  command -v curl >/dev/null || packages curl
  getent passwd shadowq >/dev/null || useradd --system --home-dir $DATA --shell /usr/sbin/nologin shadowq
  [ -z "$WHEEL" ] || install_release
}

# Each release has its own environment, so running processes keep their files, and a failed download changes nothing.
install_release() {
  local release
  release=/opt/shadowq-releases/$(cat "$WHEEL" - <<<"$EXTRAS" | sha256sum | cut -c-16)
  if [ ! -e "$release/complete" ]; then
    say "installing $WHEEL"
    python3 -m venv --clear "$release"
    "$release/bin/pip" install --quiet --constraint constraints.txt "./$WHEEL${EXTRAS:+[$EXTRAS]}"
    sync --file-system "$release"
    touch "$release/complete"
  fi
  if [ -d /opt/shadowq ] && [ ! -L /opt/shadowq ]; then mv -T /opt/shadowq /opt/shadowq-releases/manual; fi
  ln -sfn "$release" /opt/shadowq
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
  install -d -m 700 $ETC $DATA $APPLIED
  chown shadowq $ETC $DATA
  put shadowq 600 $ETC etc/*
  put root 600 $APPLIED etc/*.{toml,yaml}
  put root 644 /etc/systemd/system shadowq-*.service
  systemctl daemon-reload
}

install_monitoring() {
  local digest
  [ -d monitoring ] || return 0
  digest=$(cat monitoring/* | sha256sum)
  grep -qsxF "$digest" $APPLIED/monitoring && return
  hash prometheus prometheus-alertmanager 2>/dev/null || packages prometheus prometheus-alertmanager
  install --compare --backup=numbered -o prometheus -m 600 monitoring/* /etc/prometheus
  echo 'ARGS=--web.listen-address=127.0.0.1:9090' >/etc/default/prometheus
  echo 'ARGS="--web.listen-address=127.0.0.1:9093 --cluster.listen-address="' >/etc/default/prometheus-alertmanager
  systemctl --quiet enable prometheus prometheus-alertmanager
  systemctl restart prometheus prometheus-alertmanager
  echo "$digest" >$APPLIED/monitoring
}

ask() { curl -fsS --noproxy '*' --max-time 5 --cacert etc/ca.crt --cert etc/host.crt --key etc/host.key "https://$1"; }

# is_ready SERVICE HOST...
is_ready() {
  local host
  for host in "${@:2}"; do
    case $1 in
      etcd) etcd_at "$host" endpoint health ;;
      manager) ask "$host:${PORT[manager]}/readyz" ;;
      node) [[ $(ask "$host:${PORT[node]}/healthz") =~ \"joined\":\ ?true ]] ;;
    esac || { printf '\n%s\n' "the $1 on $host is not ready"; return 1; }
  done
}

admin() {
  /opt/shadowq/bin/shadowq "$@" --manager "$HOST:${PORT[manager]}" \
    --secret-file etc/secret --tls-ca etc/ca.crt --tls-cert etc/host.crt --tls-key etc/host.key
}

can_spare() {
  is_ready etcd $HOSTS && is_ready "$1" $HOSTS || return
  [ "$1" != node ] || admin status --wait-s 20 # it takes 9 s to see that a busy replica keeps up
}

# What only a restart applies. Certificates and the cluster secret are reloaded.
startup_inputs() {
  cat "shadowq-$1.service"
  case $1 in
    etcd) grep -Ehv "$LISTS" etc/etcd.yaml etc/etcd-ca.crt ;;
    manager) realpath /opt/shadowq && cat etc/manager.toml etc/encryption ;;
    node) realpath /opt/shadowq && grep -Ev "$LISTS" etc/node.toml ;;
  esac
}

# start SERVICE STEP. One that is down restarts without waiting: that is how a bad release or setting is undone.
start() {
  local digest
  digest=$(startup_inputs "$1" | sha256sum)
  if ! grep -qsxF "$digest" "$APPLIED/$1"; then
    rm -f "$APPLIED/$1"
    if [ "$2" = apply ] && listens "$HOST" "${PORT[$1]}"; then
      wait_for "a healthy cluster, to restart the $1 (if it is the broken one, stop it and deploy again)" can_spare "$1"
      say "restarting the $1"
      systemctl restart "shadowq-$1"
      wait_for "the restarted $1" can_spare "$1"
    else
      systemctl restart "shadowq-$1"
    fi
    echo "$digest" >"$APPLIED/$1"
  fi
  systemctl enable --now "shadowq-$1" --quiet
}

case ${1:-} in
  check)
    check_host
    check_names
    if is_member; then echo member; else check_ports stopped && echo new; fi
    ;;
  create | apply)
    check_host
    install_programs
    install_files
    [ -d $DATA/etcd/member/wal ] || join_etcd "$1"
    for service in etcd manager node; do start $service "$1"; done
    [ "$1" = create ] || install_monitoring # or it would alert on the hosts that are still to be installed
    ;;
  wait)
    for service in etcd manager node; do wait_for "every $service" is_ready $service $HOSTS; done
    rm -f $DATA/creating
    check_ports running
    install_monitoring
    ;;
  *) fail "usage: install.sh check|apply|create|wait" ;;
esac
