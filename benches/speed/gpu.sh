#!/usr/bin/env bash
# Tests and measures Cohort on a host with NVIDIA's GPUs, within 75 minutes, and writes one report in Markdown.
#
# Usage: benches/speed/gpu.sh [--program CLUSTER] [--pytorch VENV] [--model NAME] [--folder FOLDER] [--stand-ins]
#   --program    a build of Cohort; default: a release build of this checkout
#   --pytorch    an environment that has PyTorch; default: a new one
#   --model      the model to serve, on Hugging Face or in a folder; it must fit twice on a GPU
#   --folder     for the packages, the logs and report.md, about 40 GB; default: target/gpu
#   --stand-ins  tries this script without a GPU, with tiny sizes behind tests/gpu
#
# If a part fails, the others go on. The same command then repeats only the parts that have not succeeded.
set -uo pipefail
root=$(realpath "$(dirname "$0")/../..")
fail() { echo "error: $*" >&2; exit 2; }

program='' pytorch='' model='' work=$root/target/gpu stand_ins=''
while (($#)); do
    case $1 in
    --stand-ins) stand_ins=1; shift; continue ;;
    -h | --help) sed -n '2,11s/^# \?//p' "$0"; exit ;;
    --program | --pytorch | --model | --folder) [[ ${2:-} ]] || fail "$1 needs a value; see --help" ;;&
    --program) program=$(realpath -m "$2"); [[ -f $2 && -x $2 ]] || fail "\`$2\` is not a program" ;;
    --pytorch) pytorch=$(realpath -m "$2"); [[ -x $2/bin/python ]] || fail "\`$2\` has no bin/python" ;;
    --model) model=$2; [[ ! -d $2 ]] || model=$(realpath "$2") ;;
    --folder) work=$(realpath -m "$2") ;;
    *) fail "unknown argument \`$1\`; see --help" ;;
    esac
    shift 2
done

if [[ $stand_ins ]]; then
    COHORT_CUDA_LIBRARIES=$(bash "$root/tests/gpu/build") || exit 2
    export COHORT_CUDA_LIBRARIES PATH=$root/tests/gpu:$PATH STANDIN_GPUS=${STANDIN_GPUS:-2}
    work=$work/stand-ins driver=${STANDIN_DRIVER_VERSION:-13000} architecture=${STANDIN_ARCHITECTURE:-90}
    driver=$((driver < 13000 ? 525 : 580))
else
    found=$(nvidia-smi --query-gpu=compute_cap,driver_version --format=csv,noheader 2>&1) ||
        fail "nvidia-smi finds no GPU (${found%%$'\n'*}); install NVIDIA's driver, or try --stand-ins"
    IFS=', ' read -r architecture driver < <(sort -n <<<"$found")
    architecture=${architecture/./}
    # Triton compiles against Python's headers, which the system's Python often lacks.
    export UV_PYTHON_PREFERENCE=${UV_PYTHON_PREFERENCE:-only-managed} UV_CACHE_DIR=${UV_CACHE_DIR:-$work/uv-cache}
    model=${model:-HuggingFaceTB/SmolLM2-1.7B-Instruct}
fi
# CUDA 13 needs driver 580 and a T4 or newer. The others are the last releases on PyPI for CUDA 12.
extra=cuda torch=2.15.0 vllm=0.36.0
((${driver%%.*} >= 580 && architecture >= 75)) || extra=cuda12 torch=2.10.0 vllm=0.19.1
precision=bf16
((architecture >= 80)) || precision=f32
gpus=$(nvidia-smi --query-gpu=index,name,memory.total,uuid --format=csv,noheader,nounits | cut -d, -f2)
count=$(wc -l <<<"$gpus")
[[ -z ${CUDA_VISIBLE_DEVICES:-} ]] || count=$(tr , '\n' <<<"$CUDA_VISIBLE_DEVICES" | wc -l)

mkdir -p "$work/install" && cd "$work" || exit 2
exec 9>lock
flock -n 9 || fail "another run uses \`$work\`; wait for it, or give another --folder"
export PATH=$PATH:$work/uv:$HOME/.cargo/bin UV_HTTP_TIMEOUT=300 HF_HUB_DISABLE_TELEMETRY=1 PYTHONUNBUFFERED=1
export root work program pytorch stand_ins extra torch vllm

say() { printf '[%02d:%02d] %s\n' $((SECONDS / 60)) $((SECONDS % 60)) "$*" >&2; }

