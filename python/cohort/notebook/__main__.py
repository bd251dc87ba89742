"""Prepares a notebook's environment, then execs JupyterLab.

The user's files live in the checkpoint folder and Jupyter's settings in the output folder, both of which the worker
saves. Everything else is recreated at each start.
"""

import json
import os
import sys
from pathlib import Path

from .. import app
from ..files import InputError
from . import environment, scripts

# Unsaved edits are lost when the browser tab closes. JupyterLab's default is two minutes.
AUTOSAVE_SECONDS = 5
LAB_SETTINGS = {
    "page_config": {
        "buildCheck": False,
        "disabledExtensions": {"@jupyterlab/apputils-extension:announcements": True},
    },
    "default_setting_overrides": {
        "@jupyterlab/docmanager-extension:plugin": {"autosaveInterval": AUTOSAVE_SECONDS},
    },
}


def main() -> None:
    workspace_dir, persistent_dir = (
        Path(os.environ[f"CLUSTER_{name}_DIR"]) for name in ("CHECKPOINT", "OUTPUT")
    )
    venv_dir = Path(os.environ["CLUSTER_MODEL_DIR"]).with_name("python")
    python = environment.create(venv_dir)
    (venv_dir / "etc/jupyter/labconfig").mkdir(parents=True)
    for name, settings in LAB_SETTINGS.items():
        (venv_dir / f"etc/jupyter/labconfig/{name}.json").write_text(json.dumps(settings))

    cluster_variables = app.cluster_variables()
    changed_names = (
        name for name, value in cluster_variables.items() if os.environ.get(name, value) != value
    )
    # Warn only about AWS and SageMaker variables. The others were set by the worker, not the user.
    if overridden_names := [
        name for name in changed_names if name.startswith(("AWS_", "SAGEMAKER_"))
    ]:
        print(f"cluster: `cluster env` overrides {', '.join(overridden_names)}", file=sys.stderr)
    variables = environment.build_variables(venv_dir, os.environ | cluster_variables) | {
        "JUPYTER_CONFIG_DIR": str(persistent_dir / "jupyter/config"),
        "JUPYTER_DATA_DIR": str(persistent_dir / "jupyter/data"),
        "JUPYTER_RUNTIME_DIR": str(venv_dir / "runtime"),
        "IPYTHONDIR": str(venv_dir / "ipython"),
    }

    on_create, on_start, start_script = (
        variables.pop(f"COHORT_{name}", "") for name in ("ON_CREATE", "ON_START", "START_SCRIPT")
    )
    created_marker = persistent_dir / "created"
    if on_create and not created_marker.exists():
        scripts.run(
            "the OnCreate script", on_create, venv_dir / "on-create", workspace_dir, variables
        )
    created_marker.touch()
    if on_start:
        scripts.run("the OnStart script", on_start, venv_dir / "on-start", workspace_dir, variables)
    if start_script:
        scripts.run("the start script", start_script, venv_dir / "start", workspace_dir, variables)

    os.chdir(workspace_dir)
    # Isolated mode (-I) stops the user's files from shadowing Jupyter's modules.
    bootstrap_code = f"import sys; sys.path.append({environment.PACKAGE_ROOT!a}); import {__package__}.lab as it; it.main()"
    os.execve(python, [str(python), "-I", "-c", bootstrap_code, *sys.argv[1:]], variables)


if __name__ == "__main__":
    try:
        main()
    except InputError as error:
        sys.exit(str(error))
