"""Builds the images of the Kubernetes checks with `cluster build`, from a local Debian folder."""

import shutil
import subprocess
import sys
from pathlib import Path

from harness.cluster import Cluster

from hosts.guest_image import cached

DOCKERFILES = {
    "base": "FROM scratch\nADD debian.tar /\nENV PATH=/usr/local/bin:/usr/bin:/usr/sbin\n",
    # Like examples/launch/Containerfile, without the packages for Python and for images.
    "cohort": "FROM base:1\nCOPY cluster /usr/local/bin/\nRUN cluster --version\n",
    # A pod's first process, which holds its namespaces and collects orphans.
    "pause": 'FROM base:1\nENTRYPOINT ["catatonit", "-P"]\n',
}


def install_debian(folder: Path) -> None:
    command = ["mmdebstrap", "--variant=essential", "--include=ca-certificates,catatonit"]
    command += [
        "--dpkgopt=path-exclude=/usr/share/doc/*",
        "--dpkgopt=path-exclude=/usr/share/locale/*",
    ]
    command += ["--skip=output/dev", "bookworm", str(folder / "debian.tar")]
    subprocess.run(command, stdout=sys.stderr, check=True)


def build_images(builder: Cluster) -> None:
    """Builds `cohort:1` and `pause:1` into the registry of a running cluster."""
    inputs = {
        "base": cached("pod-base", install_debian) / "debian.tar",
        "cohort": Path(builder.program),
    }
    input_names = {"base": "debian.tar", "cohort": "cluster"}

    for name, dockerfile in DOCKERFILES.items():
        context = builder.folder / name
        context.mkdir()
        (context / "Dockerfile").write_text(dockerfile)
        if name in inputs:
            shutil.copy(inputs[name], context / input_names[name])

        builder.run("build", str(context), "-t", f"{name}:1")
