# After manager.sh, on a machine that runs the bridge. systemd restarts it until its queues exist.
cat >/etc/shadowq/bridge.env <<EOF
SHADOWQ_MANAGER=$MANAGERS
SHADOWQ_SECRET_FILE=/etc/shadowq/secret
$TLS_ENV
OPTIONS=$BRIDGE_ROUTES --metrics 0.0.0.0:9624
EOF
echo "$BRIDGE_UNIT" >/etc/systemd/system/shadowq-bridge.service
chmod 0644 /etc/systemd/system/shadowq-bridge.service
systemctl daemon-reload
systemctl enable --now shadowq-bridge
