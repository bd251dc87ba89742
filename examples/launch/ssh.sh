#!/bin/bash
# Starts a cluster on hosts that ssh reaches:
#
#   examples/launch/ssh.sh s3://bucket/cohort gpu1 gpu2 admin@gpu3
#
# The store is a bucket, or a folder that all hosts share, such as file:///shared/cohort. With three hosts or more, the first
# three run coordinators. systemd starts the cluster again when a host restarts. Run the script again to update
# `cluster`, or with more hosts to add workers: the coordinators stay the same.
# A host keeps its files in ~/cohort, or in ~/cohort/hosts/NAME if that folder is on a network file system.
# The hosts get the keys, the region, the endpoint and the certificate authority of S3 from the AWS_* variables of this
# shell, and COHORT_OFFLINE.
# COHORT_NAMES has more names of the coordinators, separated by commas, such as that of a load balancer.
# COHORT_IDENTITIES=on gives the hosts without a coordinator their own identity instead of the token, also in later runs.
# The cluster must run then, with roles on.
# COHORT_NOTICES=aws, gcp or azure makes the workers watch for the spot notices of that cloud; `off` ends that.
# COHORT_PLAINTEXT_DATA=true turns off the encryption between ranks, which built-in jobs on several GPUs need.
# COHORT_APPARMOR=on installs Cohort's AppArmor profile where user namespaces need one, as on Ubuntu 24.04; `off` ends that.
# An ordinary user needs sudo without a password for it.
# COHORT_HTTP=open opens the HTTP port of a cluster that an earlier release has installed.
set -euo pipefail
umask 077

