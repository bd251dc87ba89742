#!/bin/bash
# Starts a cluster on hosts that ssh reaches:
#
#   examples/launch/ssh.sh s3://bucket/cohort gpu1 gpu2 admin@gpu3
#
# The store is S3, or a folder that all hosts share, such as file:///shared/cohort. With three hosts or more, the first
# three run coordinators. systemd starts the cluster again when a host restarts. Run the script again to update
# `cluster`, or with more hosts to add workers: the coordinators stay the same.
set -euo pipefail
umask 077

if [ $# -lt 2 ]; then
    echo "usage: $0 STORE HOST..." >&2
    exit 2
fi
store=$1
shift
if [ "$(printf '%s\n' "${@#*@}" | sort -u | wc -l)" != $# ]; then
    echo "$0: a host is named twice" >&2
    exit 2
fi
dir=$PWD/.cohort/ssh
mkdir -p "$dir"

# Prints the address of a coordinator on the host $1.
address() {
    local host=${1#*@}
    if [[ $host == *:* ]]; then host="[$host]"; fi
    echo "\"$host:${COHORT_PORT:-7070}\""
}

if [ -e "$dir/members" ]; then
    members=$(<"$dir/members")
else
    members=
    for ((node = 1; node <= ($# < 3 ? 1 : 3); node++)); do
        members+="{ node = $node, address = $(address "${!node}") }, "
    done
fi

# Prints a cluster.toml for the folder $1, coordinator $2 and worker $3.
config() {
    cat <<TOML
[cluster]
id = "ssh"
dir = "$1/state"
token_file = "$1/token"
[coordinator]
node = $2
members = [$members]
[worker]
name = "$3"
[store]
uri = "$store"
[tls]
ca = "$1/ca.pem"
certificate = "$1/host.pem"
key = "$1/host.key"
TOML
}

cluster certs --output "$dir" >/dev/null
config "$dir" 1 "" >"$dir/cluster.toml"
cp "$(command -v cluster)" "$dir"
cat >"$dir/cohort@.service" <<'UNIT'
[Unit]
Description=Cohort %i
Wants=network-online.target
After=network-online.target
[Service]
WorkingDirectory=%h/cohort
ExecStart=%h/cohort/cluster %i --config host.toml
Restart=on-failure
Delegate=yes
KillMode=mixed
TimeoutStopSec=120
LimitNOFILE=65536
[Install]
WantedBy=default.target
UNIT

# Runs on each host. An ordinary user's services also run while the user is not logged in.
cat >"$dir/install.sh" <<'INSTALL'
set -eu
units=/etc/systemd/system user=--system
if [ "$(id -u)" != 0 ]; then
    units=$HOME/.config/systemd/user user=--user
    loginctl enable-linger
fi
mkdir -p "$units"
cp cohort@.service "$units"
systemctl "$user" daemon-reload
systemctl "$user" enable --quiet "$@"
systemctl "$user" restart "$@"
INSTALL

for host; do
    name=${host#*@} node=1 services=cohort@worker
    before=${members%%"address = $(address "$host")"*}
    if [ "$before" != "$members" ]; then
        node=${before##*node = } node=${node%%,*} services="cohort@coordinator $services"
    fi
    name=${name,,}
    config . "$node" "${name//[^a-z0-9]/-}" >"$dir/host.toml"
    # shellcheck disable=SC2029
    tar -C "$dir" -cz cluster cohort@.service install.sh host.toml token ca.pem host.pem host.key |
        ssh -- "$host" "mkdir -p cohort && cd cohort && tar -xz && bash install.sh $services"
    echo "$host: $services"
done
echo "$members" >"$dir/members"
echo "now: export COHORT_CONFIG=$dir/cluster.toml; cluster workers"
