"""Dates and times mean the same with Python 3.10 as with later versions."""

import random
import re
from datetime import datetime

from cohort import iso

# What Python 3.10 reads.
STRICT = re.compile(r"\d{4}-\d\d-\d\d(T\d\d:\d\d:\d\d\.\d{6}([-+]\d\d:\d\d)?)?")


def test_the_forms_of_later_versions_become_those_of_the_first() -> None:
    choose = random.Random(1).choice
    for _ in range(500):
        clock = choose(["09", "09:05", "0905", "09:05:07", "090507.5", "09:05:07,123456789"])
        zone = choose(["", "Z", "+02", "-0330", "+05:45"])
        text = choose(["2024-01-31", "20240131"]) + choose(["", f"T{clock}{zone}", f" {clock}"])
        assert STRICT.fullmatch(iso.plain(text)), text
        assert iso.moment(text).isoformat() == datetime.fromisoformat(text).isoformat(), text


def test_other_texts_stay() -> None:
    for text in ("", "007", "2024-0131", "31.01.2024", "２０２４-01-31"):
        assert iso.plain(text) == text
