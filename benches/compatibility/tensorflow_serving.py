#!/usr/bin/env python3
"""Checks TensorFlow Serving's contract with TensorFlow itself, which is too large for the tests' environments.

Usage: benches/compatibility/tensorflow_serving.py SDK
SDK is a checkout of aws/sagemaker-python-sdk at v2.257.6. Its test data has TensorFlow Serving's own example model,
which computes x / 2 + 3. Needs tensorflow and requests. Exits with 1 if any response is wrong.
"""

import base64
import json
import os
import shutil
import sys
import tempfile
import textwrap
from pathlib import Path
from typing import Any

import tensorflow as tf

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "python"))

from cohort.serving.handler import Handler

JSON = "application/json"
IMAGE = "tensorflow-inference:2.14"
failures: list[str] = []


def save_model(folder: Path, factor: float, default: str = "serving_default") -> None:
    rows = tf.TensorSpec([None, 1], tf.float32)
    texts = tf.TensorSpec([None], tf.string)
    functions = {
        default: (lambda x: x * factor, [rows]),
        "negate": (lambda x: -x, [rows]),
        "pair": (lambda a, b: {"sum": a + b, "product": a * b}, [rows, rows]),
        "total": (
            lambda x, k: {"rows": x * k, "total": tf.reduce_sum(x)},
            [rows, tf.TensorSpec([])],
        ),
        "echo": (lambda text: {"copy_bytes": text, "size": tf.strings.length(text)}, [texts]),
        "upper": (lambda text: tf.strings.upper(text), [texts]),
    }
    signatures = {
        name: tf.function(body, input_signature=specs) for name, (body, specs) in functions.items()
    }
    module = tf.Module()
    module.functions = signatures
    tf.saved_model.save(module, str(folder), signatures)


def deploy(folder: Path, script: str = "", image: str = IMAGE) -> Handler:
    if script:
        (folder / "code").mkdir(exist_ok=True)
        (folder / "code/inference.py").write_text(textwrap.dedent(script))
    os.environ["COHORT_IMAGE"] = image
    return Handler(folder)


def check(
    handler: Handler, request: Any, expected: Any, attributes: str = "", content_type: str = JSON
) -> None:
    """`expected` is the response's JSON, or a pair of a status and a part of the error."""
    body = request if isinstance(request, str) else json.dumps(request)
    metadata = {"content_type": content_type, "accept": "", "attributes": attributes}
    [(status, (response, _))] = handler.answer([(metadata, body.encode())])
    text = response.decode() if isinstance(response, bytes) else response

    if isinstance(expected, tuple):
        is_right = status == expected[0] and expected[1] in text
    else:
        is_right = status == 200 and json.loads(text) == expected
    print(
        "right" if is_right else f"WRONG ({status} {text}, expected {expected})",
        attributes,
        repr(body),
    )
    failures.extend([] if is_right else [body])


def check_formats(folder: Path) -> None:
    model = deploy(folder)
    check(model, {"instances": [[5]]}, {"predictions": [[15]]})
    check(model, {"inputs": [[5]]}, {"outputs": [[15]]})
    check(model, {"inputs": {"x": [[5]]}}, {"outputs": [[15]]})
    check(model, "5\n6", {"predictions": [[15], [18]]}, content_type="text/csv")
    check(model, {"instances": [[5]], "signature_name": "negate"}, {"predictions": [[-5]]})
    check(model, {"instances": [[5]], "signature_name": "nope"}, (400, '"nope" not found'))
    check(model, {"instances": [[5]], "inputs": [[5]]}, (400, "exactly one"))

    pair = {"signature_name": "pair"}
    check(
        model,
        pair | {"instances": [{"a": [2], "b": [3]}]},
        {"predictions": [{"sum": [5], "product": [6]}]},
    )
    check(
        model,
        pair | {"inputs": {"a": [[2]], "b": [[3]]}},
        {"outputs": {"sum": [[5]], "product": [[6]]}},
    )
    check(model, pair | {"instances": [{"a": [2], "b": [3]}, {"a": [2]}]}, (400, "instance 1"))
    check(model, pair | {"inputs": {"a": [[1], [2]], "b": [[1], [2], [3]]}}, (400, "shapes"))
    total = {"signature_name": "total", "inputs": {"x": [[1], [2]], "k": 2}}
    check(model, total, {"outputs": {"rows": [[2], [4]], "total": 3}})

    binary = {"b64": base64.b64encode(b"\xff\0").decode()}
    check(
        model,
        {"signature_name": "echo", "instances": [binary]},
        {"predictions": [{"copy_bytes": binary, "size": 2}]},
    )
    check(model, {"signature_name": "upper", "instances": ["ab"]}, {"predictions": ["AB"]})
    check(model, {"signature_name": "upper", "instances": [5]}, (400, "types"))

    check(model, [[5]], {"predictions": [[10]]}, "tfs-model-version=9")
    check(model, [[5]], (404, "versions are 9, 10"), "tfs-model-version=11")
    check(model, [[5]], (404, "Latest(other)"), "tfs-model-name=other")
    check(model, [[5]], (400, "expected one of"), "tfs-method=guess")

    own_endpoint = deploy(folder, image="")
    check(own_endpoint, {"instances": [[5]]}, [[15]])
    check(own_endpoint, {"instances": [[5]], "signature_name": "negate"}, [[-5]])


