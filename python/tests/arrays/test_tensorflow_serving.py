"""Tests the parts of TensorFlow Serving's contract that need no TensorFlow.

`benches/compatibility/tensorflow_serving.py` runs real SavedModels.
"""

import json
from pathlib import Path

import numpy
import pytest

from cohort.serving import graphs
from cohort.serving.formats import JSON, RequestError
from cohort.serving.script import Unusable
from cohort.serving.tfs.repository import ModelRepository, find_versions
from cohort.serving.tfs.server import TensorFlowServing


class Difference(graphs.Graph):
    def __init__(self):
        super().__init__({"a": ("float32", [None]), "b": ("float32", [None])})

    def run(self, arrays):
        return {"minus": arrays["a"] - arrays["b"], "name_bytes": numpy.array([b"\xff\0"], object)}


def ask(request, attributes=""):
    server = TensorFlowServing(ModelRepository(Path(), {}, Difference()), None, None)
    metadata = {"content_type": JSON, "accept": JSON, "attributes": attributes}
    body = json.dumps(request).encode()
    assert server.handles(metadata, body)
    return json.loads(server.answer(metadata, body)[0]), metadata.get("reply", {}).get("notes")


def saved_models(*folders):
    return [Path(folder, graphs.SAVED_MODEL) for folder in folders]


def test_the_response_has_the_format_of_the_request():
    binary = {"b64": "/wA="}
    rows = {"predictions": [{"minus": 3, "name_bytes": binary}]}
    assert ask({"instances": [{"a": 5, "b": 2}]}) == (rows, None)
    columns = {"outputs": {"minus": [3], "name_bytes": [binary]}}
    assert ask({"inputs": {"a": [5], "b": [2]}}, "trace=1,tfs-model-version=1") == (columns, None)


@pytest.mark.parametrize(
    ("request_body", "attributes", "unused"),
    [
        ({"instances": [{"a": 5, "b": 2, "c": 1}]}, "", "c"),
        ({"inputs": {"a": [5], "b": [2]}, "signature": "x"}, "", "signature"),
        ({"inputs": {"a": [5], "b": [2]}}, "tfs-version=2", "tfs-version"),
    ],
)
def test_unused_parts_of_a_request_are_reported(request_body, attributes, unused):
    assert ask(request_body, attributes)[1].endswith(f": {unused}")


@pytest.mark.parametrize(
    ("request_body", "attributes", "message"),
    [
        ({"signature_name": "other", "instances": [{"a": 1, "b": 1}]}, "", '"other" not found'),
        ({"signature_name": "other", "a": [1], "b": [1]}, "", "signature_name needs"),
        ({"instances": [{"a": 1, "b": 1}, {"a": 1}]}, "", "instance 1 must"),
        ({"instances": [{"a": 1, "b": 1}] * 2}, "", "inconsistent batch size"),
        ({"instances": [], "inputs": []}, "", "exactly one"),
        ({"instances": [{"a": 1, "b": 1}]}, "tfs-model-name=other", "the models are model"),
        ({"instances": [{"a": 1, "b": 1}]}, "tfs-model-version=2", "its versions are 1"),
        ({"examples": [{"a": 1}]}, "tfs-method=regress", "serialized examples"),
    ],
)
def test_a_request_that_cannot_be_followed_is_an_error(request_body, attributes, message):
    with pytest.raises(RequestError, match=message):
        ask(request_body, attributes)


def test_the_highest_version_is_chosen_by_number(monkeypatch):
    files = saved_models("9", "010", "export/Servo/2", "checkpoints/99", "latest")
    monkeypatch.setattr(graphs, "SavedModel", str)
    monkeypatch.setenv("SAGEMAKER_TFS_DEFAULT_MODEL_NAME", "model")

    repository = ModelRepository(Path(), find_versions(files))
    assert (repository.default_model, repository.load(None, "9")) == ("010", "9")
    assert (repository.names(), repository.load("Servo", None)) == (
        "Servo, model",
        "export/Servo/2",
    )


@pytest.mark.parametrize("folders", [("1", "01"), ("a/m/1", "b/m/2")])
def test_ambiguous_folders_are_refused(folders):
    with pytest.raises(Unusable, match="rename or remove"):
        find_versions(saved_models(*folders))
