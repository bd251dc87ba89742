#!/usr/bin/env bash
# Measures how long the leader's decisions take with 1,000 running and 10,000 queued jobs, without network
# and disk.
set -euo pipefail
export COHORT_OFFLINE=1
cd "$(dirname "$0")/../.."
# With `-p cohort`, the dependencies are those of a release build, and are not built again.
exec cargo test --release -p cohort -p cohort-coordinator-core --test decisions load -- --ignored --nocapture
