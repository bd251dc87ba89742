"""A cluster whose workers cannot see each other's folders, and whose reads from S3 are counted separately.

It needs root or a user namespace, because each worker gets a mount namespace.
"""

import json
import os
from pathlib import Path

from harness.cluster import Process, wait_until
from harness.generated_s3 import GeneratedObject, GeneratedS3, Pattern
from harness.hosts import HostCluster, kill_all, process_tree

EXECUTOR_CLASS = b"CoarseGrainedExecutorBackend"


def file_object(file: Path) -> GeneratedObject:
    """Returns an object that is served from a file, without reading it into memory."""
    pattern = Pattern(b"")
    pattern.size = file.stat().st_size
    pattern.descriptor = os.open(file, os.O_RDONLY)
    return GeneratedObject(pattern.size, pattern=pattern)


class SeparateHosts(HostCluster):
    """`objects` is the bucket `generated`, which each worker reads from its own server in `servers`.

    The worker lease is long, because Spark or Ray can starve a worker that shares its machine.
    """

    def __init__(
        self,
        program: str,
        folder: Path,
        hosts: int,
        has_bucket: bool = False,
        worker_lease: str = "20s",
    ) -> None:
        self.has_bucket = has_bucket
        self.objects: dict[str, GeneratedObject] = {}
        self.servers: dict[str, GeneratedS3] = {}
        settings = f'worker_lease = "{worker_lease}"'
        super().__init__(program, folder, hosts, slots=1, coordinator_settings=settings)

    def start(self, key: int, node: int, *args: str) -> Process:
        name = f"w{-key}" if key < 0 else "coordinator"
        settings = (self.folder / f"{node}.toml").read_text().partition("[store.s3]")[0]
        if self.has_bucket:
            self.servers[name] = GeneratedS3()
            self.servers[name].objects = self.objects
            settings += self.servers[name].cluster_settings()
        if key > 0:
            (self.folder / f"{node}.toml").write_text(settings)
            return super().start(key, node, *args)

        private_folder = self.folder / name
        mount_point = self.folder / "host"
        private_folder.mkdir()
        mount_point.mkdir(exist_ok=True)
        config = self.folder / f"{name}.toml"
        config.write_text(settings.replace(f'"{self.folder}/{node}"', json.dumps(str(mount_point))))

        script = 'mount --bind "$1" "$2" && shift 2 && exec "$@"'
        command = [
            "unshare",
            "--mount",
            "sh",
            "-c",
            script,
            "sh",
            str(private_folder),
            str(mount_point),
        ]
        return self.spawn(
            key, [*command, self.program, "--config", str(config), *args], f"{name}.log"
        )

    def logs(self, name: str) -> str:
        return self.run("logs", name, check=False)

    def wait_for_log(self, name: str, text: str) -> None:
        def has_text() -> bool:
            phase = self.run_json("job", name)["status"]["phase"]
            logs = self.logs(name)
            assert text in logs or phase not in ("succeeded", "failed"), logs
            return text in logs

        wait_until(f"`{text}` in the log of {name}", has_text, pause=1)

    def last_node_processes(self, name: str) -> list[int]:
        """Returns the processes of the host with the command's last node, its worker first."""
        worker = self.run_json("job", name)["status"]["gang"][-1]["worker"]
        return process_tree(self.processes[-int(worker[1:])].pid)

    def kill_last_host(self, name: str) -> None:
        kill_all(self.last_node_processes(name))

    def kill_last_executor(self, name: str) -> None:
        processes = self.last_node_processes(name)
        [executor] = [it for it in processes if EXECUTOR_CLASS in read_command_line(it)]
        kill_all(process_tree(executor))


def read_command_line(pid: int) -> bytes:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""
