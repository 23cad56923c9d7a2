# Part of install.sh: installs monitoring and scheduled backups.

BACKUP_ETC=$ETC-backups
# The owner of the files in a shared directory. It is the same on all hosts, also on those that replace lost ones.
BACKUP_UID=9324

start_upkeep() {
  install_monitoring
  step "scheduling backups" "correct the error above"
  [ -z "$BACKUPS" ] || systemctl enable --now shadowq-autobackup.timer --quiet
}

install_monitoring() {
  local digest
  [ -d monitoring ] || return 0
  digest=$(cat monitoring/* | sha256sum)
  grep -qsxF "$digest" $APPLIED/monitoring && return
  hash prometheus prometheus-alertmanager 2>/dev/null || packages prometheus prometheus-alertmanager
  step "setting up monitoring" "correct the file in monitoring/ that the error above names, run shadowq init"
  (cd monitoring && promtool check config prometheus.yml && amtool check-config alertmanager.yml) >monitoring.log 2>&1 ||
    { cat monitoring.log >&2; false; }
  install --compare --backup=numbered -o prometheus -m 600 monitoring/* /etc/prometheus
  echo 'ARGS=--web.listen-address=127.0.0.1:9090' >prometheus
  echo 'ARGS="--web.listen-address=127.0.0.1:9093 --cluster.listen-address="' >prometheus-alertmanager
  install --compare --backup=numbered -m 644 prometheus prometheus-alertmanager /etc/default
  systemctl --quiet enable prometheus prometheus-alertmanager
  systemctl restart prometheus prometheus-alertmanager
  echo "$digest" >$APPLIED/monitoring
}

# When backups are turned off, their key stays: it may be the last copy.
install_backups() {
  step "setting up backups" "correct the error above"
  if [ -z "$BACKUPS" ]; then
    [ ! -e /etc/systemd/system/shadowq-autobackup.timer ] || systemctl disable --now shadowq-autobackup.timer --quiet
    return
  fi
  getent passwd shadowq-backups >/dev/null || {
    step "setting up backups" "free the user id $BACKUP_UID, or create the user shadowq-backups with one id on all hosts"
    useradd --uid $BACKUP_UID --user-group --no-create-home --home-dir /nonexistent --shell /usr/sbin/nologin shadowq-backups
  }
  step "setting up backups" "check the free space in /etc"
  install -d -m 750 $BACKUP_ETC
  chown root:shadowq-backups $BACKUP_ETC
  if [ -e $BACKUP_ETC/backup.key ] && ! cmp -s {$BACKUP_ETC,backups}/backup.key; then # backups elsewhere may need it
    cp -p --backup=numbered $BACKUP_ETC/backup.key $BACKUP_ETC/former-backup.key
  fi
  put root:shadowq-backups 640 $BACKUP_ETC backups/*
  put root 755 /usr/local/sbin shadowq-backups
  put root 644 /etc/systemd/system shadowq-autobackup.{service,timer}
  systemctl daemon-reload
  if [[ $BACKUPS == /* ]] && ! runuser -u shadowq-backups -- test -w "$BACKUPS"; then
    step "setting up backups" "make $BACKUPS a directory that the user id $BACKUP_UID owns"
    [ "$(stat -c %U "$BACKUPS" 2>/dev/null)" != shadowq-backups ] ||
      fail "its owner cannot write to $BACKUPS: mount it read-write"
    ! has_files "$BACKUPS/" || fail "$BACKUPS has files of another user: name a new directory, or $REMEDY, with all files"
    install -d -m 700 "$BACKUPS"
    chown shadowq-backups: "$BACKUPS"
  fi
}

# Status 3 needs attention, but shows that the place works. It is normal after a total loss, until the restore.
back_up() {
  local output status=0 needs_attention=3
  step "the backup" "correct the error above"
  [ -n "$BACKUPS" ] || return 0
  output=$(/usr/local/sbin/shadowq-backups run --every-s 0 2>&1) || status=$?
  [ $status != $needs_attention ] || say "warning: ${output//$'\n'/; } (./backups.sh runs these commands)"
  [ $status = 0 ] || [ $status = $needs_attention ] ||
    fail "${output//$'\n'/; }. The cluster runs, but correct --backups or --s3-credentials, and deploy again"
}
