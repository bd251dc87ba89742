"""Builds the images of the Kubernetes checks with `cluster build`, from the host's own files.

The base is BusyBox, because an emulated node takes minutes to unpack even a small Debian.
"""

import json
import re
import shutil
import subprocess
from pathlib import Path

from harness.cluster import Cluster

BUSYBOX = "/bin/busybox"
CA_BUNDLE = "/etc/ssl/certs/ca-certificates.crt"

BASE_DOCKERFILE = f"""FROM scratch
COPY root /
ENV PATH=/usr/local/bin:/bin
RUN ["{BUSYBOX}", "--install", "-s", "/bin"]
RUN mkdir -p /root /tmp && chmod 1777 /tmp && echo root:x:0:0::/root:/bin/sh >/etc/passwd
"""

COHORT_DOCKERFILE = "FROM base:1\nCOPY cluster /usr/local/bin/\nRUN cluster --version\n"

# A pod's first process, which holds its namespaces and collects orphans.
PAUSE_SCRIPT = "trap exit TERM INT; while :; do sleep 100000 & wait; done"
PAUSE_DOCKERFILE = f"FROM base:1\nENTRYPOINT {json.dumps(['sh', '-c', PAUSE_SCRIPT])}\n"


def build_images(builder: Cluster) -> None:
    """Builds `cohort:1` and `pause:1` into the registry of a running cluster."""
    write_base_files(builder.folder / "base/root", builder.program)
    build(builder, "base", BASE_DOCKERFILE)
    build(builder, "pause", PAUSE_DOCKERFILE)

    (builder.folder / "cohort").mkdir()
    shutil.copy(builder.program, builder.folder / "cohort/cluster")
    build(builder, "cohort", COHORT_DOCKERFILE)


def write_base_files(root: Path, program: str) -> None:
    linked = subprocess.run(["ldd", program, BUSYBOX], capture_output=True, text=True, check=False)
    libraries = re.findall(r"(/\S+) \(0x", linked.stdout)

    for path in [BUSYBOX, CA_BUNDLE, *libraries]:
        target = root / path.lstrip("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, target)

    # No server here has a public certificate, and parsing all authorities is slow in emulation.
    bundle = root / CA_BUNDLE.lstrip("/")
    first_certificate, end_line, _ = bundle.read_text().partition("-----END CERTIFICATE-----\n")
    bundle.write_text(first_certificate + end_line)


def build(builder: Cluster, name: str, dockerfile: str) -> None:
    context = builder.folder / name
    context.mkdir(exist_ok=True)
    (context / "Dockerfile").write_text(dockerfile)
    builder.run("build", str(context), "-t", f"{name}:1")
