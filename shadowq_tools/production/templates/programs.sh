# Part of install.sh: installs the distribution's packages, and the release.

RELEASES=/opt/shadowq-releases

# A new machine often runs its own update. apt-get waits for dpkg's lock, but not for those of its lists and downloads.
apt_get() {
  local start=$SECONDS output told=''
  until output=$(DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get -qq "$@" 2>&1); do
    [[ $output == *" lock "* ]] && ((SECONDS - start < WAIT_S)) || { tail -n 20 <<<"$output" >&2; return 1; }
    [ -n "$told" ] || say "waiting for another apt-get to end"
    told=yes
    sleep 2
  done
}

packages() {
  step "installing $*" "make apt-get install them (Ubuntu has them in universe)"
  apt_get update
  apt_get install --yes --no-install-recommends "$@"
}

# Sets RELEASE, and changes nothing that running services use.
install_programs() {
  if [ ! -x /usr/local/bin/etcd ]; then
    step "installing etcd" "check that systemd runs"
    systemctl --quiet mask etcd 2>/dev/null # the package would start an etcd without TLS
    packages etcd-server etcd-client python3-venv curl
    ln -sf /usr/bin/etcd /usr/local/bin/etcd
  fi
  [[ $(/usr/local/bin/etcd --version) != *"Version: 3."[0-3].* ]] || fail "its etcd is older than 3.4: use a newer distribution"
  command -v curl >/dev/null || packages curl
  step "preparing the host" "correct the error above"
  getent passwd shadowq >/dev/null || useradd --system --home-dir $DATA --shell /usr/sbin/nologin shadowq
  # needrestart would restart services on all hosts at once, whatever the cluster's state.
  mkdir -p /etc/needrestart/conf.d /usr/local/sbin
  echo '$nrconf{override_rc}{qr(^shadowq-)} = 0;' >/etc/needrestart/conf.d/shadowq.conf
  put root 755 /usr/local/sbin shadowq-build-release
  RELEASE=/opt/shadowq
  [ -z "$WHEEL" ] || install_release
}

# Each release has its own environment, so running processes keep their files, and a failed download changes nothing.
install_release() {
  local requirement="./$WHEEL${EXTRAS:+[$EXTRAS]}"
  check_python
  step "installing $WHEEL" "let this host reach PyPI, or name a mirror in /etc/pip.conf, and check the space in /opt"
  RELEASE=$RELEASES/$(cat "$WHEEL" - <<<"$requirement" | sha256sum | cut -c-16)
  mkdir -p "$RELEASE/source"
  echo "$requirement" >requirements.txt
  put root 644 "$RELEASE/source" "$WHEEL" constraints.txt requirements.txt
  /usr/local/sbin/shadowq-build-release "$RELEASE" 2>&1 | sed -u "s/^/$HOST: /" >&2
}

# A cluster that does not answer cannot say, and must not keep a bad release from being undone.
check_rollback() {
  local theirs
  is_member && [ ! "$RELEASE" -ef /opt/shadowq ] || return 0
  theirs=$(cluster_version)
  [ -z "$theirs" ] || (($(newest_version "$RELEASE") >= theirs)) ||
    fail "the cluster is at version $theirs, which $WHEEL cannot read: give shadowq init the former --package and options"
}

use_release() {
  [ -n "$WHEEL" ] || return 0
  step "switching to $WHEEL" "correct the error above"
  if [ -d /opt/shadowq ] && [ ! -L /opt/shadowq ]; then mv -T /opt/shadowq $RELEASES/manual; fi
  ln -sfn "$RELEASE" /opt/shadowq
}
