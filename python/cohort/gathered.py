"""An input channel that consists of an augmented manifest and the files it references.

`store/src/channels/augmented_manifest.rs` creates the directory.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class ManifestChannel:
    manifest: Path
    # Keyed by the URI as written in the manifest.
    files: dict[str, Any]

    @staticmethod
    def find(channel: Path) -> ManifestChannel | None:
        """Loads the channel's index, or returns None for an ordinary file or directory."""
        path = channel / ".gathered.json"
        if not path.is_file():
            return None
        index = json.loads(path.read_bytes())
        return ManifestChannel(channel / index["manifest"], index["files"])

    def uri(self, reference: str) -> str:
        """Returns the absolute URI of a file referenced by the manifest."""
        return str(self.files.get(reference, {}).get("uri", reference))

    def path(self, reference: str) -> Path | None:
        """Returns the local path of a referenced file, or None if it does not exist."""
        path = self.files.get(reference, {}).get("path")
        return self.manifest.parent / path if path else None
