"""Reads a config.pbtxt, in protobuf's text format, into the JSON that Triton makes of it."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ..script import Unusable
from . import tensors

Config = dict[str, Any]

FILE = "config.pbtxt"
TOKEN = re.compile(r"""#.*|"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'|[\w.+-]+|\S""")
WHOLE = r"-?\d{1,100}"
CLOSING = {"{": "}", "<": ">"}
LISTS = {"input", "output", "dims", "shape", "step", "versions", "instance_group", "gpus"}
LISTS |= {"preferred_batch_size", "model_warmup", "gpu_execution_accelerator"}
MAPS = {"parameters", "input_map", "output_map", "inputs", "metric_tags", "cc_model_filenames"}
# All other fields would change the answers, or are misspelt.
FIELDS = {"name", "platform", "backend", "version_policy", "max_batch_size", "input", "output"}
FIELDS |= {"ensemble_scheduling", "instance_group", "default_model_filename", "parameters"}
FIELDS |= {"optimization", "dynamic_batching", "model_warmup", "response_cache", "metric_tags"}
FIELDS |= {"model_metrics", "cc_model_filenames", "model_transaction_policy", "data_type", "dims"}
FIELDS |= {"reshape", "format", "optional", "allow_ragged_batch", "label_filename", "latest", "all"}
FIELDS |= {"specific", "model_name", "model_version", "input_map", "output_map"}
# What the fields must have that are read here.
FORMS = [
    ("a whole number", WHOLE, "max_batch_size dims shape versions num_versions model_version"),
    ("a text in quotes", "[\"'].+", "name platform backend key model_name default_model_filename"),
    (
        "`{`",
        "[{<]",
        "input output reshape instance_group ensemble_scheduling step " + " ".join(MAPS),
    ),
    ("`{`", "[{<]", "version_policy latest specific model_transaction_policy"),
    ("a type, such as TYPE_FP32", r"""["'].+|[\w.+-]+""", "data_type"),
]
FORM_OF = {name: (pattern, text) for text, pattern, names in FORMS for name in names.split()}


class Parser:
    def __init__(self, text: str) -> None:
        self.text = text
        self.left = [it for it in TOKEN.finditer(text) if it[0][0] != "#"][::-1]

    def peek(self) -> str:
        return self.left[-1][0] if self.left else ""

    def skip(self, *tokens: str) -> bool:
        return self.peek() in tokens and bool(self.left.pop())

    def take(self, pattern: str, expected: str) -> str:
        if not re.fullmatch(pattern, self.peek()):
            line = self.text.count("\n", 0, self.left[-1].start() if self.left else None) + 1
            found = f"`{self.peek()}`" if self.left else "the end"
            raise Unusable(f"{FILE}, line {line}: found {found}, expected {expected}")
        return self.left.pop()[0]

    def message(self, end: str = "") -> Config:
        fields: Config = {}
        while self.peek() != end:
            name = self.take(r"[a-z_]\w*", f"a field or `{end}`" if end else "a field")
            self.skip(":")
            for value in self.values(name):
                if name in MAPS:
                    fields.setdefault(name, {})[value.get("key", "")] = value.get("value", "")
                elif name in LISTS:
                    fields.setdefault(name, []).append(value)
                elif fields.setdefault(name, value) is not value and name in FIELDS:
                    raise Unusable(f"{FILE} has the field `{name}` twice")
            self.skip(",", ";")
        self.skip(*CLOSING.values())
        return fields

    def values(self, name: str) -> Iterator[Any]:
        if not self.skip("["):
            yield self.value(name)
            return
        while not self.skip("]"):
            yield self.value(name)
            self.skip(",")

    def value(self, name: str) -> Any:
        word = self.take(*FORM_OF.get(name, (r"""["'].+|[\w.+-]+|[{<]""", "a value")))
        if word in CLOSING:
            return self.message(CLOSING[word])
        if word[0] in "\"'":
            words = [word]
            while self.peek().startswith(('"', "'")):
                words.append(self.take("..+", "a text in quotes"))
            try:
                return "".join(map(ast.literal_eval, words))
            except (SyntaxError, ValueError):
                raise Unusable(f"{FILE} has a wrong escape or character in `{name}`") from None
        if re.fullmatch(WHOLE, word):
            return int(word)
        return {"true": True, "false": False}.get(word.lower(), word)


def read(folder: Path, name: str = "") -> Config:
    """The configuration of a model, with the defaults. It may have no file."""
    path = folder / FILE
    data = path.read_bytes() if path.exists() else b""
    encoding = "utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig"
    try:
        given = Parser(data.decode(encoding, "replace")).message()
    except RecursionError:
        raise Unusable(f"{FILE} has too many levels of braces: close each of them") from None
    config: Config = {"platform": "", "backend": "", "max_batch_size": 0, "parameters": {}}
    config |= {"input": [], "output": [], "instance_group": [], "default_model_filename": ""}
    config |= {"version_policy": {"latest": {"num_versions": 1}}, **given}
    return config | {"name": name or given.get("name", "model")}


def refuse_unsupported(config: Config) -> None:
    sides, steps = config["input"] + config["output"], config.get("ensemble_scheduling", {})
    parts = (config, config["version_policy"], *sides, *steps.get("step", []))
    lacking = [name for it in parts for name in it if name not in FIELDS and it[name] is not False]
    if config.get("model_transaction_policy", {}).get("decoupled"):
        lacking.append("decoupled")
    if lacking:
        raise Unusable(f"{FILE} has `{lacking[0]}`, which is misspelt or not supported")
    for one in sides:
        if one.get("data_type") not in tensors.OF_CONFIG or not (
            one.get("name") and one.get("dims")
        ):
            text = f"`name`, `dims`, and a `data_type` of {', '.join(tensors.OF_CONFIG)}"
            raise Unusable(f"the tensor {one} needs {text}")


def versions(folder: Path, config: Config) -> dict[int, Path]:
    """The folders of the versions that the policy chooses. An ensemble needs none."""
    found = {int(it.name): it for it in folder.iterdir() if it.name.isdecimal() and it.is_dir()}
    if not found and "ensemble_scheduling" in config:
        found = {1: folder}
    policy, chosen = config["version_policy"], sorted(found)
    if "specific" in policy:
        chosen = policy["specific"].get("versions", [])
    elif "all" not in policy:
        chosen = chosen[-policy.get("latest", {}).get("num_versions", 1) :]
    if not chosen or not found.keys() >= set(chosen):
        wanted = ", ".join(f"`{it}`" for it in chosen) or "such as `1`"
        raise Unusable(f"found the versions {sorted(found)}, expected the folders {wanted}")
    return {number: found[number] for number in sorted(chosen)}
