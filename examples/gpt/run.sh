#!/usr/bin/env bash
# The README's first command. It trains a GPT on three simulated hosts, takes away the leader, then one host, then all of
# them, and resumes from the store. The store is a folder here; docs/tutorials/multi-host.md does the same with S3.
# Usage: examples/gpt/run.sh [CLUSTER]    Without the path of the program, it builds one.
set -euo pipefail
example=$(realpath "$(dirname "$0")")

if [ $# = 0 ]; then
    cd "$example/../.."
    bash examples/build.sh
fi
cluster=$(realpath "${1:-${CARGO_TARGET_DIR:-target}/debug/cluster}")

work=$(mktemp -d "${TMPDIR:-/tmp}/cohort-gpt.XXXXXX")
cd "$work"
unset COHORT_DIR COHORT_KEY COHORT_PROJECT COHORT_LOG
export COHORT_CONFIG=$work/cluster.toml
coordinators=()
workers=()

heading() { printf '\n== %s\n' "$1"; }

# Repeats a command until it succeeds, for at most three minutes.
retry() {
    local deadline=$((SECONDS + 180))
    until "$@"; do
        if ((SECONDS > deadline)); then
            echo "error: timed out: $*" >&2
            exit 1
        fi
        sleep 0.5
    done
}

start_hosts() {
    for host in 1 2 3; do
        mkdir "host$host"
        (cd "host$host" && exec "$cluster" coordinator --node "$host") &>>"host$host/log" &
        coordinators[host]=$!
        (cd "host$host" && exec "$cluster" worker --name "host$host") &>>"host$host/log" &
        workers[host]=$!
    done
    disown -a
    for host in 1 2 3; do retry grep -o 'worker .* is ready' "host$host/log"; done
}

kill_hosts() { kill -KILL "${coordinators[@]}" "${workers[@]}" 2>/dev/null || true; }

clean_up() {
    local code=$?
    kill_hosts
    if [ "$code" != 0 ]; then tail host*/log >&2 || true; fi
    retry rm -rf "$work"
}
trap clean_up EXIT

has_exited() { ! kill -0 "$1" 2>/dev/null; }
leader() { "$cluster" status --json | grep -o '"leader":[0-9]' | head -1 | cut -d: -f2; }
saved_step() { "$cluster" checkpoints gpt 2>/dev/null | awk '$1 + 0 > step { step = $1 } END { print step + 0 }'; }
has_saved_after() { checkpoint_step=$(saved_step) && ((checkpoint_step > $1)); }

wait_for_next_checkpoint() {
    retry has_saved_after "$(saved_step)"
    echo "training has reached the checkpoint of step $checkpoint_step"
}

port=$((20000 + RANDOM % 9000))
"$cluster" certs --output tls >/dev/null
cat >cluster.toml <<TOML
cluster = { dir = "state", token_file = "tls/token" }
tls = { ca = "tls/ca.pem", certificate = "tls/host.pem", key = "tls/host.key" }
worker = { slots = 2, notices = { sources = ["file"], file = "spot-notice" } }
store.uri = "file://$work/store"
http.listen = "127.0.0.1:0"
coordinator.members = [
    { node = 1, address = "127.0.0.1:$((port + 1))" },
    { node = 2, address = "127.0.0.1:$((port + 2))" },
    { node = 3, address = "127.0.0.1:$((port + 3))" },
]
TOML

heading "Start three hosts, each with a coordinator and a worker"
start_hosts

heading "Train a GPT on 4 ranks: 2 data-parallel replicas of 2 pipeline stages"
# The last step is chosen later, so that a fast machine does not finish before the failures.
"$cluster" submit "$example/job.toml" --set stop.max_steps=1000000
wait_for_next_checkpoint

heading "Kill the Raft leader"
former_leader=$(retry leader)
kill -KILL "${coordinators[former_leader]}"
unset 'coordinators[former_leader]'
wait_for_next_checkpoint
echo "coordinator $(leader) has taken over from coordinator $former_leader"

heading "Send a spot notice to host1"
touch host1/spot-notice
retry has_exited "${workers[1]}"
unset 'workers[1]'
wait_for_next_checkpoint
"$cluster" workers

heading "Kill all hosts, and delete their disks"
retry has_saved_after 0
last_step=$((checkpoint_step + 300))
kill_hosts
retry rm -rf host1 host2 host3

heading "Start new hosts, and resume from the store on 2 ranks"
start_hosts
"$cluster" resume gpt --set resources.ranks=2 --set "stop.max_steps=$last_step" --follow | tee resumed.txt

heading "Serve the model"
"$cluster" deploy gpt
"$cluster" predict gpt --text "MENENIUS:" --max-tokens 23

heading "Compare with a run on 1 rank, without failures"
"$cluster" submit "$example/job.toml" --follow --set name=undisturbed --set "stop.max_steps=$last_step" \
    --set resources.ranks=1 --set parallel.pipeline=1 --set checkpoint.every_steps=0 | tee undisturbed.txt
digest=$(grep '^sha256' undisturbed.txt)
if ! grep -qx "$digest" resumed.txt; then
    echo "error: the weights of the two runs differ" >&2
    exit 1
fi
printf '\nThe weights of both runs are identical, bit for bit.\n'
