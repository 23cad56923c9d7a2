name: $host
data-dir: /var/lib/shadowq/etcd
listen-client-urls: https://0.0.0.0:2379
advertise-client-urls: https://$host:2379
listen-peer-urls: https://0.0.0.0:2380
initial-advertise-peer-urls: https://$host:2380
initial-cluster: $members
initial-cluster-state: existing
heartbeat-interval: 200
election-timeout: 2000
# Without it, a member that returns from an outage deposes the leader. It is off by default in etcd 3.4.
pre-vote: true
auto-compaction-mode: periodic
auto-compaction-retention: 10m
snapshot-count: 10000
client-transport-security: &tls
  trusted-ca-file: /etc/shadowq/etcd-ca.crt
  cert-file: /etc/shadowq/etcd.crt
  key-file: /etc/shadowq/etcd.key
  client-cert-auth: true
  skip-client-san-verification: true
peer-transport-security: *tls
# Behind NAT, a host calls from an address that its certificate does not name. Only hosts have certificates of this CA.
# This is how etcd 3.4 and 3.5 spell skip-client-san-verification, which later versions find above.
PeerTLSInfo: {SkipClientSANVerify: true}