if [ $# -lt 2 ]; then
    echo "usage: $0 STORE HOST..." >&2
    exit 2
fi
store=$1
shift
if [ "$(printf '%s\n' "${@##*@}" | sort -u | wc -l)" != $# ]; then
    echo "$0: a host is named twice" >&2
    exit 2
fi
for host; do
    if [[ ! ${host##*@} =~ ^[A-Za-z0-9:_][A-Za-z0-9:_.-]*$ ]]; then
        echo "$0: \`$host\`: expected HOST or USER@HOST, with a DNS name or an IP address" >&2
        exit 2
    fi
done
dir=$PWD/.cohort/ssh
mkdir -p "$dir"

# Prints the unit of systemd. `cluster launch` puts its text here.
unit() {
    cat "$(dirname "$0")/systemd/cohort@.service"
}

# Prints $1 as a string of TOML.
toml() { printf '"%s"' "$(printf %s "$1" | sed -z 's/["\\]/\\&/g; s/\n/\\n/g')"; }

# Sets the key $1 of [store.s3] to $2. If that is empty, the value of an earlier run stays.
s3() {
    [ "$2" ] || return 0
    sed -i "/^$1 = /d" "$dir/s3.toml"
    echo "$1 = $(toml "$2")" >>"$dir/s3.toml"
}
account=
touch "$dir/s3.toml" "$dir/s3-ca.pem"
if [[ $store == s3://* && ${AWS_ACCESS_KEY_ID:-} == COHORT* ]]; then
    echo "the AWS_* variables are those of \`cluster env\` for another cluster: they are not copied" >&2
elif [[ $store == s3://* ]]; then
    s3 endpoint "${AWS_ENDPOINT_URL_S3:-${AWS_ENDPOINT_URL:-${AWS_ENDPOINT:-}}}"
    s3 region "${AWS_REGION:-${AWS_DEFAULT_REGION:-}}"
    if [ "${AWS_CA_BUNDLE:-}" ]; then cp "$AWS_CA_BUNDLE" "$dir/s3-ca.pem"; fi
    # Temporary keys would expire, and hide the role of a host.
    if [ -z "${AWS_SESSION_TOKEN:-}" ]; then
        s3 access_key_id "${AWS_ACCESS_KEY_ID:-}"
        s3 secret_access_key "${AWS_SECRET_ACCESS_KEY:-}"
    fi
    if grep -q ^secret_access_key "$dir/s3.toml"; then
        echo "copying the keys of S3 to the hosts"
    else
        echo "no permanent keys in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY: each host needs a role or ~/.aws" >&2
    fi
elif [[ $store == az://* ]]; then
    account=${AZURE_STORAGE_ACCOUNT:?must name the storage account of the store}
    echo "no keys of Azure are copied: each host needs a managed identity" >&2
elif [[ $store == gs://* ]]; then
    echo "no keys of Google are copied: each host needs a service account" >&2
fi
allow_http=false
if grep -q '^endpoint = "http:' "$dir/s3.toml"; then allow_http=true; fi

# Prints the address of a coordinator on the host $1.
address() {
    local host=${1##*@}
    if [[ $host == *:* ]]; then host="[$host]"; fi
    echo "\"$host:${COHORT_PORT:-7070}\""
}

if [ -e "$dir/members" ]; then
    members=$(<"$dir/members")
else
    members=
    COHORT_HTTP=open
    for ((node = 1; node <= ($# < 3 ? 1 : 3); node++)); do
        members+="{ node = $node, address = $(address "${!node}") }, "
    done
fi

case ${COHORT_OFFLINE:-} in
'') ;;
0 | false | no | off) rm -f "$dir/offline" ;;
*) touch "$dir/offline" ;;
esac
if [ "${COHORT_HTTP:-}" = open ]; then touch "$dir/http-open"; fi
if [[ ! ${COHORT_NAMES:-} =~ ^[A-Za-z0-9:_.,-]*$ ]]; then
    echo "$0: COHORT_NAMES: expected DNS names or IP addresses, separated by commas" >&2
    exit 2
fi
touch "$dir/names" "$dir/notices" "$dir/plaintext"
case ${COHORT_PLAINTEXT_DATA:-} in
'') ;;
true | false) echo "plaintext_data = $COHORT_PLAINTEXT_DATA" >"$dir/plaintext" ;;
*)
    echo "$0: COHORT_PLAINTEXT_DATA=$COHORT_PLAINTEXT_DATA: expected true or false" >&2
    exit 2
    ;;
esac
case ${COHORT_NOTICES:-} in
'') ;;
off) : >"$dir/notices" ;;
aws | gcp | azure) echo "notices.sources = [\"$COHORT_NOTICES\"]" >"$dir/notices" ;;
*)
    echo "$0: COHORT_NOTICES=$COHORT_NOTICES: expected aws, gcp, azure or off" >&2
    exit 2
    ;;
esac
case ${COHORT_APPARMOR:-} in
'') ;;
on) touch "$dir/apparmor" ;;
off) rm -f "$dir/apparmor" ;;
*)
    echo "$0: COHORT_APPARMOR=$COHORT_APPARMOR: expected on or off" >&2
    exit 2
    ;;
esac
apparmor=
if [ -e "$dir/apparmor" ]; then apparmor=1; fi
if [ "${COHORT_NAMES:-}" ]; then echo "$COHORT_NAMES" >"$dir/names"; fi
aliases=$(<"$dir/names")

# Prints the section [http] of the host $1.
http() {
    local host=${1##*@} listen=0.0.0.0
    if [[ $host =~ ^[0-9.]+$ ]]; then listen=$host; elif [[ $host == *:* ]]; then listen="[$host]"; fi
    echo "[http]"
    if [ -e "$dir/http-open" ]; then echo "listen = \"$listen:7080\""; fi
    if [ "$aliases" ]; then echo "hosts = [$(toml "$aliases" | sed 's/,/", "/g')]"; fi
}

# Prints a cluster.toml for the folder $1, coordinator $2 and worker $3.
config() {
    cat <<TOML
[cluster]
id = "ssh"
dir = $(toml "$1/state")
token_file = $(toml "$1/token")
$(if [ -e "$dir/offline" ]; then echo "offline = true"; fi)
[coordinator]
node = $2
members = [$members]
[worker]
name = "$3"
$(if [ "$3" ]; then cat "$dir/notices" "$dir/plaintext"; fi)
[store]
uri = $(toml "$store")
${account:+azure.account = $(toml "$account")}
[store.s3]
allow_http = $allow_http
$(<"$dir/s3.toml")
$(if [ -s "$dir/s3-ca.pem" ]; then echo "ca_bundle = $(toml "$1/s3-ca.pem")"; fi)
[tls]
ca = $(toml "$1/ca.pem")
certificate = $(toml "$1/host.pem")
key = $(toml "$1/host.key")
TOML
}

names=$(grep -o '"[^"]*"' <<<"$members" | sed 's/:[0-9]*"$//; s/[]["]//g' | paste -sd,)
cluster certs --output "$dir" --names "$names${aliases:+,$aliases}" >/dev/null
config "$dir" 1 "" >"$dir/cluster.toml"
# With roles on, the users of the projects run it, too.
install -m 755 "$(command -v cluster)" "$dir"
unit | sed '/^StateDirectory=/d' >"$dir/cohort@.service"

# Hosts that share a home also share the user's systemd units. So the unit runs this script, which finds the host's folder.
cat >"$dir/start.sh" <<'START'
# Prints the folder of this host, relative to ~/cohort, or nothing if it is not part of a cluster.
host_folder() {
    if is_local_disk; then
        echo .
        return
    fi
    for file in hosts/*/hostname; do
        if [ "$(cat "$file" 2>/dev/null)" = "$(uname -n)" ]; then dirname "$file"; fi
    done
}

is_local_disk() {
    case $(stat --file-system --format=%T .) in
    ext2* | xfs | btrfs | zfs | f2fs | tmpfs | overlayfs) return 0 ;;
    *) return 1 ;;
    esac
}

# Starts the coordinator or the worker, unless only other hosts run it.
start() {
    folder=$(host_folder)
    if [ -z "$folder" ] || { [ -e "$folder/services" ] && ! grep -qw "cohort@$1" "$folder/services"; }; then
        echo "this host, $(uname -n), runs no $1; if its hostname has changed, run \`cluster launch ssh\` again"
        exit 0
    fi
    cd "$folder" || exit
    exec ./cluster "$1" --config host.toml
}

if [ $# = 1 ]; then start "$1"; fi
START

# Runs on each host, in a temporary folder below ~/cohort. The arguments are the worker's name and the services.
cat >"$dir/install.sh" <<'INSTALL'
set -eu
name=$1
shift
services=("$@")
incoming=$PWD
# Fails if this host has another processor or an older glibc.
./cluster --version >/dev/null

cd ..
# Without arguments, this only defines functions.
set --
. "$incoming/start.sh"

folder=.
if ! is_local_disk; then
    folder=hosts/$name
    other_folder=$(host_folder)
    if [ "${other_folder:-$folder}" != "$folder" ]; then
        echo "$name: $PWD/$other_folder belongs to a host that also has the hostname \`$(uname -n)\`" >&2
        echo "hosts that share a home need different hostnames; if it is the same host, use its earlier name or delete that folder" >&2
        exit 2
    fi
    mkdir -p "$folder"
    uname -n >"$folder/hostname"

    # With earlier releases, all hosts kept their data in one folder, where it stays.
    if [ -d "state/worker-$name" ] && [ ! -e "$folder/state" ]; then ln -s ../../state "$folder/state"; fi
    if grep -qsx "name = \"$name\"" host.toml; then rm -f host.toml token host.pem host.key; fi
fi
mv -f "$incoming/start.sh" .
mv -f "$incoming"/{cluster,host.toml,ca.pem,s3-ca.pem,token,host.pem,host.key} "$folder"
echo "${services[*]}" >"$folder/services"
cd "$folder"

if [ "$(id -u)" = 0 ]; then
    units=/etc/systemd/system user=--system
    working_dir=%h/cohort
    if [ "$folder" != . ]; then working_dir+=/$folder; fi
    # SELinux does not let a system service start a program in a home.
    program=/usr/local/bin/cluster
    if [ -e "$program" ] && ! cmp -s cluster "$program"; then echo "$name: replacing $program" >&2; fi
    if ! { install -D -m 755 cluster "$program.new" && mv -f "$program.new" "$program"; }; then
        echo "$name: cannot write $program, so the services use $PWD/cluster" >&2
        program=$PWD/cluster
    fi
    command="$program %i --config host.toml"
    as_root=()
else
    units=$HOME/.config/systemd/user user=--user
    working_dir=%h/cohort
    program=$PWD/cluster
    command="/bin/sh %h/cohort/start.sh %i"
    as_root=(sudo --non-interactive)
    # The user's services also run while the user is not logged in.
    loginctl enable-linger
fi

if [ "${APPARMOR:-}" ] && grep -qsx 1 /proc/sys/kernel/apparmor_restrict_unprivileged_userns; then
    if ! "${as_root[@]}" "$program" doctor --install-apparmor-profile >/dev/null; then
        echo "$name: warning: the AppArmor profile is not installed, so images and /opt/ml may not work" >&2
        echo "on that host, run \`sudo $program doctor --install-apparmor-profile\`, and restart cohort@worker" >&2
    fi
fi

mkdir -p "$units"
sed "s|^WorkingDirectory=.*|WorkingDirectory=$working_dir|; s|^ExecStart=.*|ExecStart=$command|" \
    "$incoming/cohort@.service" >"$units/cohort@.service"
systemctl "$user" daemon-reload
systemctl "$user" enable --quiet "${services[@]}"
systemctl "$user" restart "${services[@]}"
if [ "${WAIT:-}" ]; then
    echo "waiting for the coordinators to elect a leader" >&2
    until COHORT_COORDINATOR_TIMEOUT=0s ./cluster --config host.toml workers >/dev/null 2>&1; do
        if ((SECONDS > 180)); then
            echo "the cluster does not respond: see \`journalctl $user -u cohort@coordinator\` on the first hosts" >&2
            echo "only if the earlier coordinators and their disks are gone for good: launch from an empty folder" >&2
            exit 5
        fi
        sleep 1
    done
fi
INSTALL

# Prints the name of the worker on the host $1.
worker() {
    local name=${1##*@}
    sed 's/[^a-z0-9]/-/g; s/^-*//' <<<"${name,,}" | cut -c-63 | sed 's/-*$//'
}

# The last host that has the token waits until the cluster answers.
last=${*: -1}
# Before any coordinator is restarted.
if [ "${COHORT_IDENTITIES:-}" = on ] || [ -e "$dir/identities" ]; then
    last=
    for host; do
        if [[ $members != *"address = $(address "$host")"* ]]; then
            cluster --config "$dir/cluster.toml" certs --output "$dir" --workers "$(worker "$host")" >/dev/null
        else
            last=$host
        fi
    done
    touch "$dir/identities"
fi

for host; do
    name=$(worker "$host") node=1 services=cohort@worker
    before=${members%%"address = $(address "$host")"*}
    if [ "$before" != "$members" ]; then
        node=${before##*node = } node=${node%%,*} services="cohort@coordinator $services"
    fi
    { config . "$node" "$name" && http "$host"; } >"$dir/host.toml"
    wait=
    if [ "$host" = "$last" ]; then wait=1; fi
    secrets=(token host.pem host.key)
    if [ -e "$dir/identities" ] && [ "$services" = cohort@worker ]; then
        secrets=(--transform 's/^worker-.*\.token$/token/;s/^worker-.*\./host./' "worker-$name".{token,pem,key})
    fi
    incoming=cohort/.incoming-$name
    install="cd $incoming && tar -xzp --no-same-owner && WAIT=$wait APPARMOR=$apparmor bash install.sh $name $services"
    # NFS cannot delete the folder while the script is open, so the script cannot do that itself.
    remote_command="sh -c 'mkdir -p $incoming && ($install); status=\$?; rm -rf $incoming; exit \$status'"
    # shellcheck disable=SC2029
    tar -C "$dir" -I 'gzip -1' -c cluster cohort@.service install.sh start.sh host.toml ca.pem s3-ca.pem "${secrets[@]}" |
        ssh -- "$host" "$remote_command"
    echo "$host: $services"
done
echo "$members" >"$dir/members"
printf 'now: export COHORT_CONFIG=%q; cluster workers\n' "$dir/cluster.toml"
