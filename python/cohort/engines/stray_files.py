"""Detects results that tasks write to a folder which only their own host has.

Both engines assume that a plain path is on a shared disk. If it is not, they report success although the head has
only a part of the result. A node therefore puts a probe file next to its results, and the head looks for it.
"""

from __future__ import annotations

import contextlib
import os
import uuid
from collections.abc import Iterable
from pathlib import Path

SAVED_FOLDER_VARIABLES = ("CLUSTER_OUTPUT_DIR", "CLUSTER_MODEL_DIR", "CLUSTER_CHECKPOINT_DIR")
# In SageMaker's environment, each instance's own files in this folder are saved.
INSTANCE_FOLDER = Path("/opt/ml")


def saved_folders() -> list[str]:
    """Returns this node's folders whose files the cluster saves."""
    return [os.environ[name] for name in SAVED_FOLDER_VARIABLES if name in os.environ]


class ProbeWriter:
    def __init__(self, head_folders: Iterable[str]) -> None:
        # Those that exist already are shared with the head. The others appear if a task writes there.
        self.head_folders = [Path(it) for it in head_folders if not os.path.exists(it)]
        self.probed_folders: set[Path] = set()

    def write_probes(self, result_folders: Iterable[Path]) -> list[Path]:
        """Puts a probe into each folder that has none yet, and returns the probes."""
        created_folders = [it for it in self.head_folders if os.path.exists(it)]
        new_folders = {*result_folders, *created_folders} - self.probed_folders
        self.probed_folders |= new_folders

        probes = []
        for folder in sorted(it for it in new_folders if INSTANCE_FOLDER not in it.parents):
            probe = folder / f".cohort-probe-{uuid.uuid4().hex}"
            # The program may have removed the folder again.
            with contextlib.suppress(OSError):
                probe.touch()
                probes.append(probe)
        return probes


def find_stray_folder(rank: int, probe: str) -> str:
    """Removes a node's probe. Returns an error message if the head cannot see it."""
    try:
        os.remove(probe)
    except OSError:
        return (
            f"process {rank} wrote results to {os.path.dirname(probe)} on its own host, which the "
            "other hosts do not share, so the result is incomplete: write to an s3:// URI"
        )
    return ""
