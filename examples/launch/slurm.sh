#!/bin/bash
# Runs a program on all nodes of a Slurm job, one process per node:
#
#   sbatch --nodes=4 --gpus-per-node=8 --time=8:00:00 examples/launch/slurm.sh python3 train.py --epochs 10
#
# Start it in a folder that all nodes share. The program runs in that folder, with the processors, memory and GPUs of the
# job. Two minutes before its time is over, or when Slurm wants the nodes back, the processes get SIGTERM. The job is
# queued again, and the program continues with the files in CLUSTER_CHECKPOINT_DIR.
#
# Usage: slurm.sh [--store=URI] [--name=NAME] PROGRAM [ARGUMENT...]
#        slurm.sh [--store=URI] [--name=NAME] JOB.toml [OPTION OF cluster submit...]
#
# A later Slurm job with the same store and name continues the run. The AWS_* variables give access to S3.
# The changes to an image cannot be kept on a shared folder. They go to the node's COHORT_OVERLAY_DIR, TMPDIR or /var/tmp.
# COHORT_PLAINTEXT_DATA=true turns off the encryption between ranks, which a program on several nodes needs,
# as does a job file on several GPUs.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:TERM@120
set -euo pipefail
is_warned=''
trap 'is_warned=1' TERM

store='' run_name=''
while :; do
    case ${1:?expected a program or a job file} in
    --store=*) store=${1#*=} ;;
    --name=*) run_name=${1#*=} ;;
    *) break ;;
    esac
    shift
done
allow_http=false
if [[ ${AWS_ENDPOINT_URL_S3:-${AWS_ENDPOINT_URL:-${AWS_ENDPOINT:-}}} == http:* ]]; then allow_http=true; fi

cluster_id=slurm-$SLURM_JOB_ID
# --resume starts the run, continues it, or does nothing if it has succeeded. So every start uses the same command.
if [[ $1 == *.toml ]]; then
    start=(cluster submit --resume --follow ${run_name:+--set "name='$run_name'"} "$@")
    resources="slots = ${SLURM_CPUS_PER_TASK:-0}"
    # The ranks of a job file save when their workers leave.
    worker_exit_seconds=100
else
    start=(cluster run --resume --name "${run_name:-$cluster_id}" --ranks "$SLURM_JOB_NUM_NODES" --shared-folder
        ${OMP_NUM_THREADS:+--env OMP_NUM_THREADS} -- "$@")
    # Slurm chooses the GPUs: the program keeps its CUDA_VISIBLE_DEVICES.
    resources=$'slots = 1\ngpus = 0'
    worker_exit_seconds=15
fi

dir=$PWD/.cohort/$cluster_id
export COHORT_CONFIG=$dir/cluster.toml
port=${COHORT_PORT:-$((10000 + SLURM_JOB_ID % 10000))}
# The name of a node need not be known to DNS.
host=$(scontrol show node "$SLURMD_NODENAME" | sed -n 's/.*NodeAddr=\([^ ]*\).*/\1/p')
if [[ $host == *:* ]]; then host="[$host]"; fi

# Prints $1 as a string of TOML.
toml() { printf '"%s"' "$(printf %s "$1" | sed -z 's/["\\]/\\&/g; s/\n/\\n/g')"; }

cluster certs --output "$dir/tls" >/dev/null
cat >"$COHORT_CONFIG" <<TOML
[cluster]
id = "$cluster_id"
dir = $(toml "$dir")
token_file = $(toml "$dir/tls/token")
[coordinator]
members = [{ node = 1, address = "$host:$port" }]
[worker]
$resources
plaintext_data = ${COHORT_PLAINTEXT_DATA:-false}
stop_timeout = "90s"
[store]
uri = $(toml "$store")
s3.allow_http = $allow_http
[http]
listen = "127.0.0.1:0"
[tls]
ca = $(toml "$dir/tls/ca.pem")
certificate = $(toml "$dir/tls/host.pem")
key = $(toml "$dir/tls/host.key")
TOML

cluster coordinator &
coordinator=$!
# The client comes before the workers, so that it misses nothing.
until cluster status >/dev/null 2>&1; do
    kill -0 "$coordinator"
    sleep 0.5
done
"${start[@]}" &
client=$!
# Ranks follow the order of the workers' names, so RANK is SLURM_PROCID.
# shellcheck disable=SC2016
srun --overlap --ntasks="$SLURM_JOB_NUM_NODES" --ntasks-per-node=1 --cpu-bind=none --export=ALL --kill-on-bad-exit \
    ${SLURM_CPUS_PER_TASK:+--cpus-per-task="$SLURM_CPUS_PER_TASK"} bash -c '
    # With this variable, Lightning would not start a process for each GPU.
    if [ "$SLURM_NTASKS" = 1 ]; then unset SLURM_NTASKS; fi
    node=${SLURMD_NODENAME,,} node=${node//[^a-z0-9]/}
    exec cluster worker --name "$(printf %05d-%.50s "$SLURM_PROCID" "$node")"' &
workers=$!

code=0
[ "$is_warned" ] || wait -n "$client" "$workers" "$coordinator" || code=$?
trap '' TERM

if [[ $(squeue --noheader --jobs="$SLURM_JOB_ID" --format=%T || echo RUNNING) != RUNNING ]]; then
    # Slurm ends the job itself, and has sent SIGTERM to every process. They need time to save.
    kill -KILL "$client" 2>/dev/null || true
    wait "$workers" || true
    exit 143
fi
continues=''
if [ "$is_warned" ] || kill -0 "$client" 2>/dev/null; then
    # The time is nearly over, or Slurm has asked the workers to leave, or something has failed.
    if [ "$is_warned" ] || [ "$code" = 0 ]; then continues=1; fi
    # After five minutes, all workers have long connected.
    if [[ $1 == *.toml && $is_warned && $SECONDS -gt 300 && $(cluster queue --json) == *'"cause":"capacity"'* ]]; then
        echo "error: the job does not fit this allocation, so it is not queued again; check resources.ranks" >&2
        continues=''
    fi
    # `cluster run` stops its program and waits until that has saved. `cluster submit` just ends.
    kill -TERM "$client" 2>/dev/null || true
    code=0
    wait "$client" || code=$?
fi
# After a signal to srun itself, it would kill the workers.
if kill -0 "$workers" 2>/dev/null && scancel --signal=TERM "$SLURM_JOB_ID"; then
    timeout "$worker_exit_seconds" tail --sleep-interval=0.1 --pid="$workers" -f /dev/null || true
fi
kill -TERM "$coordinator" 2>/dev/null || true
wait "$coordinator" || true
if [ "$continues" ] && [ "$code" != 0 ]; then
    if [[ $(squeue --noheader --jobs="$SLURM_JOB_ID" --format=%l) == [0-2]:?? ]]; then
        echo "error: with so short a --time the program is stopped at each start; ask for more than 3 minutes" >&2
    else
        scontrol requeue "$SLURM_JOB_ID"
    fi
fi
exit "$code"
