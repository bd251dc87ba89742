"""Reads the counts of words, as a sparse matrix with a row for each document."""

from __future__ import annotations

import itertools
import json
import re
import tempfile
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy
from scipy import sparse

from ... import table
from ...files import Refusal, listed, opened
from ...serving import formats
from ...serving.defaults import Defaults
from ...serving.formats import CSV, JSON, JSON_LINES, Answer, Refused
from .. import instances, recordio
from ..job import Channel, Job
from ..recordio import RECORDIO, Tensor

COLUMNS_FILE = "columns.json"
COUNT_MAX, WORDS_MAX, ROWS_AT_ONCE = 1e9, 10_000_000, 256

# Says where the row with this index is.
Place = Callable[[int], str]


def checked(counts: Any, width: int, place: Place, first: int = 0) -> Any:
    counts = sparse.csr_matrix(counts)
    if counts.shape[1] != width:
        found = f"{counts.shape[1]} counts, expected {width}"
        raise Refusal(f"{place(0)} has {found}: one for each word (feature_dim), and no label")
    if (wrong := numpy.flatnonzero(~((counts.data >= 0) & (counts.data <= COUNT_MAX)))).size:
        at = wrong[0]
        row = first + int(counts.indptr.searchsorted(at, "right")) - 1
        found = "empty" if numpy.isnan(counts.data[at]) else f"{counts.data[at]:g}"
        which = f"the count in column {counts.indices[at] + 1}"
        raise Refusal(f"{place(row)}: {which} is {found}, expected 0 to {COUNT_MAX:,.0f}")
    counts.sum_duplicates()
    counts.eliminate_zeros()
    return counts.astype("float32")


def of_tensors(tensors: Iterable[Tensor], width: int | None, place: Place) -> Any:
    values, keys = [], []
    for at, tensor in enumerate(tensors):
        try:
            own, places = numpy.array(tensor.values, float), numpy.array(tensor.keys, float)
            is_sparse = places.size or (tensor.shape and not own.size)
            size = int(numpy.prod(tensor.shape)) if tensor.shape else width or 0
        except (ValueError, TypeError, OverflowError):
            raise Refusal(f"{place(at)}: expected numbers as the `values` of `features`") from None
        if not is_sparse:
            size, places = own.size, numpy.flatnonzero(own)
            own = own.reshape(-1)[places]
        if size != (width := width or min(size, WORDS_MAX)) or not size:
            expected = f"{width or 'some'} (feature_dim)"
            raise Refusal(f"{place(at)} has {size} counts, expected {expected}")
        fits = ((places >= 0) & (places < width) & (places % 1 == 0)).all()
        if not fits or own.ndim != 1 or own.shape != places.shape:
            raise Refusal(f"{place(at)}: expected a key from 0 to {width - 1} for each value")
        values.append(own)
        keys.append(places.astype("int32"))
    if not values or not width:
        raise Refusal("there are no rows")
    parts = numpy.concatenate(values), numpy.concatenate(keys), numpy.cumsum([0, *map(len, keys)])
    return checked(sparse.csr_matrix(parts, (len(keys), width)), width, place)


def of_records(data: bytes, name: str, width: int | None) -> Any:
    tensors = (it.features.get("values", Tensor([])) for it in recordio.read(data, name))
    return of_tensors(tensors, width, lambda at: f"{name}, record {at + 1}")


