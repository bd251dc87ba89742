"""Reads word counts into a sparse matrix with one row per document."""

from __future__ import annotations

import itertools
import json
import re
import tempfile
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy
from scipy import sparse

from ... import table
from ...files import InputError, decode_text, format_list, open_decompressed
from ...serving import formats
from ...serving.defaults import DefaultHandlers
from ...serving.formats import CSV, JSON, JSON_LINES, EncodedResponse, RequestError
from .. import instances, recordio
from ..job import Channel, Job
from ..recordio import RECORDIO, Tensor

if TYPE_CHECKING:
    import torch

COLUMNS_FILE = "columns.json"
MAX_WORD_COUNT = 1e9
MAX_VOCABULARY_SIZE = 10_000_000
CHUNK_ROWS = 256

# Maps a row index to its location, for error messages.
RowLocator = Callable[[int], str]


def validate_counts(counts: Any, width: int, locate_row: RowLocator, first_row: int = 0) -> Any:
    counts = sparse.csr_matrix(counts)
    if counts.shape[1] != width:
        description = f"{counts.shape[1]} counts, expected {width}"
        raise InputError(
            f"{locate_row(0)} has {description}: one for each word (feature_dim), and no label"
        )

    if (
        invalid_indices := numpy.flatnonzero(
            ~((counts.data >= 0) & (counts.data <= MAX_WORD_COUNT))
        )
    ).size:
        index = invalid_indices[0]
        row = first_row + int(counts.indptr.searchsorted(index, "right")) - 1
        description = "empty" if numpy.isnan(counts.data[index]) else f"{counts.data[index]:g}"
        subject = f"the count in column {counts.indices[index] + 1}"
        raise InputError(
            f"{locate_row(row)}: {subject} is {description}, expected 0 to {MAX_WORD_COUNT:,.0f}"
        )

    counts.sum_duplicates()
    counts.eliminate_zeros()
    return counts.astype("float32")


def counts_from_tensors(
    tensors: Iterable[Tensor], width: int | None, locate_row: RowLocator
) -> Any:
    values = []
    keys = []
    for index, tensor in enumerate(tensors):
        try:
            row_values, word_ids = (
                numpy.array(tensor.values, float),
                numpy.array(tensor.keys, float),
            )
            is_sparse = word_ids.size or (tensor.shape and not row_values.size)
            size = int(numpy.prod(tensor.shape)) if tensor.shape else width or 0
        except (ValueError, TypeError, OverflowError):
            raise InputError(
                f"{locate_row(index)}: expected numbers as the `values` of `features`"
            ) from None

        if not is_sparse:
            size = row_values.size
            word_ids = numpy.flatnonzero(row_values)
            row_values = row_values.reshape(-1)[word_ids]
        if size != (width := width or min(size, MAX_VOCABULARY_SIZE)) or not size:
            expected = f"{width or 'some'} (feature_dim)"
            raise InputError(f"{locate_row(index)} has {size} counts, expected {expected}")

        keys_are_valid = ((word_ids >= 0) & (word_ids < width) & (word_ids % 1 == 0)).all()
        if not keys_are_valid or row_values.ndim != 1 or row_values.shape != word_ids.shape:
            raise InputError(
                f"{locate_row(index)}: expected a key from 0 to {width - 1} for each value"
            )
        values.append(row_values)
        keys.append(word_ids.astype("int32"))

    if not values or not width:
        raise InputError("there are no rows")
    csr_arrays = (
        numpy.concatenate(values),
        numpy.concatenate(keys),
        numpy.cumsum([0, *map(len, keys)]),
    )
    return validate_counts(sparse.csr_matrix(csr_arrays, (len(keys), width)), width, locate_row)


def counts_from_recordio(data: bytes, name: str, width: int | None) -> Any:
    tensors = (it.features.get("values", Tensor([])) for it in recordio.read(data, name))
    return counts_from_tensors(tensors, width, lambda index: f"{name}, record {index + 1}")


