"""An append-only log of labelers' answers, which is all that a job needs in order to resume.

Each line identifies its item by a digest, so answers stay valid if items are added or reordered.
"""

import dataclasses
import hashlib
import json
import secrets
import threading
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TextIO

from ..files import InputError, format_count
from .task import Answer, Box, ImageBoxes, Item, LabelValue, Span

# Keep files small, because the worker uploads a whole file whenever it changes.
LINES_PER_FILE = 1_000
# How much of each media file is hashed on every start.
SAMPLED_CHUNKS = 4
CHUNK_BYTES = 16 << 10

# Answers by item and labeler. None means that the labeler skipped the item.
Responses = dict[int, dict[str, Answer | None]]


def file_fingerprint(path: Path) -> tuple[int, str]:
    """Returns a file's size and digest. For a large file, only evenly spaced chunks are hashed."""
    size = path.stat().st_size
    digest = hashlib.sha256()
    with path.open("rb") as stream:
        for chunk in range(SAMPLED_CHUNKS):
            if size > SAMPLED_CHUNKS * CHUNK_BYTES:
                stream.seek((size - CHUNK_BYTES) * chunk // (SAMPLED_CHUNKS - 1))
            digest.update(stream.read(CHUNK_BYTES))
    return size, digest.hexdigest()


def item_keys(items: Sequence[Item]) -> list[str]:
    keys = []
    occurrences = Counter[str]()
    for item in items:
        content = file_fingerprint(item.path) if item.path else None
        identity = json.dumps([item.line.get("source-ref"), item.text, content])
        digest = hashlib.sha256(identity.encode()).hexdigest()[:24]
        occurrences[digest] += 1
        keys.append(f"{digest}-{occurrences[digest]}")
    return keys


def encode(value: LabelValue) -> Any:
    if isinstance(value, ImageBoxes):
        return dataclasses.asdict(value)
    return value if isinstance(value, int) else [dataclasses.asdict(span) for span in value]


def decode(value: Any) -> LabelValue:
    if isinstance(value, dict):
        return ImageBoxes(
            value["width"], value["height"], tuple(Box(**it) for it in value["boxes"])
        )
    return value if isinstance(value, int) else tuple(Span(**it) for it in value)


class AnswerLog:
    """A thread-safe, persistent store of answers."""

    def __init__(self, folder: Path, items: Sequence[Item]) -> None:
        self.folder = folder
        self.items = items
        self.keys = item_keys(items)
        # Incremented on every change.
        self.version = 0
        self._all: Responses = {}
        self._lock = threading.Lock()
        files = sorted(folder.glob("answers-*.jsonl"))
        self._files = len(files)
        self._stream: TextIO | None = None

        indexes = {key: index for index, key in enumerate(self.keys)}
        orphaned_count = 0
        for file in files:
            # Ignore an unterminated last line: that answer was never confirmed to the labeler.
            for line_number, text in enumerate(file.read_bytes().split(b"\n")[:-1], 1):
                try:
                    line = json.loads(text)
                    if line["item"] in indexes:
                        self._apply(indexes[line["item"]], line)
                    else:
                        orphaned_count += 1
                except (ValueError, KeyError, TypeError):
                    raise InputError(
                        f"line {line_number:,} of the saved {file.name} is damaged"
                    ) from None

        if orphaned_count:
            print(
                f"ignored, because their items have changed or been removed: {format_count(orphaned_count, 'answer')}"
            )

    def _apply(self, item: int, line: dict[str, Any]) -> None:
        answers_by_person = self._all.setdefault(item, {})
        person = line["person"]
        if "answer" in line:
            answers_by_person[person] = Answer(item, person, decode(line["answer"]), line["time"])
        elif "skipped" in line:
            answers_by_person[person] = None
        else:
            answers_by_person.pop(person, None)

    def _add(self, item: int, person: str, fields: dict[str, Any]) -> None:
        source = self.items[item].line.get("source-ref")
        line = {"item": self.keys[item], "index": item, "source-ref": source, "person": person}
        line |= {"time": round(time.time(), 3), **fields}

        with self._lock:
            # Drop the stream if the write fails, so that nothing is appended to a partial line.
            stream = self._stream
            self._stream = None
            if stream is None or self.version % LINES_PER_FILE == 0:
                stream = self._new_file()
            stream.write(json.dumps(line) + "\n")
            stream.flush()
            self._stream = stream

            self._apply(item, line)
            self.version += 1

    def _new_file(self) -> TextIO:
        """Opens the next file in append mode, which lets the worker upload it while it grows."""
        self.folder.mkdir(parents=True, exist_ok=True)
        self._files += 1
        # The random suffix avoids overwriting the files of an earlier job with the same output.
        return (self.folder / f"answers-{self._files:06}-{secrets.token_hex(4)}.jsonl").open("a")

    def put(self, item: int, person: str, value: LabelValue | None) -> None:
        """Records an answer, replacing the labeler's previous one. None skips the item."""
        self._add(item, person, {"skipped": True} if value is None else {"answer": encode(value)})

    def withdraw(self, item: int, person: str) -> None:
        self._add(item, person, {"withdrawn": True})

    def now(self) -> Responses:
        with self._lock:
            return {item: dict(answers_by_person) for item, answers_by_person in self._all.items()}
