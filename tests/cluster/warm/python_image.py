"""Builds an image with the system's Python, in the format of `docker save`."""

import hashlib
import io
import json
import platform
import re
import subprocess
import tarfile
from pathlib import Path

SYSTEM_PYTHON = "/usr/bin/python3"
# The shell stays the script's parent, and passes on a variable, a search path and a descriptor.
ENTRY_POINT = 'trap : TERM; export FROM_ENTRY_POINT=1 PYTHONPATH=$PYTHONPATH:/site-packages; "$@" 7>&1; exit $?'
# Like SageMaker's toolkit, this replaces the script's PYTHONPATH with its own search path.
MOCK_TOOLKIT = f"""#!{SYSTEM_PYTHON}
import os, subprocess, sys
import sagemaker_training.environment
os.environ["PYTHONPATH"] = ":".join(sys.path)
sys.exit(subprocess.call([sys.executable, "probe.py"], cwd="/opt/ml/code", close_fds=False))
"""


def build_image(folder: Path, packages: Path) -> None:
    query = [SYSTEM_PYTHON, "-c", "import os; print(os.__file__)"]
    library = Path(subprocess.check_output(query, text=True).strip()).parent
    programs = [SYSTEM_PYTHON, "/bin/sh"]
    linked = subprocess.check_output(["ldd", *programs, *library.glob("lib-dynload/*")], text=True)

    def skip_unused(entry):
        return None if re.search(r"/(test|config-.*|sitecustomize\.py)$", entry.name) else entry

    folder.mkdir()
    with tarfile.open(folder / "layer.tar", "w", dereference=True) as layer:
        for path in {*programs, *re.findall(r"(/\S+) \(0x", linked), library}:
            layer.add(path, filter=skip_unused)
        layer.add(packages, "site-packages")

        toolkit = {
            "usr/bin/train": MOCK_TOOLKIT,
            "site-packages/sagemaker_training/environment.py": "",
        }
        for name, text in toolkit.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text)
            entry.mode = 0o755
            layer.addfile(entry, io.BytesIO(text.encode()))

    digest = hashlib.sha256((folder / "layer.tar").read_bytes()).hexdigest()
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "config": {"Entrypoint": ["/bin/sh", "-c", ENTRY_POINT, "sh"]},
        "rootfs": {"diff_ids": [f"sha256:{digest}"]},
    }
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "manifest.json").write_text(
        json.dumps([{"Config": "config.json", "Layers": ["layer.tar"]}])
    )
