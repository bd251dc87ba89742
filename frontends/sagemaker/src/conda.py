#!/usr/bin/env python
"""Takes the place of conda in images that contain it. Jobs have an environment of their own here, so the packages of a
conda file are installed there with pip. What PyPI does not have is named."""

import os
import re
import subprocess
import sys

# Parts of Python itself and of the system.
SYSTEM = re.compile(
    r"(_|lib|ld_impl|python_abi|ca-certificates|openssl|ncurses|readline|sqlite|tk$|xz|zlib|bzip2|pip$|setuptools$|wheel$|tzdata)"
)
# Packages with another name on PyPI.
NAMES = {"pytorch": "torch", "py-xgboost": "xgboost", "opencv": "opencv-python-headless", "matplotlib-base": "matplotlib"}


def pip(requirements):
    return subprocess.run([sys.executable, "-m", "pip", "install", *requirements]).returncode == 0


def translate(dependency):
    """`numpy=1.26` and `numpy>=1.26` as pip writes them; None for what is no package of Python."""
    name, version = re.fullmatch(r"(?:[^:]*::)?([\w.-]+)\s*(.*)", dependency.strip()).groups()
    if SYSTEM.match(name):
        return None
    exact = re.fullmatch(r"=?\s*([\w.]+)(=.*)?", version.removeprefix("="))
    if name == "python":
        own = "{}.{}".format(*sys.version_info)
        if exact and exact[1].split(".")[:2] != own.split("."):
            sys.exit(f"conda: the file wants Python {exact[1]}, but this job has Python {own}")
        return None
    name = NAMES.get(name, name)
    if not version:
        return name
    if exact:
        return f"{name}=={exact[1]}" + ("" if version.startswith("==") or exact[2] else ".*")
    return name + version


def install(path):
    import yaml

    with open(path) as file:
        dependencies = yaml.safe_load(file).get("dependencies", [])
    wanted = []
    for dependency in dependencies:
        if isinstance(dependency, dict):
            wanted += dependency.get("pip", [])
        else:
            wanted.append(translate(dependency))
    wanted = [one for one in wanted if one]
    if not wanted or pip(wanted):
        return
    missing = [one for one in wanted if not pip([one])]
    sys.exit(f"conda: PyPI does not have these packages: {', '.join(missing)}" if missing else "conda: pip has failed")


def main(words):
    if words[:1] == ["run"]:
        command = words[1:]
        while command and command[0].startswith("-"):
            command = command[2:] if command[0] in ("-n", "-p", "--name", "--prefix") else command[1:]
        os.execvp(command[0], command)
    files = [words[at + 1] for at, word in enumerate(words[:-1]) if word in ("-f", "--file")]
    if words[:1] == ["env"] and files:
        return install(files[0])
    sys.exit(f"conda {' '.join(words)}: only `conda run` and `conda env create --file` are available here")


main(sys.argv[1:])
