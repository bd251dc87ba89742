"""Tests that neither request batching nor optimized ONNX graphs change a response. Needs NumPy."""

import json
import sys

import pytest

from cohort.optimize.compare import compare
from cohort.serving import graphs, optimized
from cohort.serving.handler import BATCH_CHECK_COUNT, Handler

SCRIPT = """
import numpy
class Model:
    sizes, same = [], numpy.zeros((3, 2))
    def predict(self, rows):
        self.sizes.append(len(rows))
        return {}
def model_fn(folder): return Model()
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setenv("COHORT_BATCH_MAX", "32")

    def load(script):
        (tmp_path / "inference.py").write_text(script)
        return Handler(tmp_path)

    return load


def send_requests(handler, *bodies):
    requests = [({"content_type": "text/csv", "accept": ""}, body.encode()) for body in bodies]
    return handler.answer(requests)


@pytest.mark.parametrize(
    ("result", "is_joined"),
    [
        ("rows * 2", True),
        ("rows + 1e-7 * len(rows)", True),
        ("rows.argmax(1).astype(str)", True),
        ("numpy.multiply(rows, 2, out=self.same[: len(rows)])", True),
        ("rows.cumsum(0)", False),
        ("rows - rows.mean(0)", False),
        ("rows.sum(1).squeeze()", False),
    ],
)
def test_requests_are_batched_only_if_the_responses_stay_the_same(load, result, is_joined):
    handler = load(SCRIPT.format(result))
    for bodies in [["1,2"] * 3] * 2 * BATCH_CHECK_COUNT + [
        ["1,2", "30,4", "5,60"]
    ] * BATCH_CHECK_COUNT:
        responses = send_requests(handler, *bodies)
        assert "1e-7" in result or responses == [send_requests(handler, body)[0] for body in bodies]

    handler.model.sizes.clear()
    send_requests(handler, "1,2", "3,4")
    assert handler.model.sizes == ([2] if is_joined else [1, 1])


def test_a_streamed_response_keeps_its_request_context(load):
    handler = load("max_batch_size = 2\ndef model_fn(_): pass\ndef transform_fn(*_): pass")
    context = handler.context
    handler.transform = lambda *_: (context.get_request_header(0, "accept") for _ in range(2))
    responses = handler.answer([({"content_type": "x", "accept": accept}, b"") for accept in "ab"])
    assert [b"".join(parts) for _, (parts, _) in responses] == [b"aa", b"bb"]


def test_dynamic_quantization_is_detected(tmp_path):
    for operator, expected in [(b"DynamicQuantizeLinear", True), (b"QuantizeLinear", False)]:
        (tmp_path / "graph").write_bytes(b"\0" + operator)
        assert graphs.mixes_rows(tmp_path / "graph") is graphs.mixes_rows(operator) is expected


def test_an_optimized_graph_is_ignored_after_the_weights_change(tmp_path, capsys):
    (tmp_path / "weights").write_text("old")
    (tmp_path / optimized.OPTIMIZED_FOLDER).mkdir()
    files = {"weights": optimized.file_sha256(tmp_path / "weights")}
    document = {"format": optimized.FORMAT_VERSION, "parts": [], "files": files}
    (tmp_path / optimized.OPTIMIZED_FOLDER / optimized.PARTS_FILE).write_text(json.dumps(document))

    for weights, message in [("old", "running with ONNX"), ("new", "weights has changed")]:
        (tmp_path / "weights").write_text(weights)
        optimized.attach(None, tmp_path)
        assert message in capsys.readouterr().err


def test_class_labels_stored_as_floats_get_no_tolerance():
    originals = [[float(label), 0.5] for label in range(30)]
    responses = [[label + 1e-6, 0.55] for label in range(30)]
    responses[7][0] = 8.0
    assert compare(originals, responses, 0.2).others == [7]
    assert compare([[0.5], [30.0]], [[1.5], [30.0]], 0.1).others == []
