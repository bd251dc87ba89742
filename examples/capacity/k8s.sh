#!/bin/bash
# The hook of `cluster capacity … k8s [OPTION OF KUBECTL…]`: each machine is a pod like those of the StatefulSet `cohort-worker`
# of `cluster launch k8s`, which can have 0 replicas. COHORT_K8S_TEMPLATE names another one, such as deployment/big-worker.
set -euo pipefail
verb=${*: -2:1} name=${*: -1} kubectl=(kubectl "${@:1:$#-2}")

case $verb in
list)
    "${kubectl[@]}" get pods --selector="cohort-pool=$name" --field-selector=status.phase!=Failed,status.phase!=Succeeded \
        --output='jsonpath={.items[*].metadata.name}'
    ;;
stop) "${kubectl[@]}" delete pod "$name" --ignore-not-found --wait=false ;;
start)
    spec=$("${kubectl[@]}" get "${COHORT_K8S_TEMPLATE:-statefulset/cohort-worker}" --output='jsonpath={.spec.template.spec}')
    # A pool of Kubernetes' own autoscaler then gets a node for the pod.
    limits="\"nvidia.com/gpu\": \"$COHORT_GPUS\""
    [ "$COHORT_CPUS" = 0 ] || limits+=", \"cpu\": \"$COHORT_CPUS\""
    [ "$COHORT_MEMORY_MIB" = 0 ] || limits+=", \"memory\": \"${COHORT_MEMORY_MIB}Mi\""
    changes="[
        {\"op\": \"add\", \"path\": \"/spec/containers/0/args\", \"value\": [\"${COHORT_WORKER_FLAGS// /\", \"}\"]},
        {\"op\": \"add\", \"path\": \"/spec/containers/0/resources\", \"value\": {\"limits\": {$limits}}}
    ]"
    printf '{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "%s", "labels": {"cohort-pool": "%s"}}, "spec": %s}' \
        "$name" "${name%-*}" "$spec" |
        "${kubectl[@]}" patch --local --filename=- --type=json --patch="$changes" --output=json |
        "${kubectl[@]}" create --filename=-
    ;;
esac
