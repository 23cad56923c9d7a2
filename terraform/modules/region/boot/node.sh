# use_aurora: RDS changes the password every week. A service copies it into the file that the node reads when it connects.
use_aurora() {
  local authorities=/etc/ssl/rds-bundle.pem
  [ -f $authorities ] || curl --silent --fail --retry 5 --output $authorities \
    "https://truststore.pki.rds.amazonaws.com/$REGION/$REGION-bundle.pem"
  cat >>/etc/shadowq/node.toml <<EOF
store = "postgresql://shadowq@$DATABASE:5432/shadowq?sslmode=verify-full&sslrootcert=$authorities"
store-password-file = "/etc/shadowq/password"
EOF
  cat >/usr/local/bin/shadowq-password <<EOF
#!/bin/bash
set -euo pipefail
aws secretsmanager get-secret-value --region $REGION --secret-id '$DATABASE_SECRET' --query SecretString --output text |
  /opt/shadowq/bin/python -c 'import json, sys; print(json.load(sys.stdin)["password"])' >/etc/shadowq/password.new
mv /etc/shadowq/password.new /etc/shadowq/password
EOF
  cat >/etc/systemd/system/shadowq-password.service <<EOF
[Unit]
Description=Fetches the password of the database for shadowq-node

[Service]
User=shadowq
ExecStart=/usr/local/bin/shadowq-password
Restart=always
RestartSec=30
NoNewPrivileges=yes
PrivateTmp=yes
ProtectSystem=strict
ReadWritePaths=/etc/shadowq
UMask=0077

[Install]
WantedBy=multi-user.target
EOF
  chmod 0755 /usr/local/bin/shadowq-password
  chmod 0644 $authorities /etc/systemd/system/shadowq-password.service
  systemctl enable --now shadowq-password
  until [ -s /etc/shadowq/password ]; do sleep 1; done
}

data_volume
secret link openssl rand -hex 32 >/etc/shadowq/secret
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
if [ -n "${DATABASE:-}" ]; then
  install_shadowq "shadowq[postgres]"
  use_aurora
else
  install_shadowq
fi
serve node http://127.0.0.1:7601/readyz
