"""Prepares a notebook and becomes its JupyterLab.

The user's files are the checkpoint folder, and Jupyter's settings are in the output folder: the worker saves both.
All else is made anew at each start.
"""

import json
import os
import sys
from pathlib import Path

from .. import app
from ..files import Refusal
from . import environment, scripts

# What is only in the browser is lost if its tab is closed. JupyterLab's default is two minutes.
AUTOSAVE_SECONDS = 5
SETTINGS = {
    "page_config": {
        "buildCheck": False,
        "disabledExtensions": {"@jupyterlab/apputils-extension:announcements": True},
    },
    "default_setting_overrides": {
        "@jupyterlab/docmanager-extension:plugin": {"autosaveInterval": AUTOSAVE_SECONDS},
    },
}


def main() -> None:
    files, kept = (Path(os.environ[f"CLUSTER_{name}_DIR"]) for name in ("CHECKPOINT", "OUTPUT"))
    own = Path(os.environ["CLUSTER_MODEL_DIR"]).with_name("python")
    python = environment.create(own)
    (own / "etc/jupyter/labconfig").mkdir(parents=True)
    for name, settings in SETTINGS.items():
        (own / f"etc/jupyter/labconfig/{name}.json").write_text(json.dumps(settings))
    of_cluster = app.cluster_variables()
    differing = (name for name, value in of_cluster.items() if os.environ.get(name, value) != value)
    # The worker has set the others itself.
    if replaced := [name for name in differing if name.startswith(("AWS_", "SAGEMAKER_"))]:
        print(f"cluster: `cluster env` replaces {', '.join(replaced)}", file=sys.stderr)
    variables = environment.variables(own, os.environ | of_cluster) | {
        "JUPYTER_CONFIG_DIR": str(kept / "jupyter/config"),
        "JUPYTER_DATA_DIR": str(kept / "jupyter/data"),
        "JUPYTER_RUNTIME_DIR": str(own / "runtime"),
        "IPYTHONDIR": str(own / "ipython"),
    }
    on_create, on_start, start_script = (
        variables.pop(f"COHORT_{name}", "") for name in ("ON_CREATE", "ON_START", "START_SCRIPT")
    )
    created = kept / "created"
    if on_create and not created.exists():
        scripts.run("the script OnCreate", on_create, own / "on-create", files, variables)
    created.touch()
    if on_start:
        scripts.run("the script OnStart", on_start, own / "on-start", files, variables)
    if start_script:
        scripts.run("the start script", start_script, own / "start", files, variables)
    os.chdir(files)
    # Isolated, so that no file of the user takes the place of one of Jupyter's modules.
    start = f"import sys; sys.path.append({environment.PACKAGE!a}); import {__package__}.lab as it; it.main()"
    os.execve(python, [str(python), "-I", "-c", start, *sys.argv[1:]], variables)


if __name__ == "__main__":
    try:
        main()
    except Refusal as refusal:
        sys.exit(str(refusal))
