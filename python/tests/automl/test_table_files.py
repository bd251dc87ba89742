"""AutoML chooses its files as the other algorithms do."""

import json
import os
import subprocess
import sys
from pathlib import Path

import duckdb
import numpy
import pandas


def draft(base: Path, tables: dict[str, int]) -> subprocess.CompletedProcess[str]:
    """Drafts a flow. `tables` has the path and the number of rows of each Parquet file."""
    for name, count in tables.items():
        path = base / "input/data" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        values = numpy.random.default_rng(count).normal(size=(count, 3))
        duckdb.from_df(pandas.DataFrame(values, columns=list("aby"))).write_parquet(str(path))

    (base / "input/config").mkdir()
    settings = {"target": "y", "draft_only": "true"}
    (base / "input/config/hyperparameters.json").write_text(json.dumps(settings))
    environment = {"SAGEMAKER_BASE_DIR": str(base), "COHORT_DATA_FILES": "dataset"}
    command = [sys.executable, "-m", "cohort.algorithms.automl"]
    return subprocess.run(
        command, env=os.environ | environment, capture_output=True, text=True, check=False
    )


def test_a_folder_gives_its_training_split(tmp_path: Path) -> None:
    result = draft(tmp_path, {"train/train.parquet": 200, "train/test.parquet": 50})
    assert result.returncode == 0, result.stderr
    report = json.loads((tmp_path / "output/data/report.json").read_text())
    assert report["rows"]["source"] == 200


def test_a_test_table_that_copies_the_training_file_is_refused(tmp_path: Path) -> None:
    result = draft(tmp_path, {"train/a.parquet": 200, "test/b.parquet": 200})
    assert result.returncode == 1 and "is the same file as" in result.stderr
