#!/usr/bin/env bash
# Installs PyTorch for CPUs. The benchmarks compare Cohort with it, and the export tests load models with
# it. Needs 1.5 GB of disk space, about a minute, and a C compiler.
# Usage: benches/install-pytorch.sh VENV
set -euo pipefail
venv=${1:?usage: install-pytorch.sh VENV}
version=2.16.0
[[ $("$venv/bin/python" -c 'import torch; print(torch.__version__)' 2>/dev/null) == "$version"* ]] && exit 0
python3 -m venv "$venv"
pip() { "$venv/bin/pip" install -q --disable-pip-version-check --no-warn-conflicts "$@"; }
# `tests/run` has uv, which is faster.
[ -x "${UV:-}" ] && pip() { "$UV" pip install -q --python "$venv/bin/python" "$@"; }
pip --no-deps "torch==$version" nvidia-cuda-runtime==13.2.86 nvidia-cuda-cupti==13.2.86
pip filelock typing-extensions -U setuptools sympy networkx jinja2 fsspec numpy safetensors

# PyTorch is linked against another 3 GB of GPU libraries, which it does not call without a GPU. Replace them
# with empty libraries, and one library that has an empty function for each symbol that PyTorch needs.
lib=$("$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))')/torch/lib
for name in $(ldd "$lib"/libtorch_{cuda,python}.so | awk '/not found/ { print $1 }' | sort -u); do
    cc -shared -x c /dev/null -Wl,-soname,"$name" -o "$lib/$name"
done
nm -D --undefined-only "$lib"/libtorch_{cuda,nvshmem,python}.so |
    sed -nE 's/^ *U ((cublas|cudnn|cufft|cuFile|cusparse|nccl|nvrtc|nvshmem)\w*).*/void \1(void) {}/p' |
    sort -u | cc -shared -x c - -Wl,-soname,libcufile.so.0 -o "$lib/libcufile.so.0"
"$venv/bin/python" -c 'import torch'
