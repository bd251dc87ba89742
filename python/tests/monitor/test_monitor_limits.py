"""Tests the limits in docs/reference/limits.md that can be reached only through the settings of a monitoring job."""

import pytest

from cohort.files import InputError
from cohort.monitor import analyzer, clarify
from cohort.monitor.tables import Database


def test_class_count_limit(work):
    names = [f"c{number}" for number in range(2001)]
    columns = {"ground_truth_attribute": "y", "inference_attribute": "answer"}
    data = work.csv({"y": names, "answer": names})
    result = work.run(analyzer, data, analysis_type="MODEL_QUALITY", **columns)
    assert result.code == 1 and "more than 2,000 classes" in result.message


def test_subgroup_count_limit(work):
    def run(groups):
        rows = range(2 * groups)
        data = {"y": [row % 2 for row in rows], "sex": [row % 3 for row in rows]}
        config = {
            "label": "y",
            "label_values_or_threshold": [1],
            "facet": [{"name_or_index": "sex", "value_or_threshold": [0]}],
            "group_variable": "town",
            "methods": {"pre_training_bias": {"methods": ["CDDL"]}},
        }
        towns = [f"t{row // 2}" for row in rows]
        return work.run(clarify, work.csv(data | {"town": towns}), analysis_config=config)

    assert run(5000).code == 0
    assert "more than 5,000 values" in run(5001).message


def test_shap_baseline_row_limit(work, server):
    config = {"methods": {"shap": {"baseline": [[1, 2]] * 1001}}}
    settings = {"analysis_config": config, "endpoint_name": "e", "AWS_ENDPOINT_URL": server.url}
    server.model = lambda body: "\n".join("0.5" for _ in body.split())
    result = work.run(clarify, work.csv({"a": [1, 2], "b": [3, 4]}), **settings)
    assert result.code == 1 and "more than 1,000 rows" in result.message


def test_an_oversized_last_row_is_rejected_rather_than_dropped(tmp_path):
    file = tmp_path / "clean.csv"
    file.write_text(f"1,a\n2,{'b' * (20 << 20)}\n")
    with Database(tmp_path) as db, pytest.raises(InputError, match="more than 8 MiB"):
        db.load(file, ["n", "text"], 2)