class Corpus:
    """The channels of a job. `names` are those in the header of `train`, if it has one."""

    def __init__(self, job: Job) -> None:
        self.job, self.width, self.names = job, job.settings["feature_dim"], list[str]()
        self.counts, self.words = dict[str, Any](), list[str]()
        for name in filter(job.channels.__contains__, job.schema["channels"]):
            try:
                if name == "auxiliary":
                    self.words = self.vocabulary(job.channels[name])
                else:
                    self.counts[name] = self.read(job.channels[name])
            except Refusal as refusal:
                raise SystemExit(f"channel {name}: {refusal}") from None
        self.words = self.words or self.names or [str(at) for at in range(self.width)]

    def read(self, channel: Channel) -> Any:
        parts, tables = [], []
        for path in channel.files():
            with opened(path) as file:
                if file.read(4) != recordio.MAGIC:
                    tables.append(path)
                    continue
                parts.append(of_records(recordio.MAGIC + file.read(), path.name, self.width))
                self.width = parts[-1].shape[1]
        parts += self.read_tables(channel, tables) if tables else []
        if not any(part.nnz for part in parts):
            raise Refusal("found no words, expected documents with the count of each word")
        counts = sparse.vstack(parts, "csr")
        has_words = counts.getnnz(axis=1) > 0
        note = f"; {(~has_words).sum():,} without words are left out" * (not has_words.all())
        sizes = f"{has_words.sum():,} documents with a vocabulary of {self.width:,}"
        self.job.say(f"channel {channel.name}: {sizes}{note}")
        return counts[has_words]

    def read_tables(self, channel: Channel, files: Sequence[Path]) -> list[Any]:
        parts: list[Any] = []
        with tempfile.NamedTemporaryFile("r") as rows:
            found = table.read(files, Path(rows.name), rest="number", names=self.names)
            for note in found.notes:
                self.job.say(f"channel {channel.name}: {note}")
            kept = [at for at, it in enumerate(found.columns) if not it.get("is_index")]
            if labels := re.search(r"label_size=(\d+)", channel.content_type):
                kept = kept[int(labels[1]) :]
            names = [found.names[at] for at in kept if found.layout["has_header"]]
            self.names = names if channel.name == "train" else self.names
            if names and self.names:
                if other := sorted({*names} ^ {*self.names}):
                    raise Refusal(f"its header and that of train differ in {listed(other)}")
                places = dict(zip(names, kept, strict=True))
                kept = [places[name] for name in self.names]
            self.width, first = self.width or len(kept), 0
            while lines := list(itertools.islice(rows, ROWS_AT_ONCE)):
                cells = formats.plain_rows("".join(lines).encode())
                if cells is None or len(cells) != len(lines):
                    raise Refusal(f"{found.place(first)} or a later row is empty, expected counts")
                parts.append(checked(cells[:, kept], self.width, found.place, first))
                first += len(lines)
        return parts

    def vocabulary(self, channel: Channel) -> list[str]:
        words: list[str] = []
        for path in channel.files():
            with table.in_utf8(path, self.job.say) as file:
                words += re.split(r"\r\n?|\n", file.read().decode("utf-8-sig", "replace").rstrip())
        if len(words) != self.width:
            raise Refusal(f"found {len(words):,} lines, expected {self.width:,}: one for each word")
        return words

    def save(self) -> None:
        described = {"width": self.width, "names": self.names}
        (self.job.model / COLUMNS_FILE).write_text(json.dumps(described))


class Topics(Defaults):
    """Its `predict` returns the share of each topic in each document."""

    content_type = CSV
    # The name of the shares in an answer.
    field: str

    def __init__(self) -> None:
        # A replica runs in the folder of its model.
        described = json.loads(Path(COLUMNS_FILE).read_text())
        self.width, self.words = described["width"], described["names"]
        self.reads_header = bool(self.words)

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        kind, place = formats.media_type(content_type), lambda at: f"row {at + 1}"
        try:
            if kind == CSV:
                cells = formats.read_numbers(body, content_type, self.words)
                return checked(cells, self.width, place)
            if kind == RECORDIO:
                return of_records(bytes(body), "the request", self.width)
            if kind in (JSON, JSON_LINES):
                return of_tensors(instances.features(body, kind), self.width, place)
        except Refusal as refusal:
            raise Refused(400, str(refusal)) from None
        expected = f"{CSV}, {JSON}, {JSON_LINES} or {RECORDIO}"
        raise Refused(415, f"content type {kind}: expected {expected}")

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        return instances.answer({self.field: prediction}, accept)