# part FILE MINUTES COMMAND…: runs it in the background. FILE.md gets its output, and the cause if it fails.
part() {
    local file=$1 minutes=$2 name=${1##*/}
    [[ ! -e $file.done ]] || { say "$name: kept from an earlier run"; return; }
    say "$name: started, at most $minutes min"
    (
        # `timeout` ends all processes of the part, also when it is signalled itself.
        : >"$file.log"
        timeout -k 20 "${minutes}m" "${@:3}" </dev/null >"$file.md" 2>>"$file.log" &
        pid=$!
        trap 'kill $pid; wait; exit' TERM HUP
        tail -n +1 -f -s 0.2 --pid=$pid "$file.log" | sed -u "s/^/        $name: /" >&2 &
        wait $pid
        code=$?
        wait
        why="exit code $code"
        ((code)) || { touch "$file.done"; say "$name: done"; exit; }
        ((code != 124)) || why="not finished after $minutes min"
        say "$name: FAILED, $why"
        printf '\n**The part `%s` has failed: %s.** Its log ends with:\n\n```\n%s\n```\n\n' \
            "$name" "$why" "$(tail -n 15 "$file.log" | cut -c1-400)" >>"$file.md"
    ) 9>&- &
}

install_tools() {
    command -v uv >&2 || curl -LsSf https://astral.sh/uv/install.sh | UV_UNMANAGED_INSTALL=$work/uv sh >&2
    environment libraries
    # Rust and Triton need a C compiler.
    command -v cc >&2 || $([[ $EUID == 0 ]] || echo sudo -n) sh -c 'apt-get update -q && apt-get install -qy build-essential' >&2
}

environment() { [[ -x $1/bin/python ]] || uv venv -q --python "$([[ $stand_ins ]] && echo '>=3.11,<3.15' || echo 3.12)" "$1"; }

# Behind the stand-ins, packages for GPUs are only resolved.
packages() {
    environment "$1"
    uv pip install -q ${stand_ins:+--dry-run} --python "$1/bin/python" "${@:2}"
}

install_program() {
    [[ -z $program ]] || return 0
    RUSTUP_TOOLCHAIN=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' "$root/Cargo.toml")
    export RUSTUP_TOOLCHAIN
    command -v rustup >&2 || curl -LsSf https://sh.rustup.rs | sh -s -- -y --no-modify-path --default-toolchain none >&2
    rustup toolchain install --profile minimal --no-self-update "$RUSTUP_TOOLCHAIN" >&2
    cd "$root" && rustup run "$RUSTUP_TOOLCHAIN" cargo build --release --locked --bin cluster --target-dir target
}

install_libraries() { packages libraries -r "$root/pyproject.toml" --extra "$extra"; }

install_pytorch() {
    [[ -z $pytorch ]] || return 0
    if [[ $stand_ins ]]; then UV=$(command -v uv) bash "$root/benches/install-pytorch.sh" pytorch; fi
    packages pytorch "torch==$torch" numpy
}

install_vllm() {
    # The old release gets the dependencies of its time.
    [[ $extra == cuda ]] || export UV_EXCLUDE_NEWER=2026-05-01
    packages vllm "vllm==$vllm"
    # Without them, vLLM compiles these kernels at its start. The old release lacks the command.
    [[ $stand_ins || $extra != cuda ]] || VIRTUAL_ENV=$work/vllm PATH=$work/vllm/bin:$PATH timeout --foreground 5m vllm download-kernels >&2 || true
}

check() {
    echo '```'
    trap "echo '\`\`\`'" EXIT
    "$program" check gpu ${stand_ins:+--time 1s --max-size 1KiB}
}
export -f environment packages check install_{tools,program,libraries,pytorch,vllm}

report() {
    echo "## On $count ×$(head -n 1 <<<"$gpus")"
    [[ -z $stand_ins ]] || echo $'\n**No GPU was used. This run had stand-ins for NVIDIA\'s libraries, tiny sizes and PyTorch on the CPU. Its times and ratios mean nothing.**'
    echo
    echo "\`benches/speed/gpu.sh\` of commit $(git -C "$root" describe --always --dirty 2>/dev/null || echo unknown), $(date -u +%F): $build; driver $driver;"
    echo "$(OMP_NUM_THREADS='' nproc) cores of$(grep -m 1 'model name' /proc/cpuinfo | cut -d: -f2 | grep . || echo " $HOSTTYPE")."
    echo 'Both sides ran in turns. A cell has the median, and the least and the most. A ratio above 1 means that Cohort is faster.'
    cat install/*.md
    for title in 'check:Checks' 'train:Training beside PyTorch' 'kill:A killed rank' 'serve:Serving beside vLLM' \
        'deploy:An endpoint on vLLM' 'library:An algorithm on PyTorch'; do
        printf '\n### %s\n\n' "${title#*:}"
        cat "$results/${title%%:*}.md" 2>/dev/null || echo 'It has not run.'
        [[ $running != "${title%%:*}" ]] || echo $'\n**It was interrupted.**'
    done
}

finish() {
    report | sed "s|$work/||g; s|$root/||g" >report.md
    rm -rf scratch
    say "the report is $work/report.md"
    exit "$1"
}

build='a release build' results=none running=''
[[ -z $program ]] || build="a given build of $("$program" --version)"
trap 'trap "" INT HUP; kill $(jobs -p) 2>/dev/null; wait; say "interrupted; the same command continues"; finish 130' INT TERM HUP

# Cargo and uv know what is there already.
rm -f install/*
part install/tools 3 bash -eo pipefail -c install_tools
wait
for name in program libraries pytorch vllm; do part "install/$name" 20 bash -eo pipefail -c "install_$name"; done
wait
program=${program:-$root/target/release/cluster} pytorch=${pytorch:-$work/pytorch}
[[ -e install/program.done ]] || finish 1

# Results are kept only for the same program, peers, model and GPUs.
results=results/$({ cat "$program"; echo "$pytorch $model $driver $count $gpus"; } | sha256sum | cut -c1-12)
mkdir -p "$results"
export VIRTUAL_ENV=$work/libraries
measure=(libraries/bin/python "$root/benches/speed/gpu_parts.py" --cluster "$program" --pytorch "$pytorch" --vllm "$work/vllm"
    --model "$model" --gpus "$count" --precision "$precision" --folder "$work/scratch" ${stand_ins:+--stand-ins})
for limit in check:7 train:14 kill:5 serve:11 deploy:10 library:5; do
    running=${limit%:*} command=("${measure[@]}" "${limit%:*}")
    [[ $running != check ]] || command=(bash -c check)
    rm -rf scratch && mkdir scratch
    part "$results/$running" "${limit#*:}" "${command[@]}"
    wait
done
running=''
for log in install/*.log "$results"/*.log; do [[ -e ${log%.log}.done ]] || finish 1; done
finish 0
