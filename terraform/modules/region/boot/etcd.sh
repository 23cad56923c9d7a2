data_volume
install_etcd

# Only members of etcd see the authority's key. They make one certificate for all managers, which no server can use.
new_certificate() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 7300 -keyout - -out - "$@"; }
signed() {
  new_certificate -CA /run/authority -CAkey /run/authority -addext basicConstraints=critical,CA:FALSE "$@" &&
    openssl x509 -in /run/authority
}
secret authority new_certificate -subj "/CN=$CLUSTER etcd" >/run/authority
secret etcd-client signed -subj "/CN=$CLUSTER managers" -addext extendedKeyUsage=clientAuth >/dev/null
keep_certificate "$(signed -subj "/CN=$NAME" -addext "subjectAltName=DNS:$NAME,DNS:localhost")"
rm /run/authority

# An empty disk joins the cluster that is there: also that of a member that was lost, which leaves first. If no cluster
# answers, this is its first start.
member() {
  etcdctl --endpoints "https://${ETCD//,/:2379,https://}:2379" --cacert /etc/shadowq/ca.crt \
    --cert /etc/shadowq/etcd.crt --key /etc/shadowq/etcd.key member "$@"
}
state=new
if [ ! -d /var/lib/shadowq/etcd/member ] && known=$(member list); then
  state=existing
  # only a member that ran has a client URL
  lost=$(grep --fixed-strings "https://$NAME:2379" <<<"$known" || true)
  [ -z "$lost" ] || member remove "${lost%%,*}"
  # refused until the others have been connected for a while
  until member list | grep --fixed-strings "https://$NAME:2380"; do
    member add "$NAME" --peer-urls "https://$NAME:2380" || sleep 2
  done
fi

members=
for member in ${ETCD//,/ }; do members+="$member=https://$member:2380,"; done

# The timers suit round trips of up to 100 ms between regions.
cat >/etc/shadowq/etcd.yaml <<EOF
name: $NAME
data-dir: /var/lib/shadowq/etcd
listen-client-urls: https://0.0.0.0:2379
advertise-client-urls: https://$NAME:2379
listen-peer-urls: https://0.0.0.0:2380
initial-advertise-peer-urls: https://$NAME:2380
listen-metrics-urls: http://127.0.0.1:2381
initial-cluster: ${members%,}
initial-cluster-token: $CLUSTER
initial-cluster-state: $state
heartbeat-interval: 200
election-timeout: 2000
pre-vote: true
auto-compaction-mode: periodic
auto-compaction-retention: 1h
client-transport-security: &tls
  trusted-ca-file: /etc/shadowq/ca.crt
  cert-file: /etc/shadowq/etcd.crt
  key-file: /etc/shadowq/etcd.key
  client-cert-auth: true
peer-transport-security: *tls
EOF
serve etcd http://127.0.0.1:2381/health
