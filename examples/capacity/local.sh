#!/bin/bash
# A hook whose machines are processes on this host. Try `cluster capacity --share-token --max 3 -- examples/capacity/local.sh FOLDER`.
# For a cloud, replace the three cases by its commands that list, delete and create machines.
set -euo pipefail
folder=$1 verb=$2 name=$3
mkdir -p "$folder"

case $verb in
list)
    for file in "$folder"/*.pid; do
        if [ -e "$file" ] && kill -0 "$(<"$file")" 2>/dev/null; then basename "$file" .pid; fi
    done
    ;;
stop)
    kill "$(<"$folder/$name.pid")"
    rm "$folder/$name.pid"
    ;;
start)
    # shellcheck disable=SC2086
    env -u COHORT_CONFIG -u COHORT_INVITATION "$COHORT_PROGRAM" join - --dir "$folder/$name" $COHORT_WORKER_FLAGS \
        <<<"$COHORT_INVITATION" &>"$folder/$name.log" &
    echo $! >"$folder/$name.pid"
    ;;
esac
