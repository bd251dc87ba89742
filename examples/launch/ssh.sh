#!/bin/bash
# Starts a cluster on hosts that ssh reaches:
#
#   examples/launch/ssh.sh s3://bucket/cohort gpu1 gpu2 admin@gpu3
#
# The store is a bucket, or a folder that all hosts share, such as file:///shared/cohort. With three hosts or more, the first
# three run coordinators. systemd starts the cluster again when a host restarts. Run the script again to update
# `cluster`, or with more hosts to add workers: the coordinators stay the same.
# The hosts get the keys, the region, the endpoint and the certificate authority of S3 from the AWS_* variables of this
# shell, and COHORT_OFFLINE.
# COHORT_NAMES has more names of the coordinators, separated by commas, such as that of a load balancer.
# COHORT_IDENTITIES=on gives the hosts without a coordinator their own identity instead of the token, also in later runs.
# The cluster must run then, with roles on.
# COHORT_NOTICES=aws, gcp or azure makes the workers watch for the spot notices of that cloud; `off` ends that.
# COHORT_PLAINTEXT_DATA=true turns off the encryption between ranks, which built-in jobs on several GPUs need.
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
# Everything is in ~/cohort, so that an ordinary user can install it, too.
unit | sed '/^StateDirectory=/d; s|^WorkingDirectory=.*|WorkingDirectory=%h/cohort|
    s|^ExecStart=.*|ExecStart=%h/cohort/cluster %i --config host.toml|' >"$dir/cohort@.service"

# Runs on each host. An ordinary user's services also run while the user is not logged in.
cat >"$dir/install.sh" <<'INSTALL'
set -eu
# Fails if this host has another processor or an older glibc.
./cluster --version >/dev/null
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
if [ "${WAIT:-}" ]; then
    echo "waiting for the coordinators to elect a leader" >&2
    until ./cluster --config host.toml workers >/dev/null 2>&1; do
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
    # shellcheck disable=SC2029
    tar -C "$dir" -I 'gzip -1' -c cluster cohort@.service install.sh host.toml ca.pem s3-ca.pem "${secrets[@]}" |
        ssh -- "$host" "mkdir -p cohort && cd cohort && tar -xzp --no-same-owner && WAIT=$wait bash install.sh $services"
    echo "$host: $services"
done
echo "$members" >"$dir/members"
printf 'now: export COHORT_CONFIG=%q; cluster workers\n' "$dir/cluster.toml"
