"""Writes the files that the cells submit: a job, two scripts, a wheel and an image."""

import hashlib
import io
import json
import shutil
import tarfile
import zipfile
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]

JOB = """\
name = "digits"
algorithm = "image-classification"
seed = 1
channels.train.uri = "file://train.csv.gz"
hyperparameters = { width = 4, stages = 1, blocks = 1, learning_rate = 0.01 }
batch = { global = 8, lanes = 2 }
checkpoint.every_steps = 10
"""

PACKAGES_SCRIPT = """\
import cohort
import greeting

print(greeting.TEXT, cohort.run.__module__)
"""

# All trials write the same file. Each must read back its own value, and the best one's file stays.
TRIAL_SCRIPT = """\
test ! -e result.txt
echo "$1" >result.txt
echo "$1" >"$CLUSTER_OUTPUT_DIR/value.txt"
sleep 1
echo "loss: $(cat result.txt)"
"""

WHEEL = "greeting-1.0-py3-none-any.whl"
WHEEL_FILES = {
    "greeting.py": 'TEXT = "from-the-wheel"\n',
    "greeting-1.0.dist-info/METADATA": "Metadata-Version: 2.1\nName: greeting\nVersion: 1.0\n",
    "greeting-1.0.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "greeting-1.0.dist-info/RECORD": "",
}


def write_workloads(folder: Path, busybox: bytes) -> None:
    for name in ("train.csv.gz", "sample.json"):
        shutil.copy(REPOSITORY / "examples/digits" / name, folder)

    (folder / "job.toml").write_text(JOB)
    (folder / "packages.py").write_text(PACKAGES_SCRIPT)
    (folder / "trial.sh").write_text(TRIAL_SCRIPT)

    (folder / "requirements.txt").write_text(f"--no-index\n./{WHEEL}\n")
    with zipfile.ZipFile(folder / WHEEL, "w") as wheel:
        for name, text in WHEEL_FILES.items():
            wheel.writestr(name, text)

    write_image(folder / "image", {"bin/busybox": busybox, "etc/origin": b"from-the-image\n"})


def write_image(folder: Path, files: dict[str, bytes]) -> None:
    """Writes an OCI image layout with one layer."""
    blobs = folder / "blobs/sha256"
    blobs.mkdir(parents=True)

    def add_blob(content: bytes, media_type: str) -> dict[str, str | int]:
        digest = hashlib.sha256(content).hexdigest()
        (blobs / digest).write_bytes(content)
        return {
            "mediaType": f"application/vnd.oci.image.{media_type}",
            "digest": f"sha256:{digest}",
            "size": len(content),
        }

    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for path, content in files.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(content)
            entry.mode = 0o755
            tar.addfile(entry, io.BytesIO(content))
    layer = add_blob(archive.getvalue(), "layer.v1.tar")

    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Entrypoint": ["/bin/busybox"]},
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
    }
    manifest = {
        "schemaVersion": 2,
        "config": add_blob(json.dumps(config).encode(), "config.v1+json"),
        "layers": [layer],
    }
    index = {
        "schemaVersion": 2,
        "manifests": [add_blob(json.dumps(manifest).encode(), "manifest.v1+json")],
    }
    (folder / "index.json").write_text(json.dumps(index))
    (folder / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
