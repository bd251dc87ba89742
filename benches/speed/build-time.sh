#!/usr/bin/env bash
# The CPU time of a command from an empty target folder, at this commit and at another, in turns.
# Usage: benches/speed/build-time.sh COMMIT ROUNDS COMMAND...     for example: benches/speed/build-time.sh 2e51e9c 1 bash tests/run
set -euo pipefail
cd "$(dirname "$0")/../.."
[ $# -ge 3 ] || { echo "usage: benches/speed/build-time.sh COMMIT ROUNDS COMMAND..." >&2; exit 2; }
other=$1 rounds=$2
shift 2
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
unset CARGO_TARGET_DIR

# Prints the seconds of CPU time that the command needs in a fresh clone of a commit.
seconds() {
    rm -rf "$work/clone" "$work/cache"
    git clone -q . "$work/clone"
    git -C "$work/clone" checkout -q "$(git rev-parse "$1")"
    local TIMEFORMAT='%U %S'
    (
        cd "$work/clone" && cargo fetch -q --locked &&
            { time COHORT_TEST_CACHE=$work/cache XDG_CACHE_HOME=$work/cache/downloads "${@:2}" >"$work/log" 2>&1; } 2>"$work/time"
    ) || { tail -n 50 "$work/log" >&2; return 1; }
    awk '{ print $1 + $2 }' "$work/time"
}

for round in $(seq "$rounds"); do
    theirs=$(seconds "$other" "$@")
    ours=$(seconds HEAD "$@")
    echo "round $round: $ours s here, $theirs s at $other" >&2
    awk "BEGIN { print $ours / $theirs }"
done | sort -n | awk '{ r[NR] = $1 } END { if (NR) printf "ratio %.2f (%.2f to %.2f)\n", (r[int((NR + 1) / 2)] + r[int(NR / 2) + 1]) / 2, r[1], r[NR] }'
