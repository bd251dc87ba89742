"""Tests that LightGBM and CatBoost do not ignore a model to continue from."""

from pathlib import Path

import pytest

from cohort.algorithms.trees import refuse_initial_model


def test_only_jumpstarts_placeholder_is_accepted() -> None:
    refuse_initial_model([Path("sourcedir.tar.gz")], "lightgbm")
    with pytest.raises(SystemExit, match="cannot continue from a model"):
        refuse_initial_model([Path("model.tar.gz")], "lightgbm")
