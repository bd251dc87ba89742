"""Runs a flow with `reading = 2`, which releases db08755 and 749135a6 stored, with the results that they gave.

Such a flow is read with `legacy` if a step needs amounts as text. That depends on the data, so no migration can set
the key.
"""

from collections.abc import Callable
from typing import TypeVar

from ..files import format_list, format_value
from .engine import StepError, with_legacy_reading
from .settings import CURRENT_READING, STORED_READING, Settings

T = TypeVar("T")


def run_with_its_reading(flow: Settings, attempt: Callable[[Settings], T]) -> T:
    """Calls `attempt` with the flow. For a stored flow, it may be called again with other settings."""
    reading = flow.get("reading", CURRENT_READING)
    if reading == CURRENT_READING:
        return attempt(flow)
    if reading != STORED_READING:
        expected = f"{STORED_READING} or {CURRENT_READING}"
        raise StepError(0, "`reading`", f"found {format_value(reading)}, expected {expected}")

    try:
        return attempt({**flow, "is_first_attempt": True})
    except StepError as failure:
        if not failure.legacy_text_columns:
            raise
        note = (
            f"step {failure.step} is incompatible with the types of "
            f"{format_list(failure.legacy_text_columns)}, so the tables are read as with "
            "`legacy = true`: amounts are text, folder names add no columns, and times are in UTC; "
            "to avoid that, declare a column as text in `types`"
        )

    try:
        return attempt({**with_legacy_reading(flow), "source_note": note})
    except StepError:
        return attempt(flow)
