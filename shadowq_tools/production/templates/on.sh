#!/bin/bash
# on.sh [USER@]HOST COMMAND...: runs the command there as root. A host of the cluster has the login of deploy.sh.
set -euo pipefail
cd "$(dirname "$0")"
[ $# -ge 2 ] && [[ $1 != -* ]] || { echo "usage: on.sh [USER@]HOST COMMAND..." >&2; exit 2; }
source ./ssh.sh
HOSTS+=("${1##*@}") LOGINS+=("$1")
for host in "${!HOSTS[@]}"; do [ "${HOSTS[host]}" != "$1" ] || break; done
log_in "$host" || exit $SSH_FAILED
[ ! -t 0 ] || exec </dev/null
as_root "$host" "${*:2}"
