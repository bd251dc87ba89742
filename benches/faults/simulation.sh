#!/usr/bin/env bash
# Plays many seeds of the simulation of the control plane on all cores, in a release build. It fails if a seed does.
#   benches/faults/simulation.sh [SEEDS [FIRST]]    by default, 10,000 seeds from 0
#   benches/faults/simulation.sh FILE               replays the steps that a failure has printed
set -euo pipefail
[[ ${1:-} != -* ]] || exec sed -n '2,4s/^# //p' "$0"
if [[ -f ${1:-} ]]; then
    SIMULATION_STEPS=$(realpath "$1")
    export SIMULATION_STEPS
else
    export SIMULATION_SEEDS=${1:-10000} SIMULATION_FIRST=${2:-0}
fi
cd "$(dirname "$0")/../.."
# With `-p cohort`, the dependencies are those of a release build, and are not built again.
cargo test --release --locked -p cohort -p cohort-coordinator-core --test decisions simulation::many_seeds -- --ignored --nocapture || exit 1