def check_scripts(folder: Path) -> None:
    model = deploy(
        folder,
        """
        import json

        def input_handler(data, context):
            return json.dumps({"instances": [[float(data.read())]]})

        def output_handler(response, context):
            fields = [context.request_content_type, context.model_version, context.content_length]
            return json.dumps([response.status_code, response.json(), *fields]), context.accept_header
        """,
    )
    check(
        model,
        "5",
        [200, {"predictions": [[10]]}, "text/x-size", "9", 1],
        "tfs-model-version=9",
        "text/x-size",
    )
    check(model, "five", (500, "could not convert"))

    model = deploy(
        folder,
        """
        import json, requests

        def handler(data, context):
            first = requests.post(context.rest_uri, data=data.read()).json()["predictions"]
            second = requests.post(context.rest_uri, json={"signature_name": "negate", "inputs": first})
            status = requests.get(context.rest_uri.removesuffix(":predict")).json()
            stranger = requests.get("/".join(context.rest_uri.split("/")[:3]) + "/v1/models/model")
            result = [second.json(), len(status["model_version_status"]), stranger.status_code]
            return json.dumps(result), "application/json"
        """,
    )
    check(model, {"instances": [[5]]}, [{"outputs": [[-15]]}, 2, 404])

    model = deploy(folder, "def predict_fn(data, model): return model.predict(data) + 1")
    check(model, {"instances": [[5]]}, {"predictions": [[16]]})
    check(model, {"instances": [[5]], "signature_name": "negate"}, (400, "predict_fn"))
    check(model, {"instances": [[5]]}, (400, "predict_fn"), "tfs-model-version=9")

    model = deploy(folder, "def predict_fn(data, model): return {'y': model.predict(data)}")
    check(model, {"instances": [[5]]}, {"predictions": [{"y": [15]}]})


def check_several_models(folder: Path) -> None:
    save_model(folder / "double/1", 2)
    save_model(folder / "export/unnamed/1", 4, default="scale")
    model = deploy(folder)
    check(model, [[5]], {"predictions": [[10]]})
    check(model, [[5]], (400, "serving_default"), "tfs-model-name=unnamed")

    os.environ["SAGEMAKER_TFS_DEFAULT_MODEL_NAME"] = "unnamed"
    model = deploy(folder)
    del os.environ["SAGEMAKER_TFS_DEFAULT_MODEL_NAME"]
    check(model, {"instances": [[5]], "signature_name": "scale"}, {"predictions": [[20]]})
    check(model, [[5]], {"predictions": [[10]]}, "tfs-model-name=double,tfs-model-version=1")


def check_example_model(folder: Path, data: Path) -> None:
    shutil.unpack_archive(data / "tensorflow-serving-test-model.tar.gz", folder)
    model = deploy(folder)
    rows = {"predictions": [[3.5, 4.0, 5.5]] * 2}
    check(model, {"instances": [1.0, 2.0, 5.0]}, {"predictions": [3.5, 4.0, 5.5]})
    for content_type in (JSON, "application/jsons", "application/jsonlines"):
        check(model, "[1.0, 2.0, 5.0]\n[1.0, 2.0, 5.0]", rows, content_type=content_type)
    check(model, "1.0,2.0,5.0\n1.0,2.0,5.0", rows, content_type="text/csv")

    examples = {"examples": [{"x": 1.0}, {"x": 2.0}]}
    regress = examples | {"signature_name": "tensorflow/serving/regress"}
    check(model, regress, {"result": [3.5, 4.0]}, "tfs-method=regress")
    check(model, regress, (400, "classify needs"), "tfs-method=classify")
    check(model, examples, (400, "serialized examples"), "tfs-method=regress")

    with_script = folder.with_name("with-script")
    shutil.copytree(data / "tfs/tfs-test-model-with-inference", with_script)
    check(deploy(with_script), {"instances": [1.0, 2.0, 5.0]}, {"predictions": [4.0, 4.5, 6.0]})


def check_classify(folder: Path) -> None:
    def classify(inputs: Any) -> dict[str, Any]:
        features = tf.io.parse_example(
            inputs, dict.fromkeys("xy", tf.io.FixedLenFeature([], tf.float32))
        )
        scores = tf.stack([features["x"], features["y"]], 1)
        return {"scores": scores, "classes": tf.broadcast_to(["x", "y"], tf.shape(scores))}

    module = tf.Module()
    module.classify = tf.function(classify, input_signature=[tf.TensorSpec([None], tf.string)])
    tf.saved_model.save(module, str(folder / "1"), module.classify)
    request = {"context": {"y": 0.5}, "examples": [{"x": 0.25}]}
    check(deploy(folder), request, {"result": [[["x", 0.25], ["y", 0.5]]]}, "tfs-method=classify")


def main(sdk: Path) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        versions = Path(scratch, "versions")
        save_model(versions / "9", 2)
        save_model(versions / "10", 3)
        check_formats(versions)
        check_scripts(versions)
        check_several_models(Path(scratch, "several"))
        check_example_model(Path(scratch, "example"), sdk / "tests/data")
        check_classify(Path(scratch, "classify"))
    sys.exit(bool(failures))


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute()) if len(sys.argv) == 2 else sys.exit(__doc__)
