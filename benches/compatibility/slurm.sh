#!/usr/bin/env bash
# A program reaches the time limit of a real Slurm, saves, is queued again and finishes. Takes about three minutes, because
# Slurm's limits are whole minutes. Needs root, and COHORT_TEST_SLURM from tests/tools/install.
# Usage: benches/compatibility/slurm.sh CLUSTER
set -euo pipefail
export COHORT_OFFLINE=1
if [ "${2:-}" != inside ]; then
    exec bash "$(dirname "$0")/../../tests/tools/with-slurm" bash "$0" "$(realpath "${1:?usage: $0 CLUSTER}")" inside
fi
cd "$(dirname "$SLURM_CONF")"
cat >count.py <<'PROGRAM'
import os, pathlib, signal, sys, time

state = pathlib.Path(os.environ["CLUSTER_CHECKPOINT_DIR"], os.environ["RANK"])
step = int(state.read_text()) if state.exists() else 0


def save(*_):
    time.sleep(10)
    state.write_text(str(step))
    print("saved step", step)
    sys.exit(0)


signal.signal(signal.SIGTERM, save)
print("begins at step", step)
while step < 100:
    time.sleep(1)
    step += 1
pathlib.Path(f"result-{os.environ['RANK']}").write_text(str(step))
PROGRAM
"$1" launch slurm --apply --option=--time=3 --option=--wait -- python3 count.py || true
cat slurm-1.out
scontrol show job 1 | grep -o 'JobState=[A-Z]*\|Restarts=[0-9]*\|TimeLimit=[0-9:]*'
grep -q 'begins at step [1-9]' slurm-1.out
[ "$(cat result-0 result-1)" = 100100 ]
echo "finished after $SECONDS s"
