"""Writes a wheel and an image, each with a file of random bytes, to the current folder.

Usage: host_caches.py VERSION MIB. The image gets the file `program` as its entry point, if that exists.
"""

import hashlib
import json
import os
import platform
import sys
import tarfile
import zipfile
from pathlib import Path

version, size_mib = sys.argv[1:]
weights = os.urandom(int(size_mib) << 20)

dist_info = f"heavy-{version}.dist-info"
files = {
    "heavy/__init__.py": f"VERSION = {version}\n".encode(),
    "heavy/weights": weights,
    f"{dist_info}/METADATA": f"Metadata-Version: 2.2\nName: heavy\nVersion: {version}\n".encode(),
    f"{dist_info}/WHEEL": b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
}
with zipfile.ZipFile(f"heavy-{version}-py3-none-any.whl", "w") as wheel:
    for name, content in files.items():
        wheel.writestr(name, content)
    record = [f"{name},,{len(content)}\n" for name, content in files.items()]
    wheel.writestr(f"{dist_info}/RECORD", "".join(record) + f"{dist_info}/RECORD,,\n")

if Path("program").exists():
    image = Path(f"image-{version}")
    image.mkdir()
    Path("weights").write_bytes(weights)
    with tarfile.open(image / "layer", "w") as layer:
        layer.add("program")
        layer.add("weights")

    digest = hashlib.sha256((image / "layer").read_bytes()).hexdigest()
    config = {
        "architecture": "arm64" if platform.machine() == "aarch64" else "amd64",
        "config": {"Entrypoint": ["/program", "tell"], "Env": [f"FROM_IMAGE=image-{version}"]},
        "rootfs": {"diff_ids": [f"sha256:{digest}"]},
    }
    (image / "config").write_text(json.dumps(config))
    (image / "manifest.json").write_text(json.dumps([{"Config": "config", "Layers": ["layer"]}]))
