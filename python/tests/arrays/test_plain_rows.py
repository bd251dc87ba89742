"""The short ways for small requests give what the usual ones do."""

import json
import random

import numpy

from cohort.serving import formats


def test_one_row_is_read_like_the_first_of_two():
    dice = random.Random(0)
    for _ in range(2000):
        row = bytes(dice.choices(b"0123456789-.,,", k=dice.randint(1, 8)))
        one, two = formats.plain_rows(row), formats.plain_rows(row + b"\n" + row)
        assert repr(one) == repr(None if two is None else two[:1]), row


def test_answers_are_json():
    for value in (7, [], [-1, 2], [[1], [2]], [2**64 - 1], [True], [0.5, numpy.nan], ["a"]):
        assert formats.write_array(numpy.array(value), formats.JSON)[0] == json.dumps(value)
