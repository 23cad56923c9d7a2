# What the pages use to reach machines. A machine is the folder $MACHINES/ADDRESS; site.py runs its units.

ssh() (
  while [[ $1 == -* ]]; do
    case $1 in
      -G) exit ;;
      -o) shift 2 ;;
      *) shift ;;
    esac
  done
  export MACHINE=$MACHINES/${1#root@} PATH=$ETCD_PROGRAMS:$PATH
  [ -e "$MACHINE/on" ] || { echo "ssh: $1 is unreachable" >&2; exit 255; }
  cd "$MACHINE/root" && bash -c "$(sed -E "s#/(etc/shadowq|var/lib/shadowq|usr/local/sbin|root/)#$MACHINE&#g" <<<"${*:2}")"
)

systemctl() {
  local unit file
  for unit in "${@:2}"; do
    [[ $unit == --now || $unit == --quiet || $unit == --signal=KILL || $unit == *.timer || $unit == *\* ]] && continue
    [[ $unit =~ ^shadowq-(etcd|node|manager)$ ]] || return 5
    file=$MACHINE/${unit#shadowq-}
    case "$1 $2" in
      start\ * | "enable --now") touch "$file.wanted"; until [ -e "$file.started" ]; do sleep 0.05; done ;;
      stop\ * | "disable --now") rm -f "$file.wanted"; while [ -e "$file.started" ]; do sleep 0.05; done ;;
      "kill --signal=KILL") kill -KILL "$(cat "$file.started")" ;;
      restart\ *) systemctl stop "$unit" && systemctl start "$unit" ;;
      *) return 1 ;;
    esac
  done
}

chown() { [ -e "${*: -1}" ]; }
useradd() { :; }
runuser() { "${@:4}"; }
findmnt() { echo /mnt; }

export -f ssh systemctl chown useradd runuser findmnt
