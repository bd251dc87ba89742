"""The Triton backends: ONNX Runtime, TorchScript, a Python class, or an ensemble of other models."""

from __future__ import annotations

import importlib.util
import json
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy

from .. import calls, graphs, script
from ..formats import RequestError
from ..models import load_torchscript
from ..script import Unusable
from . import config, tensors, utils
from .tensors import NamedArrays

if TYPE_CHECKING:
    import onnxruntime

    from .models import Model

DEFAULT_MODEL_FILES = {"onnxruntime": "model.onnx", "pytorch": "model.pt", "python": "model.py"}
PLATFORMS = {"onnxruntime": "onnxruntime_onnx", "pytorch": "pytorch_libtorch"}
REQUIREMENTS_FILES = ("requirements.txt", "code/requirements.txt")


def load(model: Model) -> OnnxBackend | TorchScriptBackend | PythonBackend | EnsembleBackend:
    """Loads the model's backend, filling in missing parts of `model.config`."""
    model_config = model.config
    detected_backends = [
        name for name, file in DEFAULT_MODEL_FILES.items() if (model.path / file).exists()
    ]
    name = (
        model_config["backend"]
        or model_config["platform"].partition("_")[0]
        or (*detected_backends, "")[0]
    )
    if not name:
        expected = (
            f"{', '.join(DEFAULT_MODEL_FILES.values())}, or a `platform` in {config.CONFIG_FILE}"
        )
        raise Unusable(f"version {model.version} has no model: expected {expected}")
    if name not in (*DEFAULT_MODEL_FILES, "ensemble"):
        advice = f"use {', '.join(DEFAULT_MODEL_FILES)} or ensemble, or Triton's own image under another name"
        raise Unusable(f"the backend `{name}` is not supported: {advice}")

    config.reject_unsupported(model_config)
    if name == "ensemble":
        return EnsembleBackend(model)

    model_config |= {"backend": name, "platform": PLATFORMS.get(name, "")}
    path = model.path / (model_config["default_model_filename"] or DEFAULT_MODEL_FILES[name])
    path = path / DEFAULT_MODEL_FILES[name] if path.is_dir() else path
    if not path.is_file():
        raise Unusable(f"version {model.version} has no {path.name}")

    instance_kinds = {group.get("kind") for group in model_config["instance_group"]}
    use_gpu = bool(os.environ.get("CUDA_VISIBLE_DEVICES")) and instance_kinds != {"KIND_CPU"}
    if "KIND_GPU" in instance_kinds and (not use_gpu or name == "onnxruntime"):
        print(f"cluster: `{model.name}` requests a GPU, but runs on the CPU", file=sys.stderr)

    if name == "onnxruntime":
        return OnnxBackend(model_config, path)
    return (
        TorchScriptBackend(model_config, path, use_gpu)
        if name == "pytorch"
        else PythonBackend(model, path, use_gpu)
    )


class OnnxBackend:
    def __init__(self, model_config: config.Config, path: Path) -> None:
        self.session = graphs.Onnx(path).session
        nodes_by_direction = {
            "input": self.session.get_inputs(),
            "output": self.session.get_outputs(),
        }
        nodes = nodes_by_direction["input"] + nodes_by_direction["output"]
        if not (model_config["input"] or model_config["output"] or model_config["max_batch_size"]):
            is_batched = all(node.shape and not isinstance(node.shape[0], int) for node in nodes)
            model_config["max_batch_size"] = 4 if is_batched else 0  # Triton's default

        for direction, nodes in nodes_by_direction.items():
            graph_tensors = {
                node.name: self.describe_node(node, model_config["max_batch_size"] > 0)
                for node in nodes
            }
            model_config[direction] = model_config[direction] or list(graph_tensors.values())
            for tensor in model_config[direction]:
                if graph_tensors.get(tensor["name"], {}).get("data_type") != tensor["data_type"]:
                    in_graph = ", ".join(
                        f"`{name}` ({tensor['data_type']})"
                        for name, tensor in graph_tensors.items()
                    )
                    in_config = f"`{tensor['name']}` ({tensor['data_type']})"
                    raise Unusable(
                        f"{config.CONFIG_FILE} has the {direction} {in_config}, but the graph has {in_graph}"
                    )
        config.reject_unsupported(model_config)

    def describe_node(self, node: onnxruntime.NodeArg, is_batched: bool) -> config.Config:
        data_type = node.type.removeprefix("tensor(").removesuffix(")").upper()
        data_type = {"FLOAT": "FP32", "DOUBLE": "FP64", "FLOAT16": "FP16"}.get(data_type, data_type)
        dims = [size if isinstance(size, int) else -1 for size in node.shape[is_batched:]]
        shape = {"dims": dims} if dims else {"dims": [1], "reshape": {"shape": []}}
        return {"name": node.name, "data_type": f"TYPE_{data_type}", **shape}

    def run(
        self, arrays: NamedArrays, output_names: list[str], request_info: dict[str, Any]
    ) -> NamedArrays:
        string_inputs = {
            name: tensors.decode_strings(array)
            for name, array in arrays.items()
            if array.dtype == object
        }
        return dict(
            zip(output_names, self.session.run(output_names, arrays | string_inputs), strict=True)
        )


