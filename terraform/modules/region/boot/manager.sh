install_shadowq ${EXTRAS:+"shadowq[$EXTRAS]"}
secret link openssl rand -hex 32 >/etc/shadowq/secret
secret encryption openssl rand -hex 32 >/etc/shadowq/encryption
keep_certificate "$(secret etcd-client)"
cat >/etc/shadowq/manager.toml <<EOF
name = "$NAME"
region = "$REGION"
cluster = "$CLUSTER"
listen = "0.0.0.0:9324"
link-listen = "0.0.0.0:9424"
advertise-link = "$NAME:9424"
advertise-endpoint = "$ENDPOINT"
health-listen = "0.0.0.0:9425"
etcd = "${ETCD//,/:2379,}:2379"
etcd-ca = "/etc/shadowq/ca.crt"
etcd-cert = "/etc/shadowq/etcd.crt"
etcd-key = "/etc/shadowq/etcd.key"
secret-file = "/etc/shadowq/secret"
key-encryption-file = "/etc/shadowq/encryption"
require-auth = true
backup-age-max-s = $BACKUP_AGE_MAX_S
EOF
[ "$LINK_TLS" = off ] || cat >>/etc/shadowq/manager.toml <<EOF
link-tls-ca = "$link-ca.crt"
link-tls-cert = "$link.crt"
link-tls-key = "$link.key"
link-tls-mode = "$LINK_TLS"
EOF
[ -z "$PUBLIC_URL" ] || echo "public-url = \"$PUBLIC_URL\"" >>/etc/shadowq/manager.toml
if [ "$CLIENTS" = tls ]; then # The load balancer takes any certificate.
  openssl req -x509 -newkey rsa:2048 -nodes -days 7300 -subj "/CN=${NAME%%.*}" -addext "subjectAltName=DNS:$NAME" \
    -keyout /etc/shadowq/clients.key -out /etc/shadowq/clients.crt
  printf 'tls-cert = "%s"\ntls-key = "%s"\n' /etc/shadowq/clients.{crt,key} >>/etc/shadowq/manager.toml
fi
[[ $EXTRAS != *forecast* ]] || echo "learned-forecast = true" >>/etc/shadowq/manager.toml
[ -z "$GRPC" ] || echo 'grpc-listen = "0.0.0.0:9724"' >>/etc/shadowq/manager.toml
[ -z "$CONSOLES" ] || cat >>/etc/shadowq/manager.toml <<EOF
console-listen = "0.0.0.0:9924"
console-tls-cert = "/etc/shadowq/clients.crt"
console-tls-key = "/etc/shadowq/clients.key"
console-urls = "$CONSOLES"
EOF
if [ -n "$ROLES" ]; then
  base64 --decode <<<"$ROLES" >/etc/shadowq/roles.json
  echo 'roles-file = "/etc/shadowq/roles.json"' >>/etc/shadowq/manager.toml
fi
MANAGERS="$MANAGERS $TLS_OPTIONS" serve manager http://127.0.0.1:9425/readyz

create_access_key() { shadowq keys create admin --full-access --manager 127.0.0.1:9424 --secret-file /etc/shadowq/secret $TLS_OPTIONS; }
[ -z "$FIRST" ] || secret access-key create_access_key >/dev/null
