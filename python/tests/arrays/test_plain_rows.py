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


def test_only_the_header_may_have_underscores():
    names = ["a_b", "c"]
    assert formats.parse_simple_csv(b"a_b,c\r\n1,2", names).tolist() == [[1, 2]]
    for body in (b"a_b,c\n1_0,2", b'a_b,c\n"1",2', b"1_0,2", b"a_b,c"):
        assert formats.parse_simple_csv(body, names) is None


def test_single_scores_are_written_like_rows_of_one_cell():
    scores = [0.1, -0.0, 1e-30, 1e22, numpy.nan, numpy.inf]
    assert formats.write_csv(scores) == formats.write_csv([[it] for it in scores])
    assert formats.write_csv([0.5, None, "a,b"]) == '0.5\n""\n"a,b"\n'

    text, _ = formats.write_array(numpy.array(scores), formats.CSV, ",")
    assert text == "0.1,-0.0,1e-30,1e+22,nan,inf"
