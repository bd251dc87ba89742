"""Tests model serving: finding scripts and models, request limits, response formats and batching."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from cohort.serving import boosters, formats, handler, models, pipelines, script
from cohort.serving.hub.forms import HubHandlers


def create_files(folder, names):
    for name in names.split():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("" if "util" in name else "def predict_fn(data, model): pass")
    return folder


@pytest.mark.parametrize(
    ("names", "program", "expected", "model_dir"),
    [
        ("inference.py code/inference.py", "", "code/inference.py", "."),
        ("out/m.pt out/code/inference.py ._out __MACOSX/x", "", "out/code/inference.py", "out"),
        ("a/b/m.pt a/b/inference.py", "", "a/b/inference.py", "a/b"),
        ("m.pt src/inference.py", "", "src/inference.py", "."),
        ("m.pt code/src/serve.py code/inference.py", "serve.py", "code/src/serve.py", "."),
        ("m.pt code/src/serve.py", "src.serve", "code/src/serve.py", "."),
        ("m.pt code/serve.py", "/opt/ml/code/serve.py", "code/serve.py", "."),
        ("m.pt util.py util/inference.py code/._inference.py", "", None, "."),
    ],
)
def test_a_script_is_found_in_common_layouts(tmp_path, names, program, expected, model_dir):
    script_path = script.find(create_files(tmp_path, names), {"SAGEMAKER_PROGRAM": program})
    assert script_path == (expected and Path(expected))
    assert script.model_folder(tmp_path, script_path) == tmp_path / model_dir


@pytest.mark.parametrize(
    ("names", "program", "message"),
    [
        ("code/inference.py", "serve.py", "is set to serve.py, but .* code/inference.py"),
        ("code/serve.py", "", "in code/serve.py, but no inference.py"),
        ("a/inference.py b/inference.py", "", "several scripts: a/inference.py, b/inference.py"),
    ],
)
def test_a_script_is_never_silently_ignored(tmp_path, names, program, message):
    with pytest.raises(script.Unusable, match=message):
        script.find(create_files(tmp_path, names), {"SAGEMAKER_PROGRAM": program})


def test_the_context_is_passed_only_to_handlers_that_expect_it():
    # Each handler has one standard argument, and is called with 0. The context is "given".
    assert script.bind_context(lambda a, context=None: context, 1, "given")(0) == "given"
    assert script.bind_context(lambda a, other: other, 1, "given")(0) == "given"
    assert script.bind_context(lambda a, threshold=0.5: threshold, 1, "given")(0) == 0.5


def test_configs_and_checkpoints_are_not_mistaken_for_the_model(tmp_path):
    files = script.list_files(create_files(tmp_path, "model.pt config.json checkpoints/1.pt"))
    assert models.find_model_files(tmp_path, files) == [Path("model.pt")]
    assert pipelines.find(files) is None

    model_files = [Path(name) for name in ("config.json", "model.safetensors")]
    checkpoint = [Path("checkpoint-5") / path for path in model_files]
    assert pipelines.find(model_files + checkpoint) == Path()
    with pytest.raises(script.Unusable, match="only the checkpoints checkpoint-5"):
        pipelines.find(checkpoint)


def test_a_request_neither_runs_code_nor_opens_files():
    def text_pipeline(inputs, **_):
        return inputs

    def image_pipeline(inputs):
        return inputs

    image_pipeline.image_processor = object()
    assert pipelines.predict({"inputs": __file__}, text_pipeline) == __file__
    # Base64 content that is too long to be a path.
    assert pipelines.predict({"inputs": "QUJD" * 9999}, image_pipeline) == "QUJD" * 9999

    for inputs in ("/dev/zero", [{"image": f"file://{__file__}"}]):
        with pytest.raises(formats.RequestError, match="found the path"):
            pipelines.predict({"inputs": inputs}, image_pipeline)

    parameters = {"generate_kwargs": {"custom_generate": "a/b"}}
    with pytest.raises(formats.RequestError, match="custom_generate"):
        pipelines.predict({"inputs": "a", "parameters": parameters}, text_pipeline)


def test_expensive_settings_are_limited_in_every_request_format(monkeypatch):
    monkeypatch.setenv("COHORT_IMAGE", pipelines.COHORT_IMAGE_NAME)

    def send_request(task, body):
        def model(inputs, **parameters):
            return "answered"

        model.task = task
        model.model = SimpleNamespace(name_or_path=".", can_generate=lambda: "class" not in task)
        handlers = HubHandlers(model)
        return handlers.predict(
            handlers.decode(json.dumps(body).encode(), formats.JSON, model), model
        )

    max_settings = {"num_beams": 128, "max_new_tokens": 8192}
    generation_task = "text-generation"
    chat = [{"role": "user", "content": "a"}] * 2
    assert send_request(generation_task, {"inputs": chat, "parameters": max_settings}) == "answered"
    truncated_batch = {"inputs": ["a"] * 5000, "parameters": {"max_length": 512}}
    assert send_request("text-classification", truncated_batch) == "answered"

    zero_shot_body = {"sequences": ["a"] * 257, "candidate_labels": ["b"] * 256}
    for task, body, message in [
        (generation_task, {"text_inputs": "a", "num_return_sequences": 129}, "up to 128"),
        (
            generation_task,
            {"text_inputs": "a", "penalty_alpha": 0.6, "top_k": 129},
            "`top_k` is 129",
        ),
        (
            generation_task,
            {"text_inputs": ["a", "b"], **max_settings},
            "2 inputs with 128 sequences of 8192",
        ),
        (
            generation_task,
            {"inputs": "a", "parameters": {"generate_kwargs": {"max_length": 1e9}}},
            "131072",  # The limit on `max_length`.
        ),
        ("automatic-speech-recognition", {"audio_input": "00", "num_beams": "2"}, "a number"),
        ("zero-shot-classification", zero_shot_body, "is 65792"),
    ]:
        with pytest.raises(formats.RequestError, match=message):
            send_request(task, body)


def test_an_xgboost_0_90_model_is_found_under_any_file_name(tmp_path):
    names = b"".join(len(name).to_bytes(8, "little") + name for name in (b"reg:linear", b"gbtree"))
    # The old binary format starts with 136 bytes of parameters. The first is base_score, 0.5 as a float32.
    (tmp_path / "mine").write_bytes(b"\0\0\0?".ljust(136, b"\0") + names)
    (tmp_path / "notes").write_text("reg:linear gbtree " * 20)
    assert models.find_model_files(tmp_path, script.list_files(tmp_path)) == [Path("mine")]


def test_a_model_that_every_host_saved_is_found_once(tmp_path: Path) -> None:
    for name in ("mine", "mine.conflict-0123456789ab"):
        (tmp_path / name).write_bytes(b"\x80\x04\x95" + bytes(20))
    assert models.find_model_files(tmp_path, script.list_files(tmp_path)) == [Path("mine")]


def test_values_keep_their_types():
    rows = [["a,b", 0.75], [2**53 + 1, True]]
    assert json.dumps(rows) == formats.write_values(rows, "*/*")[0]
    assert formats.write_values(rows, "x/y, text/csv;q=0.5") == (
        '"a,b",0.75\n9007199254740993,True\n',
        "text/csv",
    )


@pytest.mark.parametrize(
    ("objective", "score", "expected"),
    [
        ("binary:logistic", 0.75, '1,0.75,"[0.25, 0.75]",nan'),
        ("binary:logitraw", 0.25, "1,nan,nan,nan"),
        ("multi:softprob", [0.25, 0.125, 0.625], '2,0.625,"[0.25, 0.125, 0.625]",nan'),
        ("reg:squarederror", 7.5, "nan,nan,nan,7.5"),
    ],
)
def test_xgboost_returns_the_selected_outputs(objective, score, expected):
    keys = boosters.parse_output_keys("predicted_label, Probability,probabilities,predicted_score")
    assert (
        boosters.write([score] * 2, "text/csv", keys, objective, class_count=0)[0]
        == f"{expected}\n{expected}"
    )


@pytest.mark.parametrize(
    ("requested_size", "declared_size", "has_custom_handler", "is_known_model", "expected"),
    [
        (0, None, False, True, 256),
        (0, None, False, False, 1),
        (4, None, False, True, 4),
        (4, None, False, False, 4),
        (4, None, True, True, 1),
        (0, 8, True, False, 8),
        (4, 8, True, False, 4),
        (16, 8, True, False, 8),
    ],
)
def test_requests_are_batched_only_if_the_script_allows_it(
    monkeypatch, requested_size, declared_size, has_custom_handler, is_known_model, expected
):
    monkeypatch.setenv("COHORT_BATCH_MAX", str(requested_size))
    assert handler.choose_batch_size(declared_size, has_custom_handler, is_known_model) == expected
