"""Tests that the fast paths for small requests match the general code."""

import json
import random

import numpy

from cohort.serving import formats


def test_one_row_is_read_like_the_first_of_two():
    rng = random.Random(0)
    for _ in range(2000):
        row = bytes(rng.choices(b"0123456789-.,,", k=rng.randint(1, 8)))
        single_row = formats.parse_simple_csv(row)
        two_rows = formats.parse_simple_csv(row + b"\n" + row)
        assert repr(single_row) == repr(None if two_rows is None else two_rows[:1]), row


def test_array_responses_match_json_dumps():
    for value in (7, [], [-1, 2], [[1], [2]], [2**64 - 1], [True], [0.5, numpy.nan], ["a"]):
        assert formats.write_array(numpy.array(value), formats.JSON)[0] == json.dumps(value)
