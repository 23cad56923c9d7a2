# Part of install.sh: finds mistakes, and changes nothing. It reads no keys or settings: checks.pyz does.

connect() { timeout 5 bash -c ': <"/dev/tcp/$0/$1"' "$1" "$2" 2>&1; }
listens() { connect "$@" >/dev/null; }
has_files() { [ -n "$(find "$@" -mindepth 1 -print -quit 2>/dev/null)" ]; }
has_data() { has_files $DATA/etcd/ $DATA/node/ $DATA/node@*/; }
is_member() { has_data && [ ! -e $DATA/creating ]; }
is_wanted() { [[ " ${UNITS[*]} " == *" $1 "* ]]; }

check_names() {
  local host
  for host in $HOSTS; do
    [[ $host =~ ^[0-9.]+$ ]] || getent ahosts "$host" >/dev/null ||
      fail "$host does not resolve here: add it to DNS or /etc/hosts"
  done
}

# check_ports running|stopped SERVICE...: prints the first that is closed. The open port of a stopped service refuses.
check_ports() {
  local host service error
  for host in $HOSTS; do
    for service in "${@:2}"; do
      error=$(connect "$host" "${PORT[$service]}") && continue
      [[ $1 == stopped && $error == *refused* ]] && continue
      echo "port ${PORT[$service]} ($service) of $host is closed: open it in the firewall, and check that the host runs"
      return 1
    done
  done
}

# A member needs new ports only for further managers and nodes.
check_new_ports() {
  local unit closed services=()
  for unit in "${UNITS[@]}" etcd-peers; do
    if ! is_member || [[ $unit == *@* && ! -e $APPLIED/$unit ]]; then services+=("$unit"); fi
  done
  closed=$(check_ports stopped "${services[@]}") || fail "$closed"
}

check_host() {
  local port folder
  [ -w "${ETC%/*}" ] || fail "run this as root"
  [ -n "$WHEEL" ] || [ -x /opt/shadowq/bin/shadowq ] || fail "ShadowQ is not installed: give shadowq init a --package"
  [ -z "$WHEEL" ] || check_python
  check_release
  if has_data; then
    [ -s $ETC/secret ] ||
      fail "$DATA has data of an unknown cluster: move it away or, if it is this host's, copy $PWD/etc to $ETC"
  elif [ ! -d $APPLIED ]; then
    for port in "${PORT[@]}"; do
      ! listens "$HOST" "$port" || fail "port $port is in use: stop the program that listens there"
    done
  fi
  for folder in $DATA/node@*; do
    is_wanted "${folder##*/}" || ! has_files "$folder/" ||
      fail "$folder has the data of a node that --processes leaves out: raise it again, or" \
        'see "Use more cores" in docs/init.md'
  done
  [ -n "$BACKUPS$BACKUPS_STOPPED" ] || [ ! -L /etc/systemd/system/timers.target.wants/shadowq-autobackup.timer ] ||
    fail "it makes backups, of which this directory knows nothing: deploy from a newer copy. If there is none, copy" \
      "$BACKUP_ETC/backup.key into this one, and give shadowq init --backups $(cat $BACKUP_ETC/place)"
  [[ $BACKUPS != /* ]] || check_backup_directory
}

# Only release 0.6 runs beside a cluster below version 6. A newer one raises such a cluster if no old process runs.
check_release() {
  local unit version running=''
  [[ $WHEEL != shadowq-0.[0-5].* ]] || fail "these scripts cannot install $WHEEL: give shadowq init a --package of 0.6.0 or newer"
  [[ -n $WHEEL && $WHEEL != shadowq-0.6.* && -x /opt/shadowq/bin/python ]] || return 0
  for unit in "${UNITS[@]}"; do [ "$unit" = etcd ] || ! listens "$HOST" "${PORT[$unit]}" || running=yes; done
  [ -n "$running" ] || return 0
  version=$(cluster_version)
  [ -n "$version" ] || version=$(newest_version /opt/shadowq)
  ((version >= 6)) ||
    fail "the cluster runs at version $version, and $WHEEL cannot run beside it. Either deploy a --package of 0.6.0 first," \
      "and run shadowq upgrade --finish. Or stop all managers and nodes, and deploy again:" \
      "for host in $HOSTS; do ./on.sh \$host \"systemctl stop 'shadowq-manager*' 'shadowq-node*'\"; done"
}

# Prints nothing if this host's manager does not answer.
cluster_version() { admin upgrade --json 2>/dev/null | grep -oP '"version": ?\K\d+' || true; }
newest_version() { "$1/bin/python" -c 'from shadowq.protocol.versions import NEWEST; print(NEWEST)'; }

check_python() {
  local python remedy='see "Machines and logins" in docs/init.md'
  python=$(command -v python3.14 || command -v python3.15 || command -v python3) &&
    "$python" -c 'import sys; sys.exit(sys.version_info < (3, 14))' || fail "it has no Python 3.14 or newer: $remedy"
  python=$(realpath "$python")
  [[ $python != /root/* && $python != /home/* ]] || fail "services cannot read $python in a home directory: $remedy"
}

check_backup_directory() {
  local folder=$BACKUPS mount
  until [ -e "$folder" ]; do folder=$(dirname "$folder"); done
  mount=$(findmnt --noheadings --output TARGET --target "$folder" | tail -n 1)
  [[ $mount != / && $BACKUPS/ != "$DATA"/* ]] ||
    fail "$BACKUPS is on this host's own disk: mount the same network file system there on all hosts, or use a bucket"
}

# The host before this one may have got its key file just now. Until its node has reloaded that, the answer is no.
former_keys_can_go() {
  local reload_s=5
  admin encryption &>/dev/null || { sleep $reload_s && admin encryption &>/dev/null; }
}

# check_files RELEASE [needed]: with that release's Python. Until the step apply has installed the release, a host may
# have none, or one that is too old.
check_files() {
  local problem status=0 ask_the_cluster=3
  step "the check" "correct the error above"
  [ -n "${2:-}" ] || "$1/bin/python" -c 'import cryptography, msgspec, sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null ||
    return 0
  problem=$("$1/bin/python" checks.pyz $ETC "$(has_data && echo data)") || status=$?
  [ $status = 0 ] || { [ $status = $ask_the_cluster ] && former_keys_can_go; } ||
    fail "${problem:-see the error above, and give shadowq init a --package if ShadowQ does not run here}"
}
