"""Parses libsvm text, whole or in partitions."""

from __future__ import annotations

import io
import re
from typing import Any

import numpy

from ...files import InputError
from ..partitioned.partitions import Partition

# A line begins with `label` or `label:weight`.
LABEL = re.compile(rb"^[ \t]*([^\s:#]+)(?::(\S+))?", re.MULTILINE)


def parse(text: bytes) -> dict[str, Any]:
    """Returns keyword arguments for `DMatrix`. An error's message lacks its subject."""
    from sklearn.datasets import load_svmlight_file

    try:
        unweighted = io.BytesIO(LABEL.sub(rb"\1", text))
        data, labels, queries = load_svmlight_file(unweighted, zero_based=True, query_id=True)
    except ValueError as error:
        raise InputError(
            f"is not libsvm: {str(error)[:200]}; for a table, set its ContentType to text/csv"
        ) from None

    rows = {"data": data, "label": labels}
    if len(queries):
        rows["qid"] = queries
    if any(weights := [weight for _, weight in LABEL.findall(text)]):
        rows["weight"] = numpy.array([float(weight or 1) for weight in weights])
    return rows


def parse_partition(partition: Partition) -> dict[str, Any]:
    """Parses the lines that start in a partition."""
    with partition.path.open("rb") as file:
        if partition.start:
            file.seek(partition.start - 1)
            file.readline()
        text = file.read(max(0, partition.end - file.tell()))
        if text and not text.endswith(b"\n"):
            text += file.readline()

    try:
        return parse(text)
    except InputError as error:
        raise InputError(f"{partition.path.name} {error}") from None
