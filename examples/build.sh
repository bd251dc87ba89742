#!/usr/bin/env bash
# Builds `cluster` for the examples, with the same settings as `tests/run`, so that the two share one build.
set -euo pipefail
cd "$(dirname "$0")/.."

for tool in cargo cc; do
    if ! command -v "$tool" >/dev/null; then
        echo "error: \`$tool\` is not on the PATH. Install Rust (https://rustup.rs) and a C compiler, such as gcc." >&2
        exit 1
    fi
done

# Cargo reuses a crate only if it was compiled with the same wrapper.
if clippy-driver --version &>/dev/null; then
    export RUSTC_WORKSPACE_WRAPPER=clippy-driver
fi
# Incremental compilation would slow down the first build.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}

echo "Building with the development profile. For real work and for measurements, use: cargo build --release --locked"
cargo build --workspace --bin cluster --locked
