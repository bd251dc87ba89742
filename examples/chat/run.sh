#!/usr/bin/env bash
# Fine-tunes a small language model, shows its answers before and after, and opens a chat with it.
set -euo pipefail
cd "$(dirname "$0")"

if ! command -v cluster >/dev/null; then
    echo "error: there is no \`cluster\` on the PATH: install Cohort first" >&2
    exit 1
fi

if ! cluster workers >/dev/null 2>&1; then
    echo "Starting a cluster in this folder. It stops when the chat ends."
    mkdir -p .cohort
    # In a session of its own, so that Ctrl-C stops an answer and not the cluster.
    setsid cluster up >.cohort/up.log 2>&1 </dev/null &
    up=$!
    trap 'kill $up 2>/dev/null && wait $up' EXIT
    until cluster workers >/dev/null 2>&1; do
        kill -0 $up 2>/dev/null || { cat .cohort/up.log >&2; exit 1; }
        sleep 0.2
    done
fi

# The job imports the model. A second run uses the job of the first.
if ! cluster job bikes >/dev/null 2>&1; then
    cluster submit job.toml --follow
elif ! cluster follow bikes; then
    cluster resume bikes --follow
fi
cluster deploy bikes

# `base` is the same model without its adapter.
while read -r question; do
    printf '\n%s\n  before: ' "$question"
    cluster chat bikes --adapter base --temperature 0 --max-tokens 100 <<<"$question"
    printf '  after:  '
    cluster chat bikes --temperature 0 --max-tokens 100 <<<"$question"
done <questions.txt

echo
cluster chat bikes --temperature 0
