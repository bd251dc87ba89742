"""Carries a task's error to the driver. Spark would turn it into pages of text."""

import base64
import json
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import duckdb
from py4j.protocol import Py4JError

from ..engines.failures import FULL_DISK, describe_full_disk
from ..engines.node import scratch_folder
from ..files import InputError

MARKER = re.compile(r"cohort-error:([\w=-]+)")


@contextmanager
def encode_errors() -> Iterator[None]:
    try:
        yield
    except (InputError, duckdb.Error) as error:
        if FULL_DISK.search(str(error)):
            raise
        description = json.dumps([type(error).__name__, str(error)]).encode()
        raise RuntimeError(
            f"cohort-error:{base64.urlsafe_b64encode(description).decode()}"
        ) from None


@contextmanager
def decode_errors() -> Iterator[None]:
    """Raises what the task raised, so that callers treat it as on one host."""
    try:
        yield
    except Py4JError as failure:
        text = str(failure)
        if match := MARKER.search(text):
            class_name, message = json.loads(base64.urlsafe_b64decode(match[1]))
            raise getattr(duckdb, class_name, InputError)(message) from None
        if FULL_DISK.search(text):
            raise InputError(describe_full_disk(scratch_folder())) from None
        if "OutOfMemoryError" in text:
            raise InputError(
                "Spark has too little memory for a partition: raise --memory"
            ) from None

        # The rest of the text is for those who report the fault.
        print(text, file=sys.stderr)
        reason = re.search(r"SparkException: (.{0,300})", text)
        raise InputError(f"Spark has given up: {reason[1] if reason else 'see above'}") from None
