"""Parses a config.pbtxt (protobuf text format) into Triton's JSON representation."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ..script import Unusable
from . import tensors

Config = dict[str, Any]

CONFIG_FILE = "config.pbtxt"
TOKEN_PATTERN = re.compile(r"""#.*|"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'|[\w.+-]+|\S""")
UNDECODED_BYTE_PATTERN = re.compile(r"[\udc80-\udcff]")
INTEGER_PATTERN = r"-?\d{1,100}"
CLOSING_BRACKETS = {"{": "}", "<": ">"}
REPEATED_FIELDS = {"input", "output", "dims", "shape", "step", "versions", "instance_group", "gpus"}
REPEATED_FIELDS |= {"preferred_batch_size", "model_warmup", "gpu_execution_accelerator"}
MAP_FIELDS = {
    "parameters",
    "input_map",
    "output_map",
    "inputs",
    "metric_tags",
    "cc_model_filenames",
}
# Any other field is rejected, because it is either misspelt or would change the responses.
SUPPORTED_FIELDS = {
    "name",
    "platform",
    "backend",
    "version_policy",
    "max_batch_size",
    "input",
    "output",
}
SUPPORTED_FIELDS |= {
    "ensemble_scheduling",
    "instance_group",
    "default_model_filename",
    "parameters",
}
SUPPORTED_FIELDS |= {
    "optimization",
    "dynamic_batching",
    "model_warmup",
    "response_cache",
    "metric_tags",
}
SUPPORTED_FIELDS |= {
    "model_metrics",
    "cc_model_filenames",
    "model_transaction_policy",
    "data_type",
    "dims",
}
SUPPORTED_FIELDS |= {
    "reshape",
    "format",
    "optional",
    "allow_ragged_batch",
    "label_filename",
    "latest",
    "all",
}
SUPPORTED_FIELDS |= {"specific", "model_name", "model_version", "input_map", "output_map"}
# The syntax of the fields that Cohort reads, as (description, pattern, field names).
VALUE_SYNTAX = [
    (
        "a whole number",
        INTEGER_PATTERN,
        "max_batch_size dims shape versions num_versions model_version",
    ),
    (
        "a string in quotes",
        "[\"'].+",
        "name platform backend key model_name default_model_filename",
    ),
    (
        "`{`",
        "[{<]",
        "input output reshape instance_group ensemble_scheduling step " + " ".join(MAP_FIELDS),
    ),
    ("`{`", "[{<]", "version_policy latest specific model_transaction_policy"),
    ("a type, such as TYPE_FP32", r"""["'].+|[\w.+-]+""", "data_type"),
]
SYNTAX_BY_FIELD = {
    name: (pattern, text) for text, pattern, names in VALUE_SYNTAX for name in names.split()
}


class TextProtoParser:
    def __init__(self, text: str) -> None:
        self.text = text
        # Drop comments, and reverse the tokens so that `pop` returns the next token.
        self.remaining_tokens = [
            token for token in TOKEN_PATTERN.finditer(text) if token[0][0] != "#"
        ][::-1]
        for token in reversed(self.remaining_tokens):
            if UNDECODED_BYTE_PATTERN.search(token[0]):
                line = text.count("\n", 0, token.start()) + 1
                raise Unusable(f"{CONFIG_FILE}, line {line} is not UTF-8: save the file as UTF-8")

    def peek(self) -> str:
        return self.remaining_tokens[-1][0] if self.remaining_tokens else ""

    def skip(self, *tokens: str) -> bool:
        return self.peek() in tokens and bool(self.remaining_tokens.pop())

    def take(self, pattern: str, expected: str) -> str:
        if not re.fullmatch(pattern, self.peek()):
            line = (
                self.text.count(
                    "\n", 0, self.remaining_tokens[-1].start() if self.remaining_tokens else None
                )
                + 1
            )
            found = f"`{self.peek()}`" if self.remaining_tokens else "the end"
            raise Unusable(f"{CONFIG_FILE}, line {line}: found {found}, expected {expected}")
        return self.remaining_tokens.pop()[0]

    def message(self, end: str = "") -> Config:
        fields: Config = {}
        while self.peek() != end:
            name = self.take(r"[a-z_]\w*", f"a field or `{end}`" if end else "a field")
            self.skip(":")
            for value in self.values(name):
                if name in MAP_FIELDS:
                    fields.setdefault(name, {})[value.get("key", "")] = value.get("value", "")
                elif name in REPEATED_FIELDS:
                    fields.setdefault(name, []).append(value)
                elif fields.setdefault(name, value) is not value and name in SUPPORTED_FIELDS:
                    raise Unusable(f"{CONFIG_FILE} has the field `{name}` twice")
            self.skip(",", ";")

        self.skip(*CLOSING_BRACKETS.values())
        return fields

    def values(self, name: str) -> Iterator[Any]:
        if not self.skip("["):
            yield self.value(name)
            return
        while not self.skip("]"):
            yield self.value(name)
            self.skip(",")

    def value(self, name: str) -> Any:
        token = self.take(*SYNTAX_BY_FIELD.get(name, (r"""["'].+|[\w.+-]+|[{<]""", "a value")))
        if token in CLOSING_BRACKETS:
            return self.message(CLOSING_BRACKETS[token])

        if token[0] in "\"'":
            literals = [token]
            while self.peek().startswith(('"', "'")):
                literals.append(self.take("..+", "a string in quotes"))
            try:
                return "".join(map(ast.literal_eval, literals))
            except (SyntaxError, ValueError):
                raise Unusable(
                    f"{CONFIG_FILE} has an invalid escape or character in `{name}`"
                ) from None

        if re.fullmatch(INTEGER_PATTERN, token):
            return int(token)
        return {"true": True, "false": False}.get(token.lower(), token)


