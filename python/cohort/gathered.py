"""A channel that is an augmented manifest with the files that it names.

`store/src/channels/gather.rs` makes its folder.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Gathered:
    manifest: Path
    # By their addresses as the manifest writes them.
    files: dict[str, Any]

    @staticmethod
    def find(channel: Path) -> Gathered | None:
        """None for an ordinary file or folder."""
        path = channel / ".gathered.json"
        if not path.is_file():
            return None
        index = json.loads(path.read_bytes())
        return Gathered(channel / index["manifest"], index["files"])

    def uri(self, written: str) -> str:
        """The absolute address."""
        return str(self.files.get(written, {}).get("uri", written))

    def path(self, written: str) -> Path | None:
        """None if there is no such file."""
        path = self.files.get(written, {}).get("path")
        return self.manifest.parent / path if path else None
