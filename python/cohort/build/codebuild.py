"""Unpacks the CodeBuild source that `sm-docker build` sends: a zip file with a `buildspec.yml`."""

import os
import re
import shlex
import zipfile
from pathlib import Path

from ..files import decode_text
from . import BuildError

MAX_SOURCE_BYTES = 50 << 30
BUILD_COMMAND_PREFIX = "docker build -t $IMAGE_REPO_NAME:$IMAGE_TAG "
# Builds need no login, and images go straight to the registry.
IGNORED_COMMANDS = re.compile(r"echo\b|\$\(aws ecr get-login |docker (tag|push) ")


def unpack(source: Path, folder: Path) -> list[str]:
    """Extracts the archive and returns the arguments of its `docker build` command."""
    try:
        with zipfile.ZipFile(next(source.iterdir()) if source.is_dir() else source) as archive:
            if (size := sum(it.file_size for it in archive.infolist())) > MAX_SOURCE_BYTES:
                raise BuildError(
                    f"the source has {size} bytes, expected at most {MAX_SOURCE_BYTES}"
                )
            for member in archive.infolist():
                path = archive.extract(member, folder)
                if mode := member.external_attr >> 16 & 0o777:
                    os.chmod(path, mode)
            # The user's directory may contain a buildspec too. `open` picks the last entry with this name.
            buildspec = decode_text(archive.open("buildspec.yml").read(1 << 20), "buildspec.yml")
    except (zipfile.BadZipFile, KeyError, StopIteration):
        buildspec = ""

    lines = re.findall(r"^\s*- +(.*\S)", buildspec, re.MULTILINE)
    commands = [line for line in lines if not IGNORED_COMMANDS.match(line)]
    if len(commands) != 1 or not commands[0].startswith(BUILD_COMMAND_PREFIX):
        raise BuildError("expected a zip file with the buildspec.yml of `sm-docker build`")

    try:
        return shlex.split(os.path.expandvars(commands[0]))[2:]
    except ValueError as error:
        raise BuildError(f"`{commands[0]}`: {str(error).lower()}") from None
