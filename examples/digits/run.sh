#!/usr/bin/env bash
# Builds `cluster`, trains a model with two ranks, and uses it.
set -euo pipefail
cd "$(dirname "$0")/../.."

target=${CARGO_TARGET_DIR:-target}
cluster=$target/debug/cluster
cat <<TEXT
Building $cluster with the development profile. It is ready soonest, and the arithmetic of training is optimised.
The coordinator and the servers are not. For real work and for measurements, build $target/release/cluster:
  cargo build --release --locked

TEXT
# A first build is quicker if it keeps nothing for the next edit.
CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0} cargo build --locked

run=$(mktemp -d "${TMPDIR:-/tmp}/cohort-digits.XXXXXX")
"$cluster" submit --local --dir "$run" examples/digits/job.toml

model=$(dirname "$(find "$run/store/jobs/digits/model" -name model.safetensors)")
printf '\nThis image was not used for training. What is it?\n'
python3 - 2>/dev/null <<'PY' || true
import json
pixels = json.load(open("examples/digits/sample.json"))["pixels"]
for row in range(8):
    print("  " + "".join(" .:-=+*#%@"[min(9, int(p * 9 / 16))] * 2 for p in pixels[8 * row:8 * row + 8]))
PY
"$cluster" predict "$model" --input examples/digits/sample.json
