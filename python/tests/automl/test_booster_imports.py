"""Tests that a server skips scikit-learn only for models that cannot need it."""

import pickle
import subprocess
import sys

import numpy
import pytest
import xgboost

SERVER = """
import pathlib, sys
from cohort.serving.handler import Handler
handler = Handler(pathlib.Path(sys.argv[1]), owns_process=True)
[(status, (body, _))] = handler.answer([({"content_type": "text/csv", "accept": "text/csv"}, b"1,2")])
print(status, "sklearn" in sys.modules, body)
import sklearn
"""
SCRIPT = """
def model_fn(folder):
    import xgboost
    model = xgboost.XGBRegressor()
    model.load_model(f"{folder}/model.json")
    return model
"""


@pytest.mark.parametrize("image", ["", "sagemaker-xgboost:1.7-1"])
@pytest.mark.parametrize("kind", ["booster", "pickle", "script"])
def test_only_a_plain_booster_is_served_without_sklearn(tmp_path, monkeypatch, image, kind):
    monkeypatch.setenv("COHORT_IMAGE", image)
    rows = numpy.arange(20.0).reshape(10, 2)
    model = xgboost.XGBRegressor(n_estimators=3).fit(rows, rows[:, 0])
    if kind == "pickle":
        (tmp_path / "model.pkl").write_bytes(pickle.dumps(model))
    else:
        model.save_model(tmp_path / "model.json")
    if kind == "script":
        (tmp_path / "inference.py").write_text(SCRIPT)

    output = subprocess.check_output([sys.executable, "-c", SERVER, tmp_path], text=True)
    status, has_sklearn, score = output.split()
    assert (status, has_sklearn) == ("200", str(kind != "booster"))
    assert numpy.float32(score) == model.predict(numpy.array([[1, 2]]))[0]
