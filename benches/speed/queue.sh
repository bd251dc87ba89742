#!/usr/bin/env bash
# Plays a made-up trace of 10,000 jobs on 1,000 GPUs through the leader's decisions, with quotas and in the order of
# arrival. JOBS, GPUS and SEED change the trace; COMPARE=0 leaves the order of arrival out.
set -euo pipefail
export COHORT_OFFLINE=1
cd "$(dirname "$0")/../.."
# With `-p cohort`, the dependencies are those of a release build, and are not built again.
exec cargo test --release -p cohort -p cohort-coordinator-core --test decisions large_trace -- --ignored --nocapture