def tensor_positions(tensor_configs: list[config.Config]) -> dict[str, int]:
    """Maps each tensor to its position: the number in a name such as `INPUT__0`, or else its order."""
    names = [tensor["name"] for tensor in tensor_configs]
    numbers = [name.partition("__")[2] for name in names]
    is_numbered = all(map(str.isdecimal, numbers))
    return {name: int(numbers[index]) if is_numbered else index for index, name in enumerate(names)}


class TorchScriptBackend:
    def __init__(self, model_config: config.Config, path: Path, use_gpu: bool) -> None:
        self.torch = torch = importlib.import_module("torch")
        self.device = "cuda" if use_gpu and torch.cuda.is_available() else "cpu"
        advice = "export the model to ONNX, or load it in a model.py with the Python backend"
        self.module = load_torchscript(path, self.device, advice).eval()

        arguments = self.module.forward.schema.arguments[1:]
        self.takes_dict = str(arguments[0].type).startswith("Dict") if arguments else False
        names = [argument.name for argument in arguments]
        inputs = tensor_positions(model_config["input"])
        self.arguments = {name: name for name in inputs}
        if not self.takes_dict and not set(inputs) <= set(names):
            if sorted(inputs.values()) != list(range(len(names)))[: len(inputs)]:
                raise Unusable(f"the inputs {[*inputs]} do not match the arguments {names}")
            self.arguments = {name: names[index] for name, index in inputs.items()}

        self.outputs = tensor_positions(model_config["output"])
        self.types = {tensor["name"]: tensor["data_type"] for tensor in model_config["output"]}

    def convert(self, array: numpy.ndarray) -> Any:
        if array.dtype == object:
            return tensors.decode_strings(array).ravel().tolist()
        return self.torch.tensor(array, device=self.device)

    def run(
        self, arrays: NamedArrays, output_names: list[str], request_info: dict[str, Any]
    ) -> NamedArrays:
        inputs = {self.arguments[name]: self.convert(array) for name, array in arrays.items()}
        with self.torch.inference_mode():
            result = self.module(inputs) if self.takes_dict else self.module(**inputs)

        results = result if isinstance(result, tuple) else (result,)
        outputs = {}
        for name in output_names:
            output = results[self.outputs[name]] if self.outputs[name] < len(results) else None
            is_string_list = isinstance(output, list) and all(
                isinstance(item, str) for item in output
            )
            if not is_string_list and not self.torch.is_tensor(output):
                raise RequestError(
                    500, f"output `{name}` is a {type(output).__name__}, expected a tensor"
                )
            outputs[name] = numpy.array(output, object) if is_string_list else calls.plain(output)
            if (data_type := tensors.datatype_of(outputs[name])) != tensors.DATATYPE_BY_CONFIG_TYPE[
                self.types[name]
            ]:
                raise RequestError(
                    500, f"output `{name}` is {data_type}, but is configured as {self.types[name]}"
                )
        return outputs


