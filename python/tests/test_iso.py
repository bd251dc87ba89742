"""Tests that ISO dates and times parse the same on Python 3.10 as on later versions."""

import random
import re
from datetime import datetime

from cohort import iso

# The format that Python 3.10's `fromisoformat` accepts.
PYTHON_310_FORMAT = re.compile(r"\d{4}-\d\d-\d\d(T\d\d:\d\d:\d\d\.\d{6}([-+]\d\d:\d\d)?)?")


def test_newer_iso_formats_are_normalized_for_python_310() -> None:
    choose = random.Random(1).choice
    for _ in range(500):
        time_of_day = choose(["09", "09:05", "0905", "09:05:07", "090507.5", "09:05:07,123456789"])
        zone = choose(["", "Z", "+02", "-0330", "+05:45"])
        text = choose(["2024-01-31", "20240131"]) + choose(
            ["", f"T{time_of_day}{zone}", f" {time_of_day}"]
        )
        assert PYTHON_310_FORMAT.fullmatch(iso.normalize(text)), text
        assert iso.parse_datetime(text).isoformat() == datetime.fromisoformat(text).isoformat(), (
            text
        )


def test_other_strings_are_unchanged() -> None:
    for text in ("", "007", "2024-0131", "31.01.2024", "２０２４-01-31"):
        assert iso.normalize(text) == text
