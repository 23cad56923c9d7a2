# Part of deploy.sh, backups.sh and on.sh: runs commands on the hosts as root. It needs no more than the bash of macOS.

source ./cluster.env
HOSTS=($HOSTS) LOGINS=($LOGINS) PASSWORDS=()
LOGIN_S_MAX=30 SSH_FAILED=255

# A host is given by its index in HOSTS.
# report HOST STEP PROBLEM
report() { echo "${HOSTS[$1]}: $2 failed: ${*:3}" >&2; }

quote() { printf '%s\n' "$1" | sed "s/'/'\\\\''/g; 1s/^/'/; \$s/\$/'/"; }

# remote HOST COMMAND. The options override what would get in the way; the rest is the user's ssh configuration.
remote() {
  ssh -T -o RemoteCommand=none -o ConnectTimeout=$LOGIN_S_MAX -o ServerAliveInterval=15 "${LOGINS[$1]}" "$2"
}

# as_root HOST COMMAND: in root's home directory. With -k, sudo always takes the password from the first line.
as_root() {
  if [[ ${LOGINS[$1]} == root@* ]]; then
    remote "$1" "$2"
  elif [ -z "${PASSWORDS[$1]:-}" ]; then
    remote "$1" "sudo -n -H bash -c $(quote "cd && $2")"
  else
    { printf '%s\n' "${PASSWORDS[$1]}"; cat; } | remote "$1" "sudo -k -S -p '' -H bash -c $(quote "cd && $2")"
  fi
}

# configured_user HOST: the one that ssh's configuration names, or else root. ssh takes the first value that it finds.
configured_user() {
  local file user
  file=$(mktemp)
  printf '%s\n' 'Include ~/.ssh/config' 'Include /etc/ssh/ssh_config' 'Host *' 'User root' >"$file"
  user=$(ssh -G -F "$file" "${HOSTS[$1]}" </dev/null 2>/dev/null | sed -n 's/^user //p') || true
  rm "$file"
  echo "${user:-root}"
}

# log_in HOST: finds out how to become root there, or says why that is impossible.
log_in() {
  local printed status=0 rename="to use another account, give shadowq init this host as REGION=USER@${HOSTS[$1]}"
  [[ ${LOGINS[$1]} == *@* ]] || LOGINS[$1]=$(configured_user "$1")@${HOSTS[$1]}
  printed=$(remote "$1" true </dev/null) || status=$?
  if [ $status != 0 ]; then
    printed=${printed//$'\n'/ }
    report "$1" "logging in" "${printed:+it answers \"$printed\". }Make ssh ${LOGINS[$1]} work or, $rename." \
      'If it is lost, see "Replace or add a host" in docs/init.md'
    return 1
  elif [ -n "$printed" ]; then
    report "$1" "logging in" "the login scripts of ${LOGINS[$1]} print text: silence them for commands without a terminal"
    return 1
  fi
  printed=$(as_root "$1" true </dev/null 2>&1) && return
  if (: </dev/tty) 2>/dev/null && [[ $printed == *sudo* && $printed != *"not found"* ]]; then
    IFS= read -rsp "sudo password of ${LOGINS[$1]}: " "PASSWORDS[$1]" </dev/tty && echo >&2
    printed=$(as_root "$1" true </dev/null 2>&1) && return
  fi
  report "$1" "becoming root" "${printed##*$'\n'}. Allow ${LOGINS[$1]} to use sudo, with a password only if you run" \
    "this in a terminal, or, $rename"
  return 1
}
