"""Decides whether a script may resume although its result would differ from an uninterrupted run's."""

from __future__ import annotations

import os
from collections.abc import Callable

VARIABLE = "COHORT_INEXACT_RESUME"


def refuse_unless_allowed(
    problem: str, fail: Callable[[str], object], warn: Callable[[str], object]
) -> None:
    """Calls `fail`, or only `warn` if the user has accepted an inexact result."""
    if os.environ.get(VARIABLE) == "1":
        warn(problem)
    else:
        fail(f'{problem}; to continue anyway, set os.environ["{VARIABLE}"] = "1" in the script')
