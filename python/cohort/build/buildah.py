"""Runs buildah with a storage of its own. `worker/src/exec/build.rs` has made this process root in its namespace."""

import contextlib
import fcntl
import functools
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
from .dockerfile import Progress
from .registry import Place, Registry, host_of

CACHE_SECONDS = 14 * 24 * 3600
# The cache is also emptied if less than this part of the disk is free.
FREE_MIN = 0.05
NOISE = re.compile(r"[0-9a-f]{64}|subprocess exited with status \d+|time=.*(UNHANDLED|retrying).*")
Reword = Callable[[str], str]


class Buildah:
    def __init__(self, scratch: Path, registry: Registry) -> None:
        if not shutil.which("buildah"):
            raise BuildError(
                f"buildah is not installed on `{os.uname().nodename}`: install it there, such as with "
                "`apt install buildah`, or choose another host with --host-label"
            )
        self.scratch, self.host = scratch, registry.host
        logins = {"auths": {registry.host: {"auth": registry.login}}}
        (scratch / "auth.json").write_text(json.dumps(logins))
        self.at_cluster = ["-q", "--tls-verify=false", f"--authfile={scratch}/auth.json"]
        os.environ["TMPDIR"] = str(scratch)
        _, user, *count = Path("/proc/self/uid_map").read_text().split()
        self.has_one_user = count == ["1"]
        if self.has_one_user:
            # As after `buildah unshare`. Otherwise it would use the folders of the host's root.
            os.environ.update(_CONTAINERS_USERNS_CONFIGURED="done", _CONTAINERS_ROOTLESS_UID=user)
            os.environ.setdefault("XDG_RUNTIME_DIR", str(scratch))

    @functools.cached_property
    def program(self) -> list[str]:
        cache = hold(Path(os.environ["COHORT_BUILD_CACHE"]))
        # Overlays are much faster than copies, but not every file system can hold them.
        for driver in ("overlay", "vfs"):
            words = ["buildah", f"--storage-driver={driver}", f"--root={cache}/{driver}"]
            words.append(f"--runroot={cache}/{driver}-run")
            if not subprocess.run([*words, "ps"], capture_output=True, check=False).returncode:
                break
        return words

    def run(self, words: list[str], failure: Reword, shown: Reword = str) -> str:
        """Shows its output, and returns the last line. `failure` makes a message from buildah's."""
        last, error, pipe = "", "", subprocess.PIPE
        with subprocess.Popen(self.program + words, stdout=pipe, stderr=subprocess.STDOUT) as child:
            for line in (line.decode(errors="replace").rstrip() for line in child.stdout or []):
                # buildah ends with its error, which must be told only once. A step can print such a line, too.
                if error:
                    print(error, file=sys.stderr)
                error = line if line.startswith("Error: ") else ""
                if not error and not NOISE.fullmatch(line):
                    print(shown(line), file=sys.stderr)
                last = line or last
        if child.returncode:
            error = error.removeprefix("Error: ") or f"buildah ended with code {child.returncode}"
            raise BuildError(failure(error))
        return last

    def pull(self, name: str, line: int, kept: Place | None, is_fresh: bool) -> str:
        """Returns the id of a base image."""
        start = f"line {line} of the Dockerfile: cannot fetch the image `{name}`: "
        if kept:
            words = ["pull", *self.at_cluster, f"docker://{self.host}/{kept[0]}@{kept[1]}"]
            return self.run(words, lambda error: start + error)
        host, policy = host_of(name), "always" if is_fresh else "missing"
        remedy = "; check the name, or push such an image to the cluster"
        if not name or (host or "").startswith("0" * 12 + "."):
            raise BuildError(f"{start}the cluster keeps no such image{remedy}")
        # The worker has asked `api/src/outside.rs`.
        if os.environ.get("COHORT_OFFLINE") == "1" and (not host or ".amazonaws." in host):
            raise BuildError(f"{start}the cluster keeps no such image, and is offline{remedy}")
        # As for Docker, a registry on this machine needs no TLS.
        verify = not re.fullmatch(r"(localhost|127\.0\.0\.1)(:\d+)?", host or "")
        words = ["pull", f"--policy={policy}", "--retry=1", f"--tls-verify={verify}"]
        words.append(f"docker://{name if host else 'docker.io/' + name}")
        # The end of buildah's chain of errors is the cause.
        return self.run(words, lambda error: start + ": ".join(error.split(": ")[-2:]) + remedy)

    def build(self, text: str, options: list[str], progress: Progress) -> str:
        """Returns the id of the image."""
        (self.scratch / "Dockerfile").write_text(text)
        words = ["build", f"--file={self.scratch}/Dockerfile", f"--iidfile={self.scratch}/id"]
        # OCI's format would drop SHELL and HEALTHCHECK. With chroot, RUN needs no container runtime.
        words += ["--format=docker", "--isolation=chroot", "--layers", "--pull=never", "--force-rm"]
        if self.has_one_user:
            # apt checks whether it has really become another user.
            (self.scratch / "apt").write_text('APT::Sandbox::User "root";\n')
            words.append(f"--volume={self.scratch}/apt:/etc/apt/apt.conf.d/99cohort-build:ro")
        self.run(words + options, progress.failure, progress.see)
        return (self.scratch / "id").read_text()

    def push(self, image: str, place: Place) -> str:
        """Returns its digest."""
        words = ["push", *self.at_cluster, f"--digestfile={self.scratch}/digest", image]
        words.append(f"docker://{self.host}/{place[0]}:{place[1]}")
        self.run(words, "cannot push the image: {}".format)
        return (self.scratch / "digest").read_text()


def hold(cache: Path) -> Path:
    """Empties the cache if that is due, and keeps others from doing so until this process ends.

    It is an entry of the host's cache (`worker/src/exec/cache/entry.rs`), which the worker can evict.
    buildah does not flush its layers, so they are only trusted until the host restarts.
    """
    cache.parent.mkdir(0o700, parents=True, exist_ok=True)
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_bytes()
    mark = cache / "complete"

    def is_due() -> bool:
        if not mark.exists() or mark.read_bytes() != boot_id:
            return True
        disk = shutil.disk_usage(cache.parent)
        age = time.time() - mark.stat().st_mtime
        return age > CACHE_SECONDS or disk.free < disk.total * FREE_MIN

    while True:
        lock = os.open(f"{cache}.lock", os.O_CREAT | os.O_RDWR, 0o600)
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.fstat(lock).st_nlink and is_due():
                mark.unlink(missing_ok=True)
                with contextlib.suppress(FileNotFoundError):
                    shutil.rmtree(cache)
                cache.mkdir(0o700)
                mark.write_bytes(boot_id)

        fcntl.flock(lock, fcntl.LOCK_SH)
        # An eviction deletes the lock file, too.
        if os.fstat(lock).st_nlink and cache.exists():
            os.utime(lock)
            return cache
        os.close(lock)
