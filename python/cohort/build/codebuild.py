"""The source of a build of CodeBuild, as `sm-docker build` sends it: a zip file with a `buildspec.yml`."""

import os
import re
import shlex
import zipfile
from pathlib import Path

from . import BuildError

BYTES_MAX = 50 << 30
BUILD = "docker build -t $IMAGE_REPO_NAME:$IMAGE_TAG "
# A build needs no login, and its image is in the registry at once.
NEEDLESS = re.compile(r"echo\b|\$\(aws ecr get-login |docker (tag|push) ")


def unpack(source: Path, folder: Path) -> list[str]:
    """Returns the arguments of its `docker build`."""
    try:
        with zipfile.ZipFile(next(source.iterdir()) if source.is_dir() else source) as archive:
            if (size := sum(it.file_size for it in archive.infolist())) > BYTES_MAX:
                raise BuildError(f"the source has {size} bytes, expected at most {BYTES_MAX}")
            for member in archive.infolist():
                path = archive.extract(member, folder)
                if mode := member.external_attr >> 16 & 0o777:
                    os.chmod(path, mode)
            # The last one of that name: the user's folder may have one, too.
            text = archive.open("buildspec.yml").read(1 << 20).decode(errors="replace")
    except (zipfile.BadZipFile, KeyError, StopIteration):
        text = ""
    lines = re.findall(r"^\s*- +(.*\S)", text, re.MULTILINE)
    commands = [line for line in lines if not NEEDLESS.match(line)]
    if len(commands) != 1 or not commands[0].startswith(BUILD):
        raise BuildError("expected a zip file with the buildspec.yml of `sm-docker build`")
    try:
        return shlex.split(os.path.expandvars(commands[0]))[2:]
    except ValueError as error:
        raise BuildError(f"`{commands[0]}`: {str(error).lower()}") from None
