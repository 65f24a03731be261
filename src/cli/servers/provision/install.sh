#!/bin/sh
# Sets up this machine's server from the files in this directory, and starts it. Install Quorate's
# package first, and run this script as root.
set -eu
cd "$(dirname "$0")"

# After `quorate provision --restore`: the backup's cluster, and whether this machine restores it.
former_cluster='@FORMER_CLUSTER@'
restores='@RESTORES@'

fail() {
    echo "quorate: $*" >&2
    exit 1
}

[ "$(id -u)" = 0 ] || fail "run $0 as root"
[ -e /etc/quorate.env ] || fail "/etc/quorate.env is missing: install Quorate's package first"

# The server may have newer keys and settings than this directory.
if [ -e /etc/quorate/cluster.key ]; then
    installed=$(sed -n 's/^QUORATE_NAME=//p' /etc/quorate.env | tail -n 1)
    [ "${installed:-@NAME@}" = @NAME@ ] ||
        echo "quorate: this directory is for @NAME@, but this machine is $installed" >&2
    fail "this machine is already set up. To renew its certificate, see \"Renewing the" \
        "certificates\" in /usr/share/doc/quorate/docs/operations/install.md. To replace its" \
        "secrets and settings, stop the server, and delete /etc/quorate/cluster.key. For another" \
        "cluster, also move its data away, and delete /var/lib/quorate-cluster/id and any" \
        "QUORATE_CLUSTER_ID in /etc/quorate.env"
fi
! systemctl is-active --quiet quorate ||
    fail "a server is already running here: stop it first, with: systemctl stop quorate"

if [ -n "$former_cluster" ]; then
    # shellcheck source=/dev/null
    data=$(. /etc/quorate.env && echo "${QUORATE_DATA:-/var/lib/quorate}")
    [ ! -e "$data/identity.json" ] ||
        fail "$data has a server's data, but a restore needs empty machines: move that data away"
    QUORATE_DATA=$data /usr/lib/quorate/unit-helper prepare_data

    # With this record, the server never bootstraps an empty cluster, in whatever order they start.
    install -d -m 700 /var/lib/quorate-cluster
    echo "$former_cluster" >/var/lib/quorate-cluster/id

    if "$restores"; then
        quorate restore table.backup --data "$data" --name @NAME@ --peer '@PEER@' \
            --import initial-credentials "$@"
        echo "You need neither of those commands, because each machine's script starts its server."
    fi
    chown -R quorate:quorate "$data/" /var/lib/quorate-cluster
    sync --file-system "$data" /var/lib/quorate-cluster
fi

# These settings replace all that an earlier script wrote, and override the operator's own lines,
# because the last line for a setting counts.
begin="# The settings from quorate provision begin here."
end="# The settings from quorate provision end here."
sed -i "/^$begin/,/^$end/d" /etc/quorate.env
printf '\n%s\n%s\n%s\n' "$begin" "$(cat quorate.env)" "$end" >>/etc/quorate.env

# The cluster key comes last, so that an interrupted script can be repeated.
install -d -m 2750 -g quorate /etc/quorate
if [ -e backup.token ]; then
    install -m 640 -g quorate -t /etc/quorate backup.token
    systemctl enable --now quorate-backup.timer
fi
install -m 640 -g quorate -t /etc/quorate ca.crt node.crt node.key initial-credentials cluster.key

# The first server cannot become ready before the others have started.
systemctl enable --now --no-block quorate
echo "The server @NAME@ is starting, and this machine has to be reachable at @HOST@."
echo "To see what it is waiting for, run: journalctl -u quorate"
