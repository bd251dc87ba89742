"""Writes a small package to a folder.

Usage: pythons.py FOLDER NAME VERSION TAG, where TAG is that of a wheel, or `source`. Building a
source creates the file that the variable BUILT names. It needs no other package, but if the name
begins with `c`, it calls the compiler.
"""

import io
import sys
import tarfile
import zipfile

BACKEND = """
import os, pathlib, shutil, subprocess

def build_wheel(folder, *_, **__):
    wheel = next(pathlib.Path().glob("*.whl"))
    if wheel.name.startswith("c"):
        subprocess.run([os.environ.get("CC", "cc"), "--version"], check=True)
    pathlib.Path(os.environ["BUILT"]).touch()
    shutil.copy(wheel, folder)
    return wheel.name
"""
PROJECT = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'

folder, name, version, tag = sys.argv[1:]
stem, is_source = f"{name}-{version}", tag == "source"
tag = "py3-none-any" if is_source else tag
about = f"Metadata-Version: 2.2\nName: {name}\nVersion: {version}\n"
packed = io.BytesIO()
with zipfile.ZipFile(packed, "w") as wheel:
    wheel.writestr(f"{name.replace('scikit_learn', 'sklearn')}.py", f"VERSION = '{version}'")
    wheel.writestr(f"{stem}.dist-info/METADATA", about)
    wheel.writestr(
        f"{stem}.dist-info/WHEEL", f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n"
    )
    wheel.writestr(f"{stem}.dist-info/RECORD", "")
if is_source:
    texts = {"PKG-INFO": about, "pyproject.toml": PROJECT, "backend.py": BACKEND}
    files = {path: text.encode() for path, text in texts.items()}
    with tarfile.open(f"{folder}/{stem}.tar.gz", "w:gz") as archive:
        for path, content in (files | {f"{stem}-{tag}.whl": packed.getvalue()}).items():
            entry = tarfile.TarInfo(f"{stem}/{path}")
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
else:
    with open(f"{folder}/{stem}-{tag}.whl", "wb") as file:
        file.write(packed.getvalue())
