#!/usr/bin/env bash
# Injects faults during collective operations: killed, stopped and disconnected ranks, and ranks that call
# different operations. Runs CASES random cases of each kind and transport (default: 100, two to three
# minutes), checks time limits, and prints a Markdown table. Disconnecting ranks needs root and iproute2.
# The time limits assume a machine with little other load.
# Usage: benches/faults/faults.sh [CASES] [SEED]
set -euo pipefail
export COHORT_OFFLINE=1
cd "$(dirname "$0")/../.."
export COHORT_FAULTS=${1:-100}
[ $# -lt 2 ] || export COHORT_FAULTS_SEED=$2
cargo test --release -p cohort-collective --test faults --no-run
log=$(mktemp)
status=0
cargo test --release -p cohort-collective --test faults -- --nocapture --test-threads=1 2>&1 | tee "$log" || status=$?
printf '\n| fault | transport | cases | error, median | error, longest | next group, median | longest |\n'
printf '|---|---|---|---|---|---|---|\n'
grep '^| ' "$log"
echo "all lines are in $log"
exit "$status"
