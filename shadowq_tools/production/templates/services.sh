# Part of install.sh: starts etcd, managers and nodes, and restarts them when the cluster can spare them.

READ_THE_LOG="read journalctl -u 'shadowq-*' on that host, correct the cause"

ask() { curl -fsS --noproxy '*' --max-time 5 --cacert etc/ca.crt --cert etc/host.crt --key etc/host.key "https://$1"; }

# is_ready UNIT HOST...
is_ready() {
  local host
  for host in "${@:2}"; do
    case $1 in
      etcd) etcd_at "$host" endpoint health ;;
      manager*) ask "$host:${PORT[$1]}/readyz" ;;
      node*) [[ $(ask "$host:${PORT[$1]}/healthz") =~ \"joined\":\ ?true ]] ;;
    esac || { printf '\n%s\n' "the $1 on $host is not ready (port ${PORT[$1]})"; return 1; }
  done
}

admin() {
  /opt/shadowq/bin/shadowq "$@" --manager "$HOST:${PORT[manager]}" \
    --secret-file etc/secret --tls-ca etc/ca.crt --tls-cert etc/host.crt --tls-key etc/host.key
}

# can_spare UNIT. Other hosts may not have their further managers and nodes yet. status covers every node that exists.
can_spare() {
  is_ready etcd $HOSTS && is_ready "${1%@*}" $HOSTS && is_ready "$1" "$HOST" || return
  [[ $1 != node* ]] || admin status --wait-s 20 # it takes 9 s to see that a busy replica keeps up
}

# What only a restart applies. Certificates and the cluster secret are reloaded, and lists of hosts matter only at first.
startup_inputs() {
  cat "shadowq-${1/@*/@}.service"
  case $1 in
    etcd) sha256sum </usr/local/bin/etcd && grep -hv '^initial-cluster' etc/etcd.yaml etc/etcd-ca.crt ;;
    manager*) realpath "$RELEASE" && cat "$RELEASE/bin/python" "etc/$1.toml" etc/encryption ;;
    node*) realpath "$RELEASE" && cat "$RELEASE/bin/python" && grep -v '^join ' "etc/$1.toml" ;;
  esac
}

runs_as_wanted() { grep -qsxF "$(startup_inputs "$1" | sha256sum)" "$APPLIED/$1"; }

# Before any file changes: a release or setting that has stopped another host would stop this one at its next reboot.
wait_for_others() {
  local unit host
  step "preparing a restart" "$READ_THE_LOG"
  for unit in etcd manager node; do
    listens "$HOST" "${PORT[$unit]}" && ! runs_as_wanted $unit || continue
    for host in $HOSTS; do
      [ "$host" = "$HOST" ] || wait_for "the other hosts, to restart the $unit" is_ready $unit "$host"
    done
  done
}

# start UNIT STEP. One that is down restarts without waiting: that is how a bad release or setting is undone.
start() {
  step "starting the $1" "$READ_THE_LOG"
  if ! runs_as_wanted "$1"; then
    rm -f "$APPLIED/$1"
    if [ "$2" = apply ] && listens "$HOST" "${PORT[$1]}"; then
      wait_for "a healthy cluster, to restart the $1 (if it is the broken one, stop it and deploy again)" can_spare "$1"
      say "restarting the $1"
      systemctl restart "shadowq-$1"
      wait_for "the restarted $1" can_spare "$1"
    else
      systemctl restart "shadowq-$1"
    fi
    startup_inputs "$1" | sha256sum >"$APPLIED/$1"
  fi
  systemctl enable --now "shadowq-$1" --quiet
}

# Stops what a lower --processes leaves out. check_host has made sure that no such node has data.
stop_surplus() {
  local file unit
  step "stopping surplus processes" "$READ_THE_LOG"
  for file in $APPLIED/{manager,node}@*.toml; do
    unit=$(basename "$file" .toml)
    if [ -e "$file" ] && ! is_wanted "$unit"; then
      systemctl disable --now "shadowq-$unit" --quiet
      rm -f "$ETC/$unit.toml" "$APPLIED/$unit" "$file"
    fi
  done
}
