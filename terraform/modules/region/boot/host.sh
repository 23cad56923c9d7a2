# A manager, a node and etcd on one machine. `shadowq init` writes their files from the secrets that all machines share.
export HOME=/root
data_volume
install_etcd
install_shadowq ${EXTRAS:+"shadowq[$EXTRAS]"}
mkdir -p /root/shadowq-live
cd /root/shadowq-live

# Terraform schedules the backups itself: see backup.sh.
init() { shadowq init "$1" $HOSTS --no-dns-check --days 7300 --no-backups --no-console --no-grpc >/dev/null; }
new_authorities() {
  XDG_CONFIG_HOME=/run/first/config init /run/first && tar -C /run/first -cz {ca,etcd-ca}.{crt,key} node-key | base64 --wrap 0
}
secret link openssl rand -hex 32 >secret
secret encryption openssl rand -hex 32 >encryption
secret authority new_authorities | base64 --decode | tar -xz
secret ca cat ca.crt >/dev/null
printf 'cluster = "%s"\nhealth-listen = "127.0.0.1:9425"\n' "$CLUSTER" >manager.toml
echo "backup-age-max-s = $BACKUP_AGE_MAX_S" >>manager.toml
printf 'cluster = "%s"\nhealth-listen = "127.0.0.1:7601"\n' "$CLUSTER" >node.toml
init .
mv "hosts/$NAME" host
rm -rf hosts ca.key etcd-ca.key /run/first

cp secret /etc/shadowq/ # tells the installer that the data on the volume is this cluster's
# Only a cluster that has run has an access key. Then an empty volume must join its etcd, however long that is silent.
step=create
! aws secretsmanager get-secret-value --region "$REGION" --secret-id "$CLUSTER/access-key" &>/dev/null || step=apply
retry host/install.sh $step
host/install.sh wait || true # this machine reports its health even if another is down

UNIT=$(cat host/shadowq-manager.service)
TLS_ENV=$(printf 'SHADOWQ_LINK_TLS_%s\n' CA=/etc/shadowq/ca.crt CERT=/etc/shadowq/host.crt KEY=/etc/shadowq/host.key)
MANAGERS="$MANAGERS --tls-ca $PWD/ca.crt --tls-cert $PWD/me.crt --tls-key $PWD/me.key" \
  serve manager "--fail-early http://127.0.0.1:9425/readyz --output /dev/null http://127.0.0.1:7601/readyz"
sed -i "1a $PWD/host/install.sh wait || exit" /usr/local/bin/shadowq-complete # which asks etcd, too

[ -z "$FIRST" ] || secret access-key shadowq keys create admin --full-access >/dev/null
