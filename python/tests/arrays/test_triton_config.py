"""What `fuzz/run.py` has found in the parser of config.pbtxt, and faults of the same kind."""

import pytest

from cohort.serving.script import Unusable
from cohort.serving.triton import config


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ('name: "a\0"', "wrong escape or character in `name`"),
        (r'name: "C:\Users"', "wrong escape or character in `name`"),
        ("a {" * 2000, "too many levels"),
        ("max_batch_size: " + "1" * 5000, "expected a whole number"),
        ("input { data_type { } }", "expected a type"),
    ],
)
def test_a_damaged_file_is_refused(tmp_path, text, says):
    (tmp_path / config.FILE).write_text(text)
    with pytest.raises(Unusable, match=says):
        config.read(tmp_path)


def test_any_number_of_texts_are_joined(tmp_path):
    (tmp_path / config.FILE).write_text("name: " + "'a' " * 2000)
    assert config.read(tmp_path)["name"] == "a" * 2000
