"""Regression tests for parser bugs that `fuzz/run.py` found, and similar cases."""

import pytest

from cohort.build import BuildError, dockerfile


def test_comments_with_many_equal_signs_parse_quickly():
    (stage,) = dockerfile.stages(f"# {'=' * 70}\n" * 20 + "FROM a", {})
    assert stage.base == "a"


def test_argument_expansion_is_bounded():
    with pytest.raises(BuildError, match="more than 1048576 characters"):
        dockerfile.stages("ARG A=a\n" + "ARG A=$A${A}\n" * 60 + "FROM $A", {})


def test_a_huge_number_is_not_a_stage_index():
    assert dockerfile.required_base_images(dockerfile.stages("FROM " + "1" * 5000, {}), None) == {
        "1" * 5000: 1
    }
