data=/var/lib/shadowq/node
password=/var/lib/shadowq/database-password
authorities=/etc/ssl/rds-bundle.pem
url="postgresql://shadowq_node@${DATABASE:-}:5432/shadowq?sslmode=verify-full&sslrootcert=$authorities"

# database_user: succeeds if the node's user can log in. If it cannot, the master user makes it.
database_user() {
  /opt/shadowq/bin/python - <<EOF
import json, subprocess, psycopg
with open("$password") as file:
    password = file.read().strip()
try:
    psycopg.connect("$url", password=password).close()
except psycopg.OperationalError:
    read = 'aws secretsmanager get-secret-value --region $REGION --secret-id $DATABASE_SECRET --query SecretString --output text'
    master = json.loads(subprocess.check_output(read.split()))
    with psycopg.connect("$url", user=master["username"], password=master["password"]) as database:
        if not database.execute("SELECT 1 FROM pg_roles WHERE rolname = 'shadowq_node'").fetchall():
            database.execute("CREATE USER shadowq_node ROLE CURRENT_USER")
        hashed = database.pgconn.encrypt_password(password.encode(), b"shadowq_node", b"scram-sha-256").decode()
        database.execute(f"ALTER USER shadowq_node PASSWORD '{hashed}'")
        database.execute("GRANT CREATE ON DATABASE shadowq TO shadowq_node")
EOF
}

reach_aurora() {
  [ -f $authorities ] || retry curl --silent --fail --output $authorities \
    "https://truststore.pki.rds.amazonaws.com/$REGION/$REGION-bundle.pem"
  chmod 0644 $authorities
  [ -s $password ] || openssl rand -hex 32 >$password
  chown -R shadowq: $password /etc/shadowq
  sync --file-system $password
  until database_user; do sleep 10; done
}

# move_store DIRECTION: the same command finishes a move that was interrupted
move_store() {
  until runuser -u shadowq -- /opt/shadowq/bin/shadowq node --config /etc/shadowq/node.toml --data $data \
    --store "$url" --store-password-file $password --move-store "$1"; do sleep 10; done
}

data_volume
install_shadowq ${DATABASE:+"shadowq[postgres]"}
secret link >/etc/shadowq/secret
cat >/etc/shadowq/node.toml <<EOF
node = "$NAME"
region = "$REGION"
cluster = "$CLUSTER"
listen = "0.0.0.0:7600"
advertise = "$NAME:7600"
health-listen = "127.0.0.1:7601"
join = "$MANAGERS"
secret-file = "/etc/shadowq/secret"
EOF
[ "$LINK_TLS" = off ] || cat >>/etc/shadowq/node.toml <<EOF
tls-ca = "$link-ca.crt"
tls-client-ca = "$link-ca.crt"
tls-cert = "$link.crt"
tls-key = "$link.key"
tls-mode = "$LINK_TLS"
EOF
if [ -n "$ENCRYPTS" ]; then
  secret node-key openssl rand -hex 32 >/etc/shadowq/node-key
  echo 'encryption-key-file = "/etc/shadowq/node-key"' >>/etc/shadowq/node.toml
fi
if [ "$STORE" = aurora ]; then
  reach_aurora
  [ ! -f $data/store.db ] || move_store to-postgresql
  printf 'store = "%s"\nstore-password-file = "%s"\n' "$url" $password >>/etc/shadowq/node.toml
elif [ -f $data/in-postgresql ]; then
  reach_aurora
  move_store to-embedded
fi
MANAGERS="$MANAGERS $TLS_OPTIONS" serve node http://127.0.0.1:7601/readyz
