"""Unpacks the CodeBuild source that `sm-docker build` sends: a zip file with a `buildspec.yml`."""

import os
import re
import shlex
import zipfile
from pathlib import Path

import yaml  # type: ignore[import-untyped, unused-ignore]

from ..files import decode_text
from . import BuildError

MAX_SOURCE_BYTES = 50 << 30
BUILD_COMMAND_PREFIX = "docker build -t $IMAGE_REPO_NAME:$IMAGE_TAG "
# Builds need no login, and images go straight to the registry.
IGNORED_COMMANDS = re.compile(r"echo\b|\$\(aws ecr get-login |docker (tag|push) ")


def list_commands(buildspec: str) -> list[str]:
    """Returns the commands of all phases, or nothing if the text is no buildspec."""
    try:
        phases = yaml.safe_load(buildspec)["phases"]
        return [str(command) for phase in phases.values() for command in phase["commands"]]
    except (yaml.YAMLError, AttributeError, KeyError, TypeError):
        return []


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

    commands = [it for it in list_commands(buildspec) if not IGNORED_COMMANDS.match(it)]
    if len(commands) != 1 or not commands[0].startswith(BUILD_COMMAND_PREFIX):
        raise BuildError("expected a zip file with the buildspec.yml of `sm-docker build`")

    try:
        return shlex.split(os.path.expandvars(commands[0]))[2:]
    except ValueError as error:
        raise BuildError(f"`{commands[0]}`: {str(error).lower()}") from None