class PythonBackend:
    def __init__(self, model: Model, path: Path, use_gpu: bool) -> None:
        has_requirements = any(
            model.repository.root.joinpath(name).exists() for name in REQUIREMENTS_FILES
        )
        if "EXECUTION_ENV_PATH" in model.config["parameters"] and not has_requirements:
            advice = "list its packages in a requirements.txt, as described in the Triton guide"
            raise Unusable(f"the environment in EXECUTION_ENV_PATH is not used: {advice}")

        self.model = model
        self.modules = dict[str, Any]()
        sys.modules["triton_python_backend_utils"] = utils
        if sys.pycache_prefix:
            script.disable_bytecode_cache()

        with utils.model_import_scope(self):
            spec = importlib.util.spec_from_file_location("model", path)
            assert spec and spec.loader, "the name ends with .py"
            module = sys.modules["model"] = importlib.util.module_from_spec(spec)
            spec.loader.exec_module(module)
            if not hasattr(getattr(module, "TritonPythonModel", None), "execute"):
                raise Unusable(f"{path.name} has no class TritonPythonModel with `execute`")

            self.instance: Any = module.TritonPythonModel()
            arguments = {
                "model_config": json.dumps(model.config),
                "model_instance_kind": "GPU" if use_gpu else "CPU",
                "model_instance_device_id": "0",
                "model_repository": str(model.folder),
                "model_version": str(model.version),
                "model_name": model.name,
            }
            if hasattr(self.instance, "initialize"):
                self.instance.initialize(arguments)

    def run(
        self, arrays: NamedArrays, output_names: list[str], request_info: dict[str, Any]
    ) -> NamedArrays:
        inputs = [utils.Tensor(name, array) for name, array in arrays.items()]
        with utils.model_import_scope(self):
            result = self.instance.execute(
                [utils.InferenceRequest(inputs, output_names, **request_info)]
            )

        if not isinstance(result, list) or [*map(type, result)] != [utils.InferenceResponse]:
            message = f"`execute` of model `{self.model.name}` returned {result!r:.80}"
            raise RequestError(
                500, f"{message}, expected a list with one response for each request"
            )
        if error := result[0].error():
            raise RequestError(utils.HTTP_STATUS_BY_CODE.get(error.code(), 500), error.message())
        return {tensor.name(): tensor.as_numpy() for tensor in result[0].output_tensors()}


class EnsembleBackend:
    def __init__(self, model: Model) -> None:
        # Each step is (model, input map, output map), in execution order.
        self.steps: list[tuple[Model, dict[str, str], dict[str, str]]] = []
        pending_steps = list(model.config.get("ensemble_scheduling", {}).get("step", []))
        available = {tensor["name"] for tensor in model.config["input"]}

        while ready_steps := [
            candidate
            for candidate in pending_steps
            if available >= set(candidate.get("input_map", {}).values())
        ]:
            pending_steps.remove(step := ready_steps[0])
            member = model.repository.find(
                step.get("model_name", ""), step.get("model_version", -1)
            )
            inputs = step.get("input_map", {})
            outputs = step.get("output_map", {})
            member.check_names("input", inputs, member.inputs)
            member.check_names("output", outputs, member.outputs)
            if duplicates := available & set(outputs.values()):
                raise Unusable(f"the tensor `{min(duplicates)}` has two sources")
            available.update(outputs.values())
            self.steps.append((member, inputs, outputs))

        needed = {name for step in pending_steps for name in step["input_map"].values()}
        if missing := (needed | {tensor["name"] for tensor in model.config["output"]}) - available:
            raise Unusable(f"no step can compute these tensors: {', '.join(sorted(missing))}")

    def run(
        self, arrays: NamedArrays, output_names: list[str], request_info: dict[str, Any]
    ) -> NamedArrays:
        for member, inputs, outputs in self.steps:
            step_inputs = {
                name: arrays[source] for name, source in inputs.items() if source in arrays
            }
            step_outputs = member.infer(step_inputs, list(outputs), request_info)
            arrays = arrays | {outputs[name]: array for name, array in step_outputs.items()}
        return arrays
