"""Collects real text, and tokenizes it into packs that both Cohort and PyTorch read."""

import hashlib
import json
import os
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gpu.bundle import TOKENIZER
from gpu.host import Host
from gpu.tasks import BenchError, Task
from gpu.workloads import TINY_VOCABULARY

# About 7 million tokens of source code. A development build tokenizes slowly.
TEXT_BYTES = 16 << 20
REHEARSAL_TEXT_BYTES = 96 << 10
# Larger source files are mostly generated tables.
MAX_SOURCE_BYTES = 150_000
# The text is cut into this many pieces, of which one in `VALIDATION_PERIOD` is held out.
PIECES = 720
VALIDATION_PERIOD = 24
SAMPLE_CHARACTERS = 40_000


def python_sources() -> Iterator[bytes]:
    for root in (sysconfig.get_path("stdlib"), sysconfig.get_path("purelib")):
        for folder, subfolders, names in os.walk(root):
            subfolders[:] = sorted(set(subfolders) - {"site-packages", "encodings", "test"})
            for path in (Path(folder, name) for name in sorted(names)):
                is_text = path.suffix in (".py", ".rst", ".md") and path.is_file()
                if is_text and path.stat().st_size <= MAX_SOURCE_BYTES:
                    yield path.read_bytes()


def read_default_text(size: int) -> bytes:
    text = bytearray()
    for source in python_sources():
        text += source
        if len(text) >= size:
            break
    return bytes(text[:size])


def shrink_tokenizer(tokenizer: dict[str, Any]) -> None:
    """Keeps GPT-2's 256 bytes, its first merges and its end token."""
    model = tokenizer["model"]
    end_token = tokenizer["added_tokens"][0]
    end_token["id"] = TINY_VOCABULARY - 1
    model["vocab"] = {token: id_ for token, id_ in model["vocab"].items() if id_ < end_token["id"]}
    model["vocab"][end_token["content"]] = end_token["id"]
    model["merges"] = model["merges"][: end_token["id"] - 256]


class Corpus:
    """The files of one text, in a folder that later runs reuse."""

    def __init__(self, host: Host, text_files: list[Path]) -> None:
        self._host = host
        size = REHEARSAL_TEXT_BYTES if host.is_rehearsal else TEXT_BYTES
        content = b"\n".join(path.read_bytes() for path in text_files) or read_default_text(size)
        self._text = content.decode(errors="ignore").replace("\0", "")
        if len(self._text) < 2 * SAMPLE_CHARACTERS:
            raise BenchError(
                f"the text has {len(self._text)} characters, expected at least "
                f"{2 * SAMPLE_CHARACTERS}: pass more with --text"
            )

        digest = hashlib.sha256(content).hexdigest()[:12]
        self.folder = host.work / f"{'tiny-' * host.is_rehearsal}corpus-{digest}"
        self.folder.mkdir(exist_ok=True)
        # Plain text for jobs that need little, and use another tokenizer.
        self.sample = self.folder / "sample.txt"
        self.sample.write_text(self._text[:SAMPLE_CHARACTERS], encoding="utf-8")
        self.tokenizer = self.folder / TOKENIZER

    def tokenize(self, task: Task, split: str) -> Path:
        """Returns the pack of `train` or `validation`."""
        output = self.folder / f"{split}.pack"
        if output.exists():
            return output

        tokenizer = json.loads(Path(self._host.file(TOKENIZER)).read_bytes())
        if self._host.is_rehearsal:
            shrink_tokenizer(tokenizer)
        # Both splits may be tokenized at once, so the file must never be incomplete.
        (task.folder / TOKENIZER).write_text(json.dumps(tokenizer))
        (task.folder / TOKENIZER).replace(self.tokenizer)

        length = len(self._text) // PIECES
        with (task.folder / "text.jsonl").open("w") as file:
            for index in range(PIECES):
                if (index % VALIDATION_PERIOD == 0) == (split == "validation"):
                    piece = self._text[index * length : (index + 1) * length]
                    print(json.dumps({"text": piece}), file=file)

        options = [f"--output={output}", f"--tokenizer={self.tokenizer}"]
        command = [self._host.file("cluster"), "--json", "data", "pack", "text.jsonl", *options]
        task.report.record(f"{split} text", json.loads(task.run(command).splitlines()[-1]))
        return output

    def settings(self, train: Path) -> dict[str, Any]:
        return {"channels.train.uri": str(train), "hyperparameters.tokenizer": str(self.tokenizer)}
