"""Tests that MLflow models receive CSV columns by name, typed according to their signatures. Needs MLflow."""

import json
import os
import tempfile
from pathlib import Path

os.environ |= {"MLFLOW_DISABLE_TELEMETRY": "true", "COHORT_IMAGE": "mlflow"}

import mlflow
import pandas
from mlflow.models import infer_signature
from sklearn.linear_model import LinearRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder

from cohort.serving.handler import Handler


class Echo(mlflow.pyfunc.PythonModel):
    def predict(self, model_input):
        return model_input.to_numpy(dtype=object).tolist()


def serve_echo_model(folder, **example):
    signature = infer_signature(pandas.DataFrame(example))
    mlflow.pyfunc.save_model(folder, python_model=Echo(), signature=signature, pip_requirements=[])
    handler = Handler(folder)

    def predict(body):
        ((status, (text, _)),) = handler.answer(
            [({"content_type": "text/csv", "accept": ""}, body)]
        )
        return json.loads(text)["predictions"] if status == 200 else status

    return predict, handler.layout


with tempfile.TemporaryDirectory() as scratch:
    ask, layout = serve_echo_model(Path(scratch, "whole"), code=["a"], count=[1], price=[0.5])
    assert [column["type"] for column in layout["layout"]["columns"]] == [
        "text",
        "integer",
        "number",
    ]
    assert ask(b"PRICE;CODE;COUNT\n1,5;007;1\n2;NA;2") == [["007", 1, 1.5], ["NA", 2, 2]]
    assert ask(b"007,1,1.5") == [["007", 1, 1.5]]
    assert ask(b"a,1.5,1") == ask(b"code,count\na,1") == 400

    # A column with a missing value in the example is optional.
    ask, _ = serve_echo_model(Path(scratch, "optional"), code=["a", "b"], price=[0.5, None])
    assert (ask(b"price,code\n1.5,NA"), ask(b"code\nNA")) == ([["NA", 1.5]], [["NA"]])

    rows = pandas.DataFrame({"zip": [1, 2, 3]})
    model = make_pipeline(OneHotEncoder(handle_unknown="ignore"), LinearRegression())
    folder = Path(scratch, "codes")
    signature = infer_signature(rows)
    mlflow.sklearn.save_model(
        model.fit(rows, [1, 2, 3]), folder, signature=signature, pip_requirements=[]
    )

    for content_type, body in [
        ("text/csv", b"zip\n9\n1"),
        ("application/json", b'{"dataframe_records": [{"zip": 9}, {"zip": 1}]}'),
    ]:
        head = {"content_type": content_type, "accept": ""}
        ((status, _),) = Handler(folder).answer([(head, body)])
        assert (status, head.get("reply")) == (200, {"unknown_categories": "zip=1"}), (
            content_type,
            head,
        )
