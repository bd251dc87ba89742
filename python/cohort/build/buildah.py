"""Runs buildah with a storage of its own. `worker/src/exec/build.rs` has made this process root in its namespace."""

import fcntl
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from . import BuildError

CACHE_SECONDS = 14 * 24 * 3600
# The cache is also emptied if less than this part of the disk is free.
FREE_MIN = 0.05


def has_one_user() -> bool:
    return Path("/proc/self/uid_map").read_text().split()[2:] == ["1"]


class Buildah:
    def __init__(self, scratch: Path, logins: dict[str, str]) -> None:
        if not shutil.which("buildah"):
            raise BuildError(
                f"buildah is not installed on `{os.uname().nodename}`: install it there, such as with "
                "`apt install buildah`, or choose another host with --host-label"
            )
        self.scratch = scratch
        self.logins = scratch / "auth.json"
        self.logins.write_text(
            json.dumps({"auths": {host: {"auth": login} for host, login in logins.items()}})
        )
        cache = self.hold(Path(os.environ["COHORT_BUILD_CACHE"]))
        storage = scratch / "storage.conf"
        settings = {
            "driver": driver(cache),
            "graphroot": str(cache / "layers"),
            "runroot": str(cache / "run"),
        }
        lines = [
            f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in settings.items()
        ]
        storage.write_text("\n".join(["[storage]", *lines]))
        self.variables = os.environ | {
            "CONTAINERS_STORAGE_CONF": str(storage),
            "TMPDIR": str(scratch),
        }
        self.program = [
            "buildah",
            "--root",
            settings["graphroot"],
            "--runroot",
            settings["runroot"],
        ]
        if has_one_user():
            self.variables |= {"XDG_RUNTIME_DIR": str(scratch)}

    def hold(self, cache: Path) -> Path:
        """Keeps other builds from emptying the cache while this one runs."""
        cache.parent.mkdir(0o700, parents=True, exist_ok=True)
        # It stays open until the process ends.
        lock = os.open(f"{cache}.lock", os.O_CREAT | os.O_RDWR, 0o600)
        disk, made = shutil.disk_usage(cache.parent), cache / "made"
        if made.exists() and (
            time.time() - made.stat().st_mtime > CACHE_SECONDS or disk.free < disk.total * FREE_MIN
        ):
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(cache)
            except BlockingIOError:
                pass
        fcntl.flock(lock, fcntl.LOCK_SH)
        cache.mkdir(0o700, exist_ok=True)
        if not made.exists():
            made.touch()
        return cache

    def run(
        self, words: list[str], failure: Callable[[str], str], shown: Callable[[str], str] = str
    ) -> str:
        """Shows its output, and returns the last line. `failure` makes a message from buildah's."""
        last, error = "", ""
        pipe = subprocess.PIPE
        with subprocess.Popen(
            self.program + words, env=self.variables, stdout=pipe, stderr=subprocess.STDOUT
        ) as child:
            for line in (line.decode(errors="replace").rstrip() for line in child.stdout or []):
                # buildah ends with its error, which must be told only once. A step can print such a line, too.
                if error:
                    print(error, file=sys.stderr)
                error = line if line.startswith("Error: ") else ""
                if not error and not re.fullmatch(
                    r"[0-9a-f]{64}|subprocess exited with status \d+", line
                ):
                    print(shown(line), file=sys.stderr)
                last = line or last
        if child.returncode:
            raise BuildError(
                failure(
                    last.removeprefix("Error: ") or f"buildah ended with code {child.returncode}"
                )
            )
        return last

    def at_cluster(self) -> list[str]:
        return ["--tls-verify=false", "--authfile", str(self.logins)]

    def for_steps(self) -> list[str]:
        """The options for RUN, which then needs no container runtime."""
        options = ["--isolation", "chroot"]
        if has_one_user():
            # apt checks whether it has really become another user.
            (self.scratch / "apt").write_text('APT::Sandbox::User "root";\n')
            options += ["--volume", f"{self.scratch}/apt:/etc/apt/apt.conf.d/99cohort-build:ro"]
        return options


def driver(cache: Path) -> str:
    """Overlays are much faster than copies, but not every file system can hold them."""
    for known in ("overlay", "vfs"):
        if (cache / "layers" / known).exists():
            return known
    for name in ("lower", "upper", "work"):
        (cache / "probe" / name).mkdir(parents=True, exist_ok=True)
    options = "lowerdir=lower,upperdir=upper,workdir=work" + ",userxattr" * has_one_user()
    mount = f"mount -t overlay -o {options} overlay lower && umount lower"
    tried = subprocess.run(
        ["sh", "-c", mount], cwd=cache / "probe", capture_output=True, check=False
    )
    return "vfs" if tried.returncode else "overlay"
