#!/bin/sh
# Installs the system programs that tests and benchmarks start, unless they are there already.
#
#   install-programs.sh NAME...     from the repository's root; the names are listed below
#
# A program that cannot be installed is reported, and is no error: the tests that need it are skipped.
# Debian's release fixes the versions of its packages. From conda-forge, CI takes only Python, if the machine lacks it.
set -u

# debian PROGRAM PACKAGE: needs root and apt-get.
debian() {
    command -v "$1" >/dev/null && return
    [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null || return 1
    [ -n "$lists_updated" ] || apt-get update -qq
    lists_updated=yes
    apt-get install --yes --quiet --no-install-recommends "$2"
}

# libraries PACKAGE...: Debian packages that have no program.
libraries() {
    for package in "$@"; do
        dpkg --status "$package" >/dev/null 2>&1 || debian "$package" "$package" || return
    done
}

# conda_forge DIRECTORY PROGRAM PACKAGE...: without micromamba, the program on the PATH is used.
conda_forge() {
    directory=$1 program=$2
    shift 2
    [ -x "$directory/bin/$program" ] && return
    command -v micromamba >/dev/null || { command -v "$program" >/dev/null; return; }
    micromamba create --yes --quiet --prefix "$PWD/$directory" --override-channels --channel conda-forge "$@"
}

lists_updated=
for name in "$@"; do
    case $name in
        chromium | curl | faketime | firefox-esr | haproxy | keepalived | nginx | npm | prometheus | \
            prometheus-alertmanager | buildah | mmdebstrap | pgbouncer | podman | redis-server | rsync | runc | \
            strace | tmux | valgrind | wrk)
            debian "$name" "$name" ;;
        cc) debian cc gcc && libraries libc6-dev ;;
        ip) debian ip iproute2 ;;
        mkfs.xfs) debian mkfs.xfs xfsprogs ;;
        ssh-keygen) debian ssh-keygen openssh-client ;;
        promtool) debian promtool prometheus ;;
        postgresql) ls /usr/lib/postgresql/*/bin/initdb >/dev/null 2>&1 || debian initdb postgresql ;;
        postgresql-15) conda_forge .postgresql/15 initdb postgresql=15 ;;
        postgresql-newest) conda_forge .postgresql/newest initdb postgresql ;;
        rabbitmq) [ -d /usr/lib/rabbitmq ] || debian rabbitmq-server rabbitmq-server ;;
        kubernetes) conda_forge .kubernetes helm kubernetes-helm==4.2.0 kubernetes-server==1.34.3 kubernetes-node==1.34.3 \
            kubernetes-client==1.34.3 libgcc==16.2.0 libgomp==16.2.0 _openmp_mutex==4.5 ;;
        aws-sdk-cpp) debian g++ g++ && conda_forge .aws-sdk-cpp curl-config aws-sdk-cpp=1.11 ;;
        aws-sdk-go) debian go golang-go && libraries golang-github-aws-aws-sdk-go-v2-dev ;;
        aws-sdk-ruby) debian ruby ruby && libraries ruby-aws-sdk-core ;;
        async-aws) debian php php-cli && libraries php-curl php-xml php-async-aws-sqs ;;
        minio) conda_forge .minio mc minio-server minio-client ;;
        terraform) conda_forge .hashicorp terraform terraform==1.15.5 terraform-provider-aws==5.100.0 ;;
        python3.15) python3.15 -c 'import ensurepip' 2>/dev/null || conda_forge .python3.15 python3.15 python==3.15.1 ;;
        *) echo "$0: unknown program: $name" >&2; exit 2 ;;
    esac || echo "$name: not installed"
done
