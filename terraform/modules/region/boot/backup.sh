# After manager.sh or host.sh, on each region's machine for backups. It reports each good one to CloudWatch in all regions.
# A round that has left the work to another region succeeds, too, and reports nothing.
[ -n "$BACKUP_KEY" ] || secret backup-key openssl rand -hex 32 >/etc/shadowq/backup.key
[ -z "$BACKUP_KEY" ] || until aws secretsmanager get-secret-value --region "$(cut -d: -f4 <<<"$BACKUP_KEY")" --secret-id "$BACKUP_KEY" \
  --query SecretString --output text >/etc/shadowq/backup.key; do
  sleep 5
done
cat >/etc/shadowq/backup.env <<EOF
SHADOWQ_MANAGER=$MANAGERS
SHADOWQ_SECRET_FILE=/etc/shadowq/secret
$TLS_ENV
AWS_DEFAULT_REGION=$REGION
PLACE=$BACKUP_PLACE
KEEP=$BACKUP_KEEP
EVERY_S=$BACKUP_EVERY_S
OPTIONS=${BACKUP_REGION:+--place-region $BACKUP_REGION}
EOF
chown shadowq: /etc/shadowq/backup.key
umask 022
cat >/etc/systemd/system/shadowq-backup.service <<EOF
$BACKUP_UNIT
[Unit]
OnSuccess=shadowq-backup-report.service
[Service]
StandardOutput=truncate:/run/shadowq-backup.notes
StandardError=journal
EOF
cat >/etc/systemd/system/shadowq-backup-report.service <<EOF
[Service]
Type=oneshot
DynamicUser=yes
ExecCondition=+grep "^made " /run/shadowq-backup.notes
EOF
for region in $REGIONS; do
  echo "ExecStart=-aws cloudwatch put-metric-data --region $region --namespace ShadowQ --metric-name Backups --dimensions Cluster=$CLUSTER --value 1"
done >>/etc/systemd/system/shadowq-backup-report.service
sed "s|^OnCalendar=.*|OnCalendar=$BACKUP_SCHEDULE|" <<<"$BACKUP_TIMER" >/etc/systemd/system/shadowq-backup.timer
systemctl daemon-reload
systemctl enable --now shadowq-backup.timer
