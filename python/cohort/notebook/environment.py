"""The Python of one notebook. It sees the packages that all notebooks of a host share, and pip changes only its own."""

import json
import os
import re
import shlex
import sys
import venv
from collections.abc import Mapping
from pathlib import Path

# The folder in which Python finds this package.
PACKAGE = str(Path(__file__).parents[2])
# Libraries would take a kernel for one rank of a training, and its model folder would be registered.
OF_COMMANDS = re.compile(
    "(PET|TORCHELASTIC|GROUP|ROLE|MASTER)_.*|(LOCAL_|NODE_)?(RANK|WORLD_SIZE)|CLUSTER_MODEL_DIR"
    "|PYTHONSAFEPATH|PYTHONDONTWRITEBYTECODE"
)


def create(folder: Path) -> Path:
    """Makes a new environment on top of the running one, and returns its Python."""
    venv.create(folder, clear=True, symlinks=True)
    python = folder / "bin/python"
    own = next(folder.glob("lib/python*/site-packages"))
    shared = [path for path in sys.path if path.endswith("-packages")]
    (own / "shared.pth").write_text(
        "".join(f"import site; site.addsitedir({it!a})\n" for it in shared)
    )
    # The shared programs of these names would use the shared Python.
    for name, module in {"pip": "pip", "pip3": "pip", "ipython": "IPython"}.items():
        program = python.with_name(name)
        program.write_text(f'#!/bin/sh\nexec {shlex.quote(str(python))} -m {module} "$@"\n')
        program.chmod(0o755)
    kernel = folder / "share/jupyter/kernels/python3"
    kernel.mkdir(parents=True)
    argv = [str(python), "-m", "ipykernel_launcher", "-f", "{connection_file}"]
    spec = {"argv": argv, "display_name": "Python 3", "language": "python"}
    (kernel / "kernel.json").write_text(json.dumps(spec | {"metadata": {"debugger": True}}))
    for logo in Path(sys.prefix, "share/jupyter/kernels/python3").glob("logo-*"):
        (kernel / logo.name).write_bytes(logo.read_bytes())
    return python


def variables(folder: Path, given: Mapping[str, str]) -> dict[str, str]:
    """The variables of a user's code in that environment."""
    found = {name: value for name, value in given.items() if not OF_COMMANDS.fullmatch(name)}
    paths = found.pop("PYTHONPATH", "").split(os.pathsep)
    if paths := [path for path in paths if path not in ("", PACKAGE)]:
        found["PYTHONPATH"] = os.pathsep.join(paths)
    return found | {
        "VIRTUAL_ENV": str(folder),
        "PATH": f"{folder}/bin:{found.get('PATH', os.defpath)}",
        "JUPYTER_PATH": f"{folder}/share/jupyter:{sys.prefix}/share/jupyter",
        "JUPYTER_CONFIG_PATH": f"{folder}/etc/jupyter:{sys.prefix}/etc/jupyter",
        "JUPYTERLAB_DIR": f"{sys.prefix}/share/jupyter/lab",
        "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    }
