"""What `fuzz/run.py` has found in the parsers, and faults of the same kinds."""

import pytest

from cohort.build import BuildError, dockerfile


def test_comments_with_many_equal_signs_are_read_at_once():
    (stage,) = dockerfile.stages(f"# {'=' * 70}\n" * 20 + "FROM a", {})
    assert stage.base == "a"


def test_arguments_cannot_double_without_end():
    with pytest.raises(BuildError, match="more than 1048576 characters"):
        dockerfile.stages("ARG A=a\n" + "ARG A=$A${A}\n" * 60 + "FROM $A", {})


def test_a_long_number_is_no_stage():
    assert dockerfile.bases(dockerfile.stages("FROM " + "1" * 5000, {}), None) == {"1" * 5000: 1}
