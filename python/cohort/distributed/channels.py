"""Names an input file so that every node finds it. Each node has the channels at paths of its own."""

import os
from dataclasses import dataclass
from pathlib import Path

CHANNEL_PREFIX = "CLUSTER_DATA_"


@dataclass(frozen=True)
class ChannelPath:
    # The variable with the channel's path.
    variable: str
    relative_path: str

    @classmethod
    def find(cls, path: Path) -> "ChannelPath | None":
        """Returns None for a file that only this host has."""
        for name, folder in os.environ.items():
            if name.startswith(CHANNEL_PREFIX) and path.is_relative_to(folder):
                return cls(name, str(path.relative_to(folder)))
        return None

    def resolve(self) -> Path:
        return Path(os.environ[self.variable], self.relative_path)


def find_all(files: list[Path]) -> list[ChannelPath] | None:
    """Returns None unless all nodes have all files."""
    paths = [ChannelPath.find(it) for it in files]
    return None if None in paths else [it for it in paths if it]
