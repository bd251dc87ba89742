"""Tests the limits in docs/reference/limits.md that `benches/limits.py` cannot reach without PyTorch."""

import json
from types import SimpleNamespace

import pytest

from cohort.serving import formats, pipelines
from cohort.serving.hub.forms import HubHandlers


def body_with_setting(name, **extra_settings):
    return lambda value: {"text_inputs": "a", name: value, **extra_settings}


def body_with_parameter(name):
    return lambda value: {"inputs": "a", "parameters": {name: value}}


def zero_shot_body(count):
    return {"sequences": "a", "candidate_labels": ["b"] * count}


BEAM_PARAMETERS = ["num_beams", "num_beam_groups", "num_return_sequences"]
NEW_TOKEN_PARAMETERS = ["max_new_tokens", "min_new_tokens", "prompt_lookup_num_tokens"]
LENGTH_PARAMETERS = ["max_length", "min_length", "max_cache_len"]


@pytest.mark.parametrize(
    ("limit", "body", "message"),
    [
        *((128, body_with_parameter(name), "up to 128") for name in BEAM_PARAMETERS),
        (128, body_with_setting("top_k", penalty_alpha=0.6), "up to 128"),
        *((8192, body_with_parameter(name), "up to 8192") for name in NEW_TOKEN_PARAMETERS),
        *((131_072, body_with_parameter(name), "up to 131072") for name in LENGTH_PARAMETERS),
        (2**20 // 128, body_with_setting("max_length", num_beams=128), "at most 1048576"),
        (2**20 // 128 // 256, lambda n: {"text_inputs": ["a"] * n, "num_beams": 128}, "1048576"),
        (65_536, zero_shot_body, "at most 65536"),
        (64, body_with_parameter("num_workers"), "up to 64"),
        (2048, lambda n: {"text_inputs": ["a"] * n}, "1 to 2048"),
    ],
)
def test_hugging_face_requests_are_accepted_up_to_each_limit(monkeypatch, limit, body, message):
    monkeypatch.setenv("COHORT_IMAGE", pipelines.COHORT_IMAGE_NAME)

    class ModelCalled(Exception):
        pass

    def model(*inputs, **parameters):
        raise ModelCalled

    model.task = "zero-shot-classification" if body is zero_shot_body else "text-generation"
    model.model = SimpleNamespace(name_or_path=".", can_generate=lambda: body is not zero_shot_body)
    handlers = HubHandlers(model)
    monkeypatch.setattr(handlers, "check_length", lambda *texts: None)

    def send_request(value):
        handlers.predict(
            handlers.decode(json.dumps(body(value)).encode(), formats.JSON, model), model
        )

    with pytest.raises(ModelCalled):
        send_request(limit)
    with pytest.raises(formats.RequestError, match=message):
        send_request(limit + 1)
