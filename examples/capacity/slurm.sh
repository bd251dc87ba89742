#!/bin/bash
# The hook of `cluster capacity … slurm [OPTION OF SBATCH…]`: each machine is a Slurm job on one node, which runs a worker.
# The nodes need `cluster` at the same path as this host. The job's log is NAME.out in the current folder.
set -euo pipefail
verb=${*: -2:1} name=${*: -1} options=("${@:1:$#-2}")

case $verb in
list) squeue --me --noheader --states=PENDING,CONFIGURING,RUNNING,SUSPENDED --format=%j ;;
stop) scancel --me --name="$name" ;;
start)
    size=()
    [ "$COHORT_CPUS" = 0 ] || size+=(--cpus-per-task="$COHORT_CPUS")
    [ "$COHORT_MEMORY_MIB" = 0 ] || size+=(--mem="${COHORT_MEMORY_MIB}M")
    [ "$COHORT_GPUS" = 0 ] || size+=(--gres=gpu:"$COHORT_GPUS")
    # Two minutes before the job's time is over, the worker gets SIGTERM, and its tasks save and move. The invitation is in
    # the script, because other users can see the arguments of a job.
    sbatch --job-name="$name" --output="$name.out" --nodes=1 --ntasks=1 --no-requeue --signal=B:TERM@120 \
        "${size[@]}" "${options[@]}" <<JOB
#!/bin/bash
unset COHORT_CONFIG COHORT_INVITATION
dir=\$(mktemp -d)
$(printf %q "$COHORT_PROGRAM") join - --dir "\$dir/cohort" $COHORT_WORKER_FLAGS <<<'$COHORT_INVITATION' &
trap 'kill -TERM \$! 2>/dev/null' TERM
while kill -0 \$! 2>/dev/null; do wait; done
rm -rf "\$dir"
JOB
    ;;
esac
