"""The answers of people, in files that only grow. They are all that a job needs to continue.

A line names its item by a digest, so the answers stay right if items are added or sorted anew.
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

from ..files import Refusal, counted
from .task import Answer, Box, Boxes, Item, Span, Value

# The worker copies a whole file whenever it has changed.
LINES_PER_FILE = 1_000
# Every start reads so much of each file.
PIECES, PIECE_BYTES = 4, 16 << 10

# By item and person. None: the person has skipped the item.
Responses = dict[int, dict[str, Answer | None]]


def content_of(path: Path) -> tuple[int, str]:
    """Its size and digest. Of a large file, only pieces count, from its start to its end."""
    size, digest = path.stat().st_size, hashlib.sha256()
    with path.open("rb") as stream:
        for piece in range(PIECES):
            if size > PIECES * PIECE_BYTES:
                stream.seek((size - PIECE_BYTES) * piece // (PIECES - 1))
            digest.update(stream.read(PIECE_BYTES))
    return size, digest.hexdigest()


def keys_of(items: Sequence[Item]) -> list[str]:
    keys, seen = [], Counter[str]()
    for item in items:
        content = content_of(item.path) if item.path else None
        known = json.dumps([item.line.get("source-ref"), item.text, content])
        digest = hashlib.sha256(known.encode()).hexdigest()[:24]
        seen[digest] += 1
        keys.append(f"{digest}-{seen[digest]}")
    return keys


def encode(value: Value) -> Any:
    if isinstance(value, Boxes):
        return dataclasses.asdict(value)
    return value if isinstance(value, int) else [dataclasses.asdict(span) for span in value]


def decode(value: Any) -> Value:
    if isinstance(value, dict):
        return Boxes(value["width"], value["height"], tuple(Box(**it) for it in value["boxes"]))
    return value if isinstance(value, int) else tuple(Span(**it) for it in value)


class Answers:
    """Any thread can use it."""

    def __init__(self, folder: Path, items: Sequence[Item]) -> None:
        self.folder, self.items, self.keys = folder, items, keys_of(items)
        # Grows with every change.
        self.version = 0
        self._all: Responses = {}
        self._lock = threading.Lock()
        files = sorted(folder.glob("answers-*.jsonl"))
        self._files = len(files)
        self._stream: TextIO | None = None
        indexes, unknown = {key: index for index, key in enumerate(self.keys)}, 0
        for file in files:
            # A last line without its end was never confirmed to the person.
            for number, text in enumerate(file.read_bytes().split(b"\n")[:-1], 1):
                try:
                    line = json.loads(text)
                    if line["item"] in indexes:
                        self._apply(indexes[line["item"]], line)
                    else:
                        unknown += 1
                except (ValueError, KeyError, TypeError):
                    raise Refusal(f"line {number:,} of the saved {file.name} is damaged") from None
        if unknown:
            print(f"not used, as their items have changed or gone: {counted(unknown, 'answer')}")

    def _apply(self, item: int, line: dict[str, Any]) -> None:
        people, person = self._all.setdefault(item, {}), line["person"]
        if "answer" in line:
            people[person] = Answer(item, person, decode(line["answer"]), line["time"])
        elif "skipped" in line:
            people[person] = None
        else:
            people.pop(person, None)

    def _add(self, item: int, person: str, what: dict[str, Any]) -> None:
        source = self.items[item].line.get("source-ref")
        line = {"item": self.keys[item], "index": item, "source-ref": source, "person": person}
        line |= {"time": round(time.time(), 3), **what}
        with self._lock:
            # After an error the stream is gone, because nothing may follow half of a line.
            stream, self._stream = self._stream, None
            if stream is None or self.version % LINES_PER_FILE == 0:
                stream = self._new_file()
            stream.write(json.dumps(line) + "\n")
            stream.flush()
            self._stream = stream
            self._apply(item, line)
            self.version += 1

    def _new_file(self) -> TextIO:
        """The worker saves a file that is open for appending, even if it grows meanwhile."""
        self.folder.mkdir(parents=True, exist_ok=True)
        self._files += 1
        # An earlier job with the same output keeps its files.
        return (self.folder / f"answers-{self._files:06}-{secrets.token_hex(4)}.jsonl").open("a")

    def put(self, item: int, person: str, value: Value | None) -> None:
        """Replaces what the person has said before. None: they skip the item."""
        self._add(item, person, {"skipped": True} if value is None else {"answer": encode(value)})

    def withdraw(self, item: int, person: str) -> None:
        self._add(item, person, {"withdrawn": True})

    def now(self) -> Responses:
        with self._lock:
            return {item: dict(people) for item, people in self._all.items()}
