# Part of install.sh: makes a host without etcd data a member of etcd.
#
# Invariants: a member that has lost its data never votes under its old id. No member that answers is removed.

etcd_at() {
  etcdctl --endpoints "https://$1:${PORT[etcd]}" --cacert etc/etcd-ca.crt --cert etc/etcd.crt --key etc/etcd.key "${@:2}"
}

# Prints a host whose member has a quorum.
find_quorum() {
  local host
  for host in $HOSTS; do
    listens "$host" "${PORT[etcd]}" && etcd_at "$host" endpoint health &>/dev/null && echo "$host" && return
  done
  echo 'if most members are lost, see "Two regions are lost" in docs/disasters.md' >&2
  return 1
}

# members VIA: prints "ID HOST CLIENT_URL" for each. Only a member that has run has the URL.
members() { etcd_at "$1" member list | awk -F ', ' '{ split($4, url, "[/:]+"); print $1, url[2], $5 }'; }

# replace_lost_members VIA. etcd refuses changes until its members have been connected for some seconds.
replace_lost_members() {
  local list id host has_run is_added=''
  list=$(members "$1") || return
  while read -r id host has_run; do
    if [[ $host == "$HOST" && -z $has_run ]]; then
      is_added=yes
    elif [[ $host == "$HOST" || " $HOSTS " != *" $host "* ]]; then
      ! listens "$host" "${PORT[etcd-peers]}" || { echo "$host is being replaced, but runs: shut it down"; return 1; }
      etcd_at "$1" member remove "$id" || return
    fi
  done <<<"$list"
  [ -n "$is_added" ] || etcd_at "$1" member add "$HOST" --peer-urls "https://$HOST:${PORT[etcd-peers]}"
}

# check_etcd_version VIA: a member must be of the cluster's minor version, or of the next. A new cluster says 3.0.
check_etcd_version() {
  local ours theirs
  ours=$(/usr/local/bin/etcd --version | sed -n 's/^etcd Version: 3\.\([0-9]*\).*/\1/p')
  theirs=$(curl -fsS --noproxy '*' --max-time 5 --cacert etc/etcd-ca.crt --cert etc/etcd.crt --key etc/etcd.key \
    "https://$1:${PORT[etcd]}/version" | sed -n 's/.*"etcdcluster":"3\.\([0-9]*\).*/\1/p')
  ((${theirs:-0} == 0 || ours == theirs || ours == theirs + 1)) ||
    fail "its etcd 3.$ours cannot join a cluster of 3.$theirs: use a machine with the distribution of the other hosts," \
      "and erase this one, which has the cluster's keys by now"
}

# join_etcd STEP
join_etcd() {
  local via host hosts peers=''
  step "joining etcd" "$READ_THE_LOG"
  systemctl stop shadowq-etcd
  [ "$1" != create ] || touch $DATA/creating
  if [ "$1" = create ] && ! find_quorum &>/dev/null; then
    say "starting a new, empty cluster"
    sed -i 's/^initial-cluster-state: .*/initial-cluster-state: new/' $ETC/etcd.yaml
    return
  fi
  wait_for "a quorum of etcd" find_quorum
  via=$(find_quorum)
  check_etcd_version "$via"
  hosts=$(members "$via" | cut -d' ' -f2) # now, because a lone member loses its quorum when a second is added
  for host in $HOSTS; do
    if [ "$host" = "$HOST" ] || grep -qxF "$host" <<<"$hosts"; then peers+=,$host=https://$host:${PORT[etcd-peers]}; fi
  done
  sed -i "s|^initial-cluster: .*|initial-cluster: ${peers#,}|" $ETC/etcd.yaml
  say "joining etcd"
  [ "$1" = create ] ||
    say 'a machine that this one replaces keeps valid keys: erase its disks, or follow "Cut off an old host" in docs/init.md'
  wait_for "etcd to accept this host" replace_lost_members "$via"
  systemctl start shadowq-etcd
  startup_inputs etcd | sha256sum >$APPLIED/etcd
}
