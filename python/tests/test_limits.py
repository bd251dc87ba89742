"""Limits of docs/reference/limits.md that `benches/limits.py` could only try with PyTorch."""

import json
from types import SimpleNamespace

import pytest

from cohort.serving import formats, pipelines
from cohort.serving.hub.forms import Forms


def setting(name, **more):
    return lambda value: {"text_inputs": "a", name: value, **more}


def parameter(name):
    return lambda value: {"inputs": "a", "parameters": {name: value}}


def pairs(count):
    return {"sequences": "a", "candidate_labels": ["b"] * count}


WIDTHS = ["num_beams", "num_beam_groups", "num_return_sequences"]
NEW_TOKENS = ["max_new_tokens", "min_new_tokens", "prompt_lookup_num_tokens"]
LENGTHS = ["max_length", "min_length", "max_cache_len"]


@pytest.mark.parametrize(
    ("limit", "body", "words"),
    [
        *((128, parameter(name), "up to 128") for name in WIDTHS),
        (128, setting("top_k", penalty_alpha=0.6), "up to 128"),
        *((8192, parameter(name), "up to 8192") for name in NEW_TOKENS),
        *((131_072, parameter(name), "up to 131072") for name in LENGTHS),
        (2**20 // 128, setting("max_length", num_beams=128), "at most 1048576"),
        (2**20 // 128 // 256, lambda n: {"text_inputs": ["a"] * n, "num_beams": 128}, "1048576"),
        (65_536, pairs, "at most 65536"),
        (64, parameter("num_workers"), "up to 64"),
        (2048, lambda n: {"text_inputs": ["a"] * n}, "1 to 2048"),
    ],
)
def test_a_request_to_a_model_of_hugging_face(monkeypatch, limit, body, words):
    monkeypatch.setenv("COHORT_IMAGE", pipelines.IMAGE)

    class Reached(Exception):
        pass

    def model(*inputs, **parameters):
        raise Reached

    model.task = "zero-shot-classification" if body is pairs else "text-generation"
    model.model = SimpleNamespace(name_or_path=".", can_generate=lambda: body is not pairs)
    forms = Forms(model)
    monkeypatch.setattr(forms, "check_length", lambda *texts: None)

    def ask(value):
        forms.predict(forms.decode(json.dumps(body(value)).encode(), formats.JSON, model), model)

    with pytest.raises(Reached):
        ask(limit)
    with pytest.raises(formats.Refused, match=words):
        ask(limit + 1)