def read(folder: Path, name: str = "") -> Config:
    """Reads a model's config and applies the defaults. The file is optional."""
    path = folder / CONFIG_FILE
    data = path.read_bytes() if path.exists() else b""
    encoding = "utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig"
    try:
        # Like Triton, accept any bytes in a comment.
        text = data.decode(encoding, "surrogateescape")
        parsed = TextProtoParser(text).message()
    except UnicodeDecodeError:
        raise Unusable(f"{CONFIG_FILE} is damaged UTF-16: save it as UTF-8") from None
    except RecursionError:
        raise Unusable(f"{CONFIG_FILE} has too many levels of braces: close each of them") from None

    config: Config = {"platform": "", "backend": "", "max_batch_size": 0, "parameters": {}}
    config |= {"input": [], "output": [], "instance_group": [], "default_model_filename": ""}
    config |= {"version_policy": {"latest": {"num_versions": 1}}, **parsed}
    return config | {"name": name or parsed.get("name", "model")}


def reject_unsupported(config: Config) -> None:
    tensor_configs = config["input"] + config["output"]
    scheduling = config.get("ensemble_scheduling", {})
    sections = (config, config["version_policy"], *tensor_configs, *scheduling.get("step", []))
    unsupported = [
        name
        for section in sections
        for name in section
        if name not in SUPPORTED_FIELDS and section[name] is not False
    ]
    if config.get("model_transaction_policy", {}).get("decoupled"):
        unsupported.append("decoupled")
    if unsupported:
        raise Unusable(f"{CONFIG_FILE} has `{unsupported[0]}`, which is misspelt or not supported")

    for tensor in tensor_configs:
        if tensor.get("data_type") not in tensors.DATATYPE_BY_CONFIG_TYPE or not (
            tensor.get("name") and tensor.get("dims")
        ):
            required = (
                f"`name`, `dims`, and a `data_type` of {', '.join(tensors.DATATYPE_BY_CONFIG_TYPE)}"
            )
            raise Unusable(f"the tensor {tensor} needs {required}")


def select_versions(folder: Path, config: Config) -> dict[int, Path]:
    """Returns the version folders that the version policy selects. An ensemble needs no version folder."""
    version_folders = {
        int(path.name): path for path in folder.iterdir() if path.name.isdecimal() and path.is_dir()
    }
    if not version_folders and "ensemble_scheduling" in config:
        version_folders = {1: folder}

    policy = config["version_policy"]
    selected = sorted(version_folders)
    if "specific" in policy:
        selected = policy["specific"].get("versions", [])
    elif "all" not in policy:
        selected = selected[-policy.get("latest", {}).get("num_versions", 1) :]

    if not selected or not version_folders.keys() >= set(selected):
        expected = ", ".join(f"`{version}`" for version in selected) or "such as `1`"
        raise Unusable(
            f"found the versions {sorted(version_folders)}, expected the folders {expected}"
        )
    return {number: version_folders[number] for number in sorted(selected)}
