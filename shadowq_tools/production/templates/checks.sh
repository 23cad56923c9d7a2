# Part of install.sh: finds mistakes, and changes nothing.

connect() { timeout 5 bash -c ': <"/dev/tcp/$0/$1"' "$1" "$2" 2>&1; }
listens() { connect "$@" >/dev/null; }
has_data() { [ -n "$(find $DATA/{etcd,node}/ -mindepth 1 -print -quit 2>/dev/null)" ]; }
is_member() { has_data && [ ! -e $DATA/creating ]; }

check_names() {
  local host
  for host in $HOSTS; do
    [[ $host =~ ^[0-9.]+$ ]] || getent ahosts "$host" >/dev/null ||
      fail "$host does not resolve here: add it to DNS or /etc/hosts"
  done
}

# check_ports running|stopped: the state of the services. While they are stopped, open ports refuse connections.
check_ports() {
  local host service error status=0
  for host in $HOSTS; do
    for service in manager node etcd etcd-peers; do
      error=$(connect "$host" "${PORT[$service]}") && continue
      [[ $1 == stopped && $error == *refused* ]] && continue
      say "port ${PORT[$service]} ($service) of $host is closed: open it in the firewall, and check that the host runs"
      status=1
    done
  done
  return $status
}

check_host() {
  local error port
  [ -w "${ETC%/*}" ] || fail "run this as root"
  [ -n "$WHEEL" ] || [ -x /opt/shadowq/bin/shadowq ] || fail "ShadowQ is not installed: give shadowq init a --package"
  if command -v openssl >/dev/null && ! error=$(openssl verify -CAfile etc/ca.crt etc/host.crt 2>&1); then
    fail "its certificate is invalid on $(date -u): correct the clock, or run shadowq init --renew. ${error//$'\n'/; }"
  fi
  check_named_files
  if has_data; then
    check_identity
    check_local_edits
  elif [ ! -d $APPLIED ]; then
    for port in "${PORT[@]}"; do
      ! listens "$HOST" "$port" || fail "port $port is in use: stop the program that listens there"
    done
  fi
}

check_identity() {
  local file
  [ -s $ETC/secret ] ||
    fail "$DATA has data of an unknown cluster: move it away or, if it is this host's, copy $PWD/etc to $ETC"
  for file in $SECRETS; do
    [ ! -s "$ETC/$file" ] || check_rotation "$file"
  done
  check_authority ca.crt host.crt
  check_authority etcd-ca.crt etcd.crt
  [ ! -e $ETC/node.toml ] || grep -qxF "$(grep '^region ' $ETC/node.toml)" etc/node.toml ||
    fail "$DATA has data of $(grep '^region ' $ETC/node.toml): give this host that region, or move the data away"
}

# check_authority CA CERTIFICATE: services reload both at once, and would be cut off from the other hosts.
check_authority() {
  [ -s "$ETC/$1" ] && command -v openssl >/dev/null || return 0
  openssl verify -no_check_time -CAfile "$ETC/$1" "etc/$2" &>/dev/null ||
    fail "$ETC/$1 does not trust the new $2: deploy from that cluster's directory." \
      "To change the CA, first add the new one to that file on every host"
}

# keys FILE: one per line, and first the one in use. Only node-key can have comments.
keys() {
  local comments=''
  [[ $1 != */node-key ]] || comments='s/#.*//;'
  sed -E "$comments"' s/^\xef\xbb\xbf//; s/^\s+|\s+$//g; /^$/d' "$1"
}

# includes LINES OTHER_LINES
includes() { ! grep -qvxFf <(echo "$1") <<<"$2"; }

# The host before this one may have got its key file just now. Until its node has reloaded that, the answer is no.
former_keys_can_go() {
  local reload_s=5
  admin encryption &>/dev/null || { sleep $reload_s && admin encryption &>/dev/null; }
}

# check_rotation SECRET: allows one step at a time. The installed file may have the last copy of a key.
check_rotation() {
  local old new
  old=$(keys "$ETC/$1") new=$(keys "etc/$1")
  includes "$new" "${old%%$'\n'*}" ||
    fail "$DATA has data that belongs with another $ETC/$1: deploy from that cluster's directory." \
      "To rotate it, keep the old line until the new one is in use"
  [ "$1" = node-key ] || includes "$old" "${new%%$'\n'*}" ||
    fail "the running hosts do not know the first line of $1: deploy it as the last line first"
  [ "$1" = secret ] || includes "$new" "$old" || former_keys_can_go ||
    fail "data may still need a key that $1 has lost: put it back from $ETC/$1 until shadowq encryption succeeds"
}

check_named_files() {
  local file
  while read -r file; do
    [ -e "etc/$file" ] || [ -e "$ETC/$file" ] || fail "a setting names $ETC/$file: add that file to hosts/$HOST/etc"
  done < <(sed -n "s|.* = \"$ETC/\(.*\)\"$|\1|p" etc/{manager,node}.toml)
}

check_local_edits() {
  local file edits from_guide='auto-compaction-retention: 1h' # of release 0.3
  for file in manager.toml node.toml etcd.yaml; do
    edits=$(grep -Esv "$LISTS|^\s*(#|$)" $ETC/$file |
      grep -vxF -e "$from_guide" -f <(cat etc/$file $APPLIED/$file 2>/dev/null)) || continue
    fail "$ETC/$file was edited, and would lose: $(cut -d' ' -f1 <<<"$edits" | paste -sd' ')." \
      'Move these lines: see "Change settings" in docs/init.md'
  done
}