class Corpus:
    """The word counts of all of a job's channels. `names` holds the `train` header, if there is one."""

    def __init__(self, job: Job) -> None:
        self.job = job
        # The vocabulary size. If unset, it is inferred from the first file.
        self.width = job.settings["feature_dim"]
        self.names = list[str]()
        self.counts = dict[str, Any]()
        self.words = list[str]()
        for name in filter(job.channels.__contains__, job.schema["channels"]):
            try:
                if name == "auxiliary":
                    self.words = self.vocabulary(job.channels[name])
                else:
                    self.counts[name] = self.read(job.channels[name])
            except InputError as error:
                raise SystemExit(f"channel {name}: {error}") from None

        self.words = self.words or self.names or [str(index) for index in range(self.width)]

    def read(self, channel: Channel) -> Any:
        parts = []
        table_files = []
        for path in channel.files():
            with open_decompressed(path) as file:
                if file.read(4) != recordio.MAGIC:
                    table_files.append(path)
                    continue
                parts.append(
                    counts_from_recordio(recordio.MAGIC + file.read(), path.name, self.width)
                )
                self.width = parts[-1].shape[1]

        parts += self.read_tables(channel, table_files) if table_files else []
        if not any(part.nnz for part in parts):
            raise InputError("found no words, expected documents with the count of each word")

        counts = sparse.vstack(parts, "csr")
        has_words = counts.getnnz(axis=1) > 0
        note = f"; {(~has_words).sum():,} empty documents are skipped" * (not has_words.all())
        sizes = f"{has_words.sum():,} documents with a vocabulary of {self.width:,}"
        self.job.log(f"channel {channel.name}: {sizes}{note}")
        return counts[has_words]

    def read_tables(self, channel: Channel, files: Sequence[Path]) -> list[Any]:
        parts: list[Any] = []
        with tempfile.NamedTemporaryFile("r") as rows_file:
            parsed_table = table.read(files, Path(rows_file.name), rest="number", names=self.names)
            for note in parsed_table.notes:
                self.job.log(f"channel {channel.name}: {note}")

            column_indices = [
                index for index, it in enumerate(parsed_table.columns) if not it.get("is_index")
            ]
            if label_size := re.search(r"label_size=(\d+)", channel.content_type):
                column_indices = column_indices[int(label_size[1]) :]

            names = [
                parsed_table.names[index]
                for index in column_indices
                if parsed_table.layout["has_header"]
            ]
            self.names = names if channel.name == "train" else self.names
            if names and self.names:
                if differing_names := sorted({*names} ^ {*self.names}):
                    raise InputError(
                        f"its header and the train header differ in {format_list(differing_names)}"
                    )
                index_by_name = dict(zip(names, column_indices, strict=True))
                column_indices = [index_by_name[name] for name in self.names]

            self.width = self.width or len(column_indices)
            first_row = 0
            while lines := list(itertools.islice(rows_file, CHUNK_ROWS)):
                cells = formats.parse_simple_csv("".join(lines).encode())
                if cells is None or len(cells) != len(lines):
                    raise InputError(
                        f"{parsed_table.place(first_row)} or a later row is empty, expected counts"
                    )
                parts.append(
                    validate_counts(
                        cells[:, column_indices], self.width, parsed_table.place, first_row
                    )
                )
                first_row += len(lines)
        return parts

    def vocabulary(self, channel: Channel) -> list[str]:
        words: list[str] = []
        for path in channel.files():
            with table.open_as_utf8(path, self.job.log) as file:
                words += re.split(r"\r\n?|\n", decode_text(file.read(), path.name).rstrip())
        if len(words) != self.width:
            raise InputError(
                f"found {len(words):,} lines, expected {self.width:,}: one for each word"
            )
        return words

    def save(self) -> None:
        metadata = {"width": self.width, "names": self.names}
        (self.job.model / COLUMNS_FILE).write_text(json.dumps(metadata))


class TopicModelHandler(DefaultHandlers):
    """Base handler whose `predict` returns each document's topic proportions."""

    content_type = CSV
    # The response field that holds the proportions.
    field: str

    def __init__(self) -> None:
        # A replica's working directory is its model directory.
        metadata = json.loads(Path(COLUMNS_FILE).read_text())
        self.width = metadata["width"]
        self.words = metadata["names"]
        self.reads_header = bool(self.words)

    def decode(self, body: bytes, content_type: str, model: object) -> Any:
        request_type = formats.media_type(content_type)
        locate_row = lambda index: f"row {index + 1}"
        try:
            if request_type == CSV:
                cells = formats.read_numeric_csv(body, content_type, self.words)
                return validate_counts(cells, self.width, locate_row)
            if request_type == RECORDIO:
                return counts_from_recordio(bytes(body), "the request", self.width)
            if request_type in (JSON, JSON_LINES):
                return counts_from_tensors(
                    instances.parse_features(body, request_type), self.width, locate_row
                )
        except InputError as error:
            raise RequestError(400, str(error)) from None

        expected = f"{CSV}, {JSON}, {JSON_LINES} or {RECORDIO}"
        raise RequestError(415, f"content type {request_type}: expected {expected}")

    def encode(
        self, prediction: numpy.ndarray | torch.Tensor, accept: str, model: object
    ) -> EncodedResponse:
        return instances.answer({self.field: prediction}, accept)
