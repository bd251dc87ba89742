"""Writes a small Python package to a folder.

Usage: pythons.py FOLDER NAME VERSION TAG

TAG is a wheel tag, or `source` for a source distribution. Building the latter creates the file named by $BUILT. The
build needs no other package, but calls the C compiler if NAME starts with `c`.
"""

import io
import sys
import tarfile
import zipfile

BUILD_BACKEND = """
import os, pathlib, shutil, subprocess

def build_wheel(folder, *_, **__):
    wheel = next(pathlib.Path().glob("*.whl"))
    if wheel.name.startswith("c"):
        subprocess.run([os.environ.get("CC", "cc"), "--version"], check=True)
    pathlib.Path(os.environ["BUILT"]).touch()
    shutil.copy(wheel, folder)
    return wheel.name
"""
PYPROJECT_TOML = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'

folder, name, version, tag = sys.argv[1:]
stem = f"{name}-{version}"
is_source = tag == "source"
tag = "py3-none-any" if is_source else tag
metadata = f"Metadata-Version: 2.2\nName: {name}\nVersion: {version}\n"

wheel_buffer = io.BytesIO()
with zipfile.ZipFile(wheel_buffer, "w") as wheel:
    wheel.writestr(f"{name.replace('scikit_learn', 'sklearn')}.py", f"VERSION = '{version}'")
    wheel.writestr(f"{stem}.dist-info/METADATA", metadata)
    wheel.writestr(
        f"{stem}.dist-info/WHEEL", f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n"
    )
    wheel.writestr(f"{stem}.dist-info/RECORD", "")

if is_source:
    sources = {"PKG-INFO": metadata, "pyproject.toml": PYPROJECT_TOML, "backend.py": BUILD_BACKEND}
    files = {path: text.encode() for path, text in sources.items()}
    with tarfile.open(f"{folder}/{stem}.tar.gz", "w:gz") as archive:
        for path, content in (files | {f"{stem}-{tag}.whl": wheel_buffer.getvalue()}).items():
            entry = tarfile.TarInfo(f"{stem}/{path}")
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
else:
    with open(f"{folder}/{stem}-{tag}.whl", "wb") as file:
        file.write(wheel_buffer.getvalue())
