"""Runs buildah with private storage. `worker/src/exec/build.rs` makes this process root in its namespace."""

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
from .dockerfile import BuildProgress
from .registry import ImageReference, Registry, registry_host

MAX_CACHE_AGE_SECONDS = 14 * 24 * 3600
# The cache is also cleared when free disk space falls below this fraction.
MIN_FREE_DISK_FRACTION = 0.05
HIDDEN_OUTPUT = re.compile(
    r"[0-9a-f]{64}|subprocess exited with status \d+|time=.*(UNHANDLED|retrying).*"
)
LineFormatter = Callable[[str], str]


class Buildah:
    def __init__(self, scratch: Path, registry: Registry) -> None:
        if not shutil.which("buildah"):
            raise BuildError(
                f"buildah is not installed on `{os.uname().nodename}`: install it there, such as with "
                "`apt install buildah`, or choose another host with --host-label"
            )

        self.scratch = scratch
        self.host = registry.host
        logins = {"auths": {registry.host: {"auth": registry.login}}}
        (scratch / "auth.json").write_text(json.dumps(logins))
        self.registry_flags = ["-q", "--tls-verify=false", f"--authfile={scratch}/auth.json"]

        os.environ["TMPDIR"] = str(scratch)
        _, user, *mapped_count = Path("/proc/self/uid_map").read_text().split()
        self.has_one_user = mapped_count == ["1"]
        if self.has_one_user:
            # Mimic `buildah unshare`, or buildah would use the directories of the host's root user.
            os.environ.update(_CONTAINERS_USERNS_CONFIGURED="done", _CONTAINERS_ROOTLESS_UID=user)
            os.environ.setdefault("XDG_RUNTIME_DIR", str(scratch))

    @functools.cached_property
    def base_command(self) -> list[str]:
        cache = acquire_cache(Path(os.environ["COHORT_BUILD_CACHE"]))
        # overlay is much faster than vfs, but not every file system supports it.
        for driver in ("overlay", "vfs"):
            arguments = ["buildah", f"--storage-driver={driver}", f"--root={cache}/{driver}"]
            arguments.append(f"--runroot={cache}/{driver}-run")
            if not subprocess.run([*arguments, "ps"], capture_output=True, check=False).returncode:
                break
        return arguments

    def run(
        self, arguments: list[str], failure: LineFormatter, format_line: LineFormatter = str
    ) -> str:
        """Runs buildah, streams its output and returns the last line. `failure` rewrites its error message."""
        last_line = ""
        error = ""
        pipe = subprocess.PIPE
        with subprocess.Popen(
            self.base_command + arguments, stdout=pipe, stderr=subprocess.STDOUT
        ) as child:
            for line in (line.decode(errors="replace").rstrip() for line in child.stdout or []):
                # Hold back an error line, so that buildah's final error is reported only once. If more output
                # follows, the line came from a build step.
                if error:
                    print(error, file=sys.stderr)
                error = line if line.startswith("Error: ") else ""
                if not error and not HIDDEN_OUTPUT.fullmatch(line):
                    print(format_line(line), file=sys.stderr)
                last_line = line or last_line

        if child.returncode:
            error = error.removeprefix("Error: ") or f"buildah exited with code {child.returncode}"
            raise BuildError(failure(error))
        return last_line

    def pull(
        self, name: str, line: int, cluster_image: ImageReference | None, always_pull: bool
    ) -> str:
        """Pulls a base image and returns its ID."""
        error_prefix = f"line {line} of the Dockerfile: cannot fetch the image `{name}`: "
        if cluster_image:
            arguments = [
                "pull",
                *self.registry_flags,
                f"docker://{self.host}/{cluster_image[0]}@{cluster_image[1]}",
            ]
            return self.run(arguments, lambda error: error_prefix + error)

        host = registry_host(name)
        policy = "always" if always_pull else "missing"
        hint = "; check the name, or push the image to the cluster"
        # The cluster's registry uses an ECR host name whose account id is all zeros.
        if not name or (host or "").startswith("0" * 12 + "."):
            raise BuildError(f"{error_prefix}the cluster has no such image{hint}")
        # The worker sets this variable according to `api/src/offline.rs`.
        if os.environ.get("COHORT_OFFLINE") == "1" and (not host or ".amazonaws." in host):
            raise BuildError(f"{error_prefix}the cluster has no such image, and is offline{hint}")

        # As in Docker, a local registry does not need TLS.
        verify_tls = not re.fullmatch(r"(localhost|127\.0\.0\.1)(:\d+)?", host or "")
        arguments = ["pull", f"--policy={policy}", "--retry=1", f"--tls-verify={verify_tls}"]
        arguments.append(f"docker://{name if host else 'docker.io/' + name}")
        # The root cause is at the end of buildah's error chain.
        return self.run(
            arguments, lambda error: error_prefix + ": ".join(error.split(": ")[-2:]) + hint
        )

    def build(self, dockerfile_text: str, options: list[str], progress: BuildProgress) -> str:
        """Builds the image and returns its ID."""
        (self.scratch / "Dockerfile").write_text(dockerfile_text)
        arguments = ["build", f"--file={self.scratch}/Dockerfile", f"--iidfile={self.scratch}/id"]
        # The OCI format would drop SHELL and HEALTHCHECK. With chroot, RUN needs no container runtime.
        arguments += [
            "--format=docker",
            "--isolation=chroot",
            "--layers",
            "--pull=never",
            "--force-rm",
        ]
        if self.has_one_user:
            # apt verifies that it has switched users, which fails if the namespace has only one.
            (self.scratch / "apt").write_text('APT::Sandbox::User "root";\n')
            arguments.append(f"--volume={self.scratch}/apt:/etc/apt/apt.conf.d/99cohort-build:ro")

        self.run(arguments + options, progress.failure, progress.process_line)
        return (self.scratch / "id").read_text()

    def push(self, image: str, reference: ImageReference) -> str:
        """Pushes an image and returns its digest."""
        arguments = ["push", *self.registry_flags, f"--digestfile={self.scratch}/digest", image]
        arguments.append(f"docker://{self.host}/{reference[0]}:{reference[1]}")
        self.run(arguments, "cannot push the image: {}".format)
        return (self.scratch / "digest").read_text()


