"""Creates a notebook's virtual environment.

The environment can import the packages that all notebooks on a host share, but pip modifies only its own packages.
"""

import json
import os
import re
import shlex
import sys
import venv
from collections.abc import Mapping
from pathlib import Path

# The folder in which Python finds this package.
PACKAGE_ROOT = str(Path(__file__).parents[2])
# Variables to hide from user code. They would make libraries mistake a kernel for a training rank, and the contents
# of the model folder would be registered as a model.
COMMAND_ONLY_VARIABLES = re.compile(
    "(PET|TORCHELASTIC|GROUP|ROLE|MASTER)_.*|(LOCAL_|NODE_)?(RANK|WORLD_SIZE)|CLUSTER_MODEL_DIR"
    "|PYTHONSAFEPATH|PYTHONDONTWRITEBYTECODE"
)


def create(folder: Path) -> Path:
    """Creates a virtual environment on top of the running one, and returns its interpreter."""
    venv.create(folder, clear=True, symlinks=True)
    python = folder / "bin/python"
    site_packages = next(folder.glob("lib/python*/site-packages"))
    shared_paths = [path for path in sys.path if path.endswith("-packages")]
    (site_packages / "shared.pth").write_text(
        "".join(f"import site; site.addsitedir({it!a})\n" for it in shared_paths)
    )

    # Shadow the shared executables, which would use the shared interpreter.
    for name, module in {"pip": "pip", "pip3": "pip", "ipython": "IPython"}.items():
        wrapper = python.with_name(name)
        wrapper.write_text(f'#!/bin/sh\nexec {shlex.quote(str(python))} -m {module} "$@"\n')
        wrapper.chmod(0o755)

    kernel_dir = folder / "share/jupyter/kernels/python3"
    kernel_dir.mkdir(parents=True)
    argv = [str(python), "-m", "ipykernel_launcher", "-f", "{connection_file}"]
    spec = {"argv": argv, "display_name": "Python 3", "language": "python"}
    (kernel_dir / "kernel.json").write_text(json.dumps(spec | {"metadata": {"debugger": True}}))
    for logo in Path(sys.prefix, "share/jupyter/kernels/python3").glob("logo-*"):
        (kernel_dir / logo.name).write_bytes(logo.read_bytes())
    return python


def build_variables(folder: Path, base_variables: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment variables for user code in the virtual environment `folder`."""
    environ = {
        name: value
        for name, value in base_variables.items()
        if not COMMAND_ONLY_VARIABLES.fullmatch(name)
    }
    paths = environ.pop("PYTHONPATH", "").split(os.pathsep)
    if paths := [path for path in paths if path not in ("", PACKAGE_ROOT)]:
        environ["PYTHONPATH"] = os.pathsep.join(paths)

    return environ | {
        "VIRTUAL_ENV": str(folder),
        "PATH": f"{folder}/bin:{environ.get('PATH', os.defpath)}",
        "JUPYTER_PATH": f"{folder}/share/jupyter:{sys.prefix}/share/jupyter",
        "JUPYTER_CONFIG_PATH": f"{folder}/etc/jupyter:{sys.prefix}/etc/jupyter",
        "JUPYTERLAB_DIR": f"{sys.prefix}/share/jupyter/lab",
        "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    }
