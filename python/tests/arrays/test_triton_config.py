"""Regression tests for config.pbtxt parser bugs that `fuzz/run.py` found, and similar cases."""

import pytest

from cohort.serving.script import Unusable
from cohort.serving.triton import config


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('name: "a\0"', "an invalid escape or character in `name`"),
        (r'name: "C:\Users"', "an invalid escape or character in `name`"),
        ("a {" * 2000, "too many levels"),
        ("max_batch_size: " + "1" * 5000, "expected a whole number"),
        ("input { data_type { } }", "expected a type"),
    ],
)
def test_a_malformed_file_is_rejected(tmp_path, text, message):
    (tmp_path / config.CONFIG_FILE).write_text(text)
    with pytest.raises(Unusable, match=message):
        config.read(tmp_path)


def test_invalid_bytes_are_accepted_only_in_comments(tmp_path):
    path = tmp_path / config.CONFIG_FILE
    path.write_bytes(b'# K\xf6ln\nname: "a"')
    assert config.read(tmp_path)["name"] == "a"
    path.write_bytes(b'\nname: "K\xf6ln"')
    with pytest.raises(Unusable, match="line 2 is not UTF-8"):
        config.read(tmp_path)


def test_any_number_of_adjacent_strings_are_concatenated(tmp_path):
    (tmp_path / config.CONFIG_FILE).write_text("name: " + "'a' " * 2000)
    assert config.read(tmp_path)["name"] == "a" * 2000
