#!/usr/bin/env bash
# Six clients create, replace, delete and read records while coordinators are killed, frozen and cut off, and one is
# replaced. Checks that each history is linearizable. A run has four faults and takes about ten seconds. The seed chooses
# faults and operations, but not their timing. Prints: seed, calls, writes, writes without an answer, faults.
# Usage: benches/faults/linearizable.sh [RUNS] [FIRST_SEED]
set -euo pipefail
export COHORT_OFFLINE=1
cd "$(dirname "$0")/../.."
COHORT_HISTORIES=${1:-100} COHORT_HISTORIES_SEED=${2:-1} cargo test --test cluster linearizable:: -- --nocapture --test-threads=1
