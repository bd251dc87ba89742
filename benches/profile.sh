#!/usr/bin/env bash
# Builds a release and shows where the time of a training step goes; see step_profile.py.
# Usage: benches/profile.sh JOB.toml [--set KEY=VALUE …]
# To profile a binary that is built already, set CLUSTER to its path.
set -euo pipefail
export COHORT_OFFLINE=1
root=$(dirname "$0")/..
[ -n "${CLUSTER:-}" ] || cargo build --release --manifest-path "$root/Cargo.toml"
exec python3 "$root/benches/step_profile.py" "${CLUSTER:-${CARGO_TARGET_DIR:-$root/target}/release/cluster}" "$@"
