"""Tests the baseline with which the models of `cluster train` explain their predictions."""

from cohort.algorithms.automl.typical_row import typical_cell


def test_numbers_and_dates_get_their_median():
    assert typical_cell(["100", "9", None, "10"], "integer") == "10"
    assert typical_cell(["2024-03-01", "2023-12-31", "2024-01-05"], "date") == "2024-01-05"
    assert typical_cell([None], "number") is None


def test_a_text_is_revealed_only_if_it_is_common():
    assert typical_cell(["Oslo"] * 30 + ["Rome"] * 20, "text") == "Oslo"
    assert typical_cell(["Ann"] * 5 + ["Bob"] * 4, "text") is None
    assert typical_cell([f"patient {row % 100}" for row in range(2000)], "text") is None