def acquire_cache(cache: Path) -> Path:
    """Clears the cache if necessary, then locks it against clearing until this process exits.

    The directory is an entry in the host cache (`worker/src/exec/cache/entry.rs`), which the worker can evict.
    buildah does not flush its layers, so they are trusted only until the host restarts.
    """
    cache.parent.mkdir(0o700, parents=True, exist_ok=True)
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_bytes()
    marker = cache / "complete"
    lock_path = f"{cache}.lock"

    def needs_reset() -> bool:
        if not marker.exists() or marker.read_bytes() != boot_id:
            return True
        disk = shutil.disk_usage(cache.parent)
        age = time.time() - marker.stat().st_mtime
        return age > MAX_CACHE_AGE_SECONDS or disk.free < disk.total * MIN_FREE_DISK_FRACTION

    def is_current(lock: int) -> bool:
        # The link count would not tell: NFS only renames a deleted file while it is open.
        try:
            return os.path.samestat(os.fstat(lock), os.stat(lock_path))
        except FileNotFoundError:
            return False

    while True:
        lock = os.open(lock_path, os.O_CREAT | os.O_RDWR, 0o600)
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if is_current(lock) and needs_reset():
                marker.unlink(missing_ok=True)
                with contextlib.suppress(FileNotFoundError):
                    shutil.rmtree(cache)
                cache.mkdir(0o700)
                marker.write_bytes(boot_id)

        fcntl.flock(lock, fcntl.LOCK_SH)
        # Retry if the worker has evicted the cache meanwhile. Eviction also unlinks the lock file.
        if is_current(lock) and cache.exists():
            os.utime(lock)
            return cache
        os.close(lock)
