"""Prepares what the chosen parts need in the background, while parts without timing run."""

import shutil
import tempfile
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from harness.random_llama import BF16_BYTES, count_parameters, write_llama

from gpu.corpus import Corpus
from gpu.host import Host
from gpu.peers import Peers
from gpu.tasks import Task
from gpu.workloads import SPEED_TARGETS

BASE_MODEL = "base"
# A cluster folder with this file has the base model, and no unfinished job.
REUSABLE_MARKER = "reusable"
RAM_DISK = Path("/dev/shm")
PEERS_OF_PARTS = {"speed": list(SPEED_TARGETS), "main": ["gpt2"], "lora": ["llama8b"]}
PEERS_OF_PARTS["cnn"] = ["cnn"]


def import_base_model(task: Task, host: Host) -> Path:
    """Returns the folder of a cluster that has a Llama 8B with random weights."""
    folder = host.work / f"{'tiny-' * host.is_rehearsal}llama8b"
    if (folder / REUSABLE_MARKER).exists():
        return folder
    shutil.rmtree(folder, ignore_errors=True)
    command = [host.file("cluster"), f"--dir={folder}", "import", f"--name={BASE_MODEL}"]

    # An import briefly has two copies on the disk, which leaves no room for the source.
    model = host.workload("llama8b").model
    model_bytes = count_parameters(model) * BF16_BYTES
    fits_in_memory = RAM_DISK.is_dir() and shutil.disk_usage(RAM_DISK).free > 1.2 * model_bytes
    if not fits_in_memory:
        task.report.attach(task.name, f"{RAM_DISK} is too small, so 63 of 64 weights are zeros.")
    with tempfile.TemporaryDirectory(dir=RAM_DISK if fits_in_memory else task.folder) as source:
        write_llama(Path(source, "llama"), model, sparse=not fits_in_memory, context=16384)
        task.run([*command, Path(source, "llama")])
    (folder / REUSABLE_MARKER).touch()
    return folder


class Inputs:
    def __init__(self, root: Task, host: Host, parts: list[str], text_files: list[Path]) -> None:
        self.host = host
        compared = {name for part in parts for name in PEERS_OF_PARTS.get(part, [])}
        self.peers = Peers(root, host, sorted(compared))
        self.base_model: Future[Path | None] = Future()
        if {"lora", "serving"}.intersection(parts):
            self.base_model = root.start("importing llama8b", 420, import_base_model, host)

        self.corpus = Corpus(host, text_files)
        users = {"validation": {"speed", "checkpoints", "main", "fp8", "lora"}}
        users["train"] = {"main", "fp8"}
        self._packs = {
            split: root.start(f"tokenizing {split}", 150, self.corpus.tokenize, split)
            for split in users
            if users[split].intersection(parts)
        }

    def pack(self, task: Task, split: str) -> Path:
        return task.result(self._packs[split], f"the {split} text")

    def short_job(self, task: Task, name: str) -> dict[str, Any]:
        """Returns the settings of a job that is only timed, and so trains on the smaller pack."""
        return self.host.workload(name).settings() | self.corpus.settings(
            self.pack(task, "validation")
        )
