"""Default inference handlers for `cluster deploy` and for each SageMaker image.

The defaults apply wherever the user's script does not define its own function.
"""

from __future__ import annotations

import importlib
import json
import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from ..algorithms import ALGORITHM_FILE
from . import boosters, estimators, forests, formats, graphs, models, pipelines, tables
from .formats import CSV, JSON, LIBSVM, EncodedResponse, RequestError
from .script import Unusable, format_paths, list_files
from .tfs import server as tfs


class DefaultHandlers:
    """The handlers for `cluster deploy`, and for endpoints that specify no image."""

    is_image = False
    # Whether functions can take a TorchServe context, and receive binary bodies as in TorchServe.
    is_torchserve = False
    # The HTTP status when a function raises an exception.
    failure = 500
    # The content type assumed for a request that has none.
    content_type = ""
    # Whether `predict` treats rows independently, so that requests can be batched.
    answers_each_row = False
    # Whether `decode` needs a table's header even though there is no `layout`.
    reads_header = False
    # The model's input columns, unless the script defines predict_fn.
    columns: estimators.ModelColumns | None = None
    # The model's column names, if the script defines predict_fn.
    names: Sequence[str] = ()

    def load(self, folder: Path) -> Any:
        files = list_files(folder)
        pipeline_dir = pipelines.find(files)
        model_files = models.find_model_files(folder, files)
        if pipeline_dir is None:
            return models.load(folder / models.require_single_file(model_files))
        # A model file in a parent folder would be a second component, so reject it as ambiguous.
        models.require_single_file(
            [pipeline_dir, *(path for path in model_files if path.parent in pipeline_dir.parents)]
        )
        return pipelines.load(folder / pipeline_dir)

    def prepare(self, model: Any, is_predicting: bool) -> None:
        """Prepares a loaded model. `is_predicting` is true if the script has no predict_fn."""
        if is_predicting or not self.is_image:
            models.set_eval_mode(model)
        self.find_columns(model, is_predicting)

    def find_columns(self, model: object, is_predicting: bool) -> None:
        if is_predicting:
            self.columns = estimators.ModelColumns.of(model)
        else:
            # predict_fn may add or drop columns, so reorder only if a header has exactly these names.
            self.names = estimators.get_feature_names(model)
            self.reads_header = bool(self.names)

    def layout(self, model: Any) -> dict[str, Any] | None:
        """Describes the columns that `decode` needs and, under `answers`, the model's outputs."""
        if not self.columns:
            return None
        return self.columns.like | {"answers": estimators.describe_outputs(model)}

    def accept(self, model: Any) -> str:
        return CSV if boosters.is_booster(model) and not self.is_image else JSON

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        """Decodes a body to an array, so that rows from several requests can be batched."""
        is_booster = boosters.is_booster(model) or isinstance(model, boosters.Ensemble)
        width = model.num_features() if is_booster else None
        if self.columns:
            return self.columns.read(body, content_type, width)
        return formats.read_rows(body, content_type, width, self.names)

    def convert(self, data: Any, model: Any) -> Any:
        """Converts the result of `decode` to the type that predict_fn expects."""
        return self.columns.frame(data) if self.columns else data

    def predict(self, data: Any, model: Any) -> Any:
        if boosters.is_booster(model):
            return model.predict(boosters.rows(data, [model]), validate_features=False)
        if not models.is_torch(model):
            return forests.predict(model, data)
        import torch

        data = torch.as_tensor(data)
        output = models.call_torch(model, data.float() if data.is_floating_point() else data)
        return output.numpy() if torch.is_tensor(output) else output

    def encode(self, prediction: Any, accept: str, model: Any) -> EncodedResponse:
        if self.is_image:
            return formats.write_values(prediction, accept)
        return formats.write_array(prediction, accept, "," if boosters.is_booster(model) else "\n")


class Image(DefaultHandlers):
    """The handlers for the scikit-learn image, and for images without a dedicated class."""

    is_image = True
    content_type = JSON

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        data = super().decode(body, content_type, model)
        is_text = formats.media_type(content_type) in (JSON, CSV)
        # "biuf" are NumPy's boolean, integer and float dtype kinds.
        return data.astype("float32") if is_text and data.dtype.kind in "biuf" else data


class SklearnMultiModelHandlers(Image):
    """Matches the scikit-learn image's multi-model server, which also accepts a single flat row."""

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        data = super().decode(body, content_type, model)
        # Reshape only numbers, because a pipeline can take a flat list of strings.
        return data.reshape(1, -1) if data.ndim == 1 and data.dtype.kind in "biuf" else data


class PyTorchHandlers(Image):
    is_torchserve = True

    def __init__(self) -> None:
        import torch

        self.torch = torch
        self.device = "cuda" if torch.cuda.is_available() else "cpu"

    def load(self, folder: Path) -> Any:
        model_files = [path for path in list_files(folder) if path.suffix in models.TORCH_SUFFIXES]
        model_files = [path for path in model_files if not models.is_checkpoint(path)]
        if not model_files:
            return super().load(folder)

        model_files = [path for path in model_files if len(path.parts) == len(model_files[0].parts)]
        default_files = [path for path in model_files if path.name == "model.pt"]
        return models.load(
            folder / models.require_single_file(default_files or model_files), self.device
        )

    def prepare(self, model: Any, is_predicting: bool) -> None:
        super().prepare(model, is_predicting)
        if is_predicting and isinstance(model, self.torch.nn.Module):
            model.to(self.device)

    def convert(self, data: Any, model: Any) -> Any:
        # Strings and objects cannot be converted to tensors.
        return self.torch.from_numpy(data).to(self.device) if data.dtype.kind in "biufc" else data

    def predict(self, data: Any, model: Any) -> Any:
        if not callable(model):
            return super().predict(data, model)
        if hasattr(data, "__array_interface__"):
            data = self.convert(data, model)
        return models.call_torch(model, data.to(self.device) if hasattr(data, "to") else data)


class TensorFlow(Image):
    def encode(self, prediction: Any, accept: str, model: object) -> EncodedResponse:
        """Formats the response like TensorFlow Serving."""
        if not isinstance(model, graphs.Graph):
            return super().encode(prediction, accept, model)

        if isinstance(prediction, dict) and len(prediction) == 1:
            # Only a script's predict_fn names a single output, and its clients expect the name.
            [(name, column)] = prediction.items()
            prediction = [{name: value} for value in column]

        outputs = prediction if isinstance(prediction, dict) else {"": prediction}
        return tfs.encode(outputs, accept, is_columnar=False)


class HuggingFaceHandlers(Image):
    is_torchserve = True
    failure = 400

    def load(self, folder: Path) -> Any:
        if os.environ.get("HF_MODEL_ID"):
            return pipelines.load_from_hub()
        files = list_files(folder)
        if (pipeline_dir := pipelines.find(files)) is None:
            raise Unusable(
                f"expected config.json and model.safetensors, found {format_paths(files)}; "
                "set HF_MODEL_ID, or write an inference.py with model_fn"
            )
        return pipelines.load(folder / pipeline_dir)

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        return pipelines.decode(body, content_type)

    def predict(self, data: Any, model: Any) -> Any:
        return pipelines.predict(data, model)

    def encode(self, prediction: Any, accept: str, model: object) -> EncodedResponse:
        return pipelines.encode(prediction, accept)


class XGBoostScriptHandlers(Image):
    """The handlers for the XGBoost image in script mode."""

    def load(self, folder: Path) -> Any:
        return models.load(
            folder / models.require_single_file(models.find_model_files(folder, list_files(folder)))
        )

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        if formats.media_type(content_type) == LIBSVM:
            body = body.strip()
        # Bypass the parent class's conversion to float32.
        return DefaultHandlers.decode(self, body, content_type, model)

    def convert(self, data: Any, model: Any) -> Any:
        import xgboost

        if boosters.is_booster(model):
            return boosters.matrix(data, model)
        # XGBoost's scikit-learn estimators do not accept a DMatrix.
        if hasattr(model, "get_params"):
            return super().convert(data, model)
        return xgboost.DMatrix(data)


class XGBoostHandlers(XGBoostScriptHandlers):
    """The handlers for SageMaker's built-in XGBoost algorithm."""

    content_type = LIBSVM

    def __init__(self, tag: str) -> None:
        self.keys = boosters.parse_output_keys(os.environ.get("SAGEMAKER_INFERENCE_OUTPUT", ""))
        version = [int(number) for number in re.findall(r"\d+", tag)[:3]]
        # Images before version 1.2-2 return all scores on one line.
        self.is_one_line = bool(version) and version < [1, 2, 2] and not self.keys

    def load(self, folder: Path) -> Any:
        model_files = models.find_model_files(folder, list_files(folder))
        model_files = [path for path in model_files if path.parent == model_files[0].parent]
        if os.environ.get("SAGEMAKER_INFERENCE_ENSEMBLE", "true") != "true":
            model_files = model_files[:1]

        loaded_models = [models.load(folder / path) for path in model_files]
        if len(loaded_models) < 2 or not all(map(boosters.is_booster, loaded_models)):
            models.require_single_file(model_files)
            return loaded_models[0]
        print(f"cluster: serving the ensemble of {format_paths(model_files)}", file=sys.stderr)
        return boosters.Ensemble(loaded_models)

    def prepare(self, model: Any, is_predicting: bool) -> None:
        self.ensemble = model if isinstance(model, boosters.Ensemble) else None
        if boosters.is_booster(model):
            self.ensemble = boosters.Ensemble([model])
        if self.keys and not self.ensemble:
            type_name = type(model).__name__
            raise Unusable(f"SAGEMAKER_INFERENCE_OUTPUT needs a Booster, found {type_name}")
        self.find_columns(model, is_predicting)

    def layout(self, model: object) -> dict[str, Any] | None:
        if not self.columns or not self.ensemble:
            return super().layout(model)
        return self.columns.like | {"answers": self.answers(self.ensemble)}

    def answers(self, ensemble: boosters.Ensemble) -> dict[str, Any]:
        description = boosters.describe_outputs(ensemble, "score")
        if not self.keys:
            return description

        fields = {
            "class": ["predicted_label"],
            "score": ["probabilities", "probability", "predicted_score"],
        }
        description = {key: value for key, value in description.items() if key not in fields}
        for key, names in fields.items():
            if selected_names := [name for name in names if name in self.keys]:
                description[key] = selected_names[0]
        return description

    def accept(self, model: object) -> str:
        return CSV

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        if not body:
            raise RequestError(204, "")
        try:
            return super().decode(body, content_type, model)
        except RequestError as error:
            status, text = error.args
            # SageMaker's image returns 415 for a body that cannot be parsed at all. Parse it again without the
            # model's width to detect that case.
            try:
                formats.read_rows(body, content_type, formats.MAX_CELLS)
            except RequestError:
                status = 415
            raise RequestError(status, text) from None

    def convert(self, data: Any, model: Any) -> Any:
        return DefaultHandlers.convert(self, data, model)

    def predict(self, data: Any, model: Any) -> Any:
        return (self.ensemble or model).predict(data)

    def encode(self, prediction: Any, accept: str, model: object) -> EncodedResponse:
        scores = formats.plain(prediction)
        if self.is_one_line:
            return ",".join(map(str, scores)), CSV
        objective_and_classes = (
            (self.ensemble.objective, self.ensemble.classes) if self.ensemble else ("", 0)
        )
        return boosters.write(scores, accept, self.keys, *objective_and_classes)


class XGBoostMultiModelHandlers(XGBoostHandlers):
    """Matches the built-in XGBoost image's multi-model server, which formats responses differently."""

    def answers(self, ensemble: boosters.Ensemble) -> dict[str, Any]:
        return boosters.describe_outputs(ensemble, 0)

    def accept(self, model: object) -> str:
        return JSON

    def encode(self, prediction: Any, accept: str, model: object) -> EncodedResponse:
        scores = formats.plain(prediction)
        if formats.negotiate(accept, (JSON, CSV)) == JSON:
            return formats.write_json(scores), JSON
        return ",".join(map(str, scores)), CSV


class MlflowHandlers(DefaultHandlers):
    """The handlers for an MLflow model version, which accept the requests of `mlflow models serve`."""

    content_type = JSON
    reads_header = True

    def load(self, folder: Path) -> Any:
        import mlflow.pyfunc

        return mlflow.pyfunc.load_model(str(folder))

    def prepare(self, model: Any, is_predicting: bool) -> None:
        # A script's model_fn can return anything.
        self.columns = (
            estimators.ModelColumns.from_mlflow_model(model) if hasattr(model, "metadata") else None
        )
        schema = model.metadata.get_input_schema() if self.columns else None
        self.is_optional = bool(schema and schema.optional_input_names())

    def layout(self, model: object) -> dict[str, Any] | None:
        # A layout cannot express optional columns.
        if not self.columns or self.is_optional:
            return None
        return self.columns.like | {
            "answers": estimators.describe_outputs(estimators.unwrap_mlflow_model(model))
        }

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        """Converts a table to MLflow's JSON format.

        JSON, which can carry parameters, and the input of a model without column names pass through unchanged.
        """
        if not (columns := self.columns):
            return body, content_type

        if formats.media_type(content_type) == JSON:
            if columns.codes or any(
                it.get("categories") for it in tables.needed_columns(columns.like)
            ):
                # Parse the body only to count unknown categories.
                with suppress(RequestError):
                    columns.values(body, content_type)
                tables.notes.clear()
            return body, content_type

        try:
            rows = columns.values(body, content_type)
        except RequestError:
            if not self.is_optional:
                raise
            # Send the columns in the header, and let MLflow decide whether they are enough.
            columns = columns.restrict_to(
                tables.read(body, content_type, header=True, rest="text").names
            )
            tables.notes.clear()
            rows = columns.values(body, content_type)

        names = [column["name"] for column in tables.needed_columns(columns.like)]
        return formats.write_json({"dataframe_split": {"columns": names, "data": rows}}), JSON

    def convert(self, data: Any, model: Any) -> Any:
        return data

    def predict(self, data: Any, model: Any) -> Any:
        from mlflow.exceptions import MlflowException
        from mlflow.pyfunc.scoring_server import invocations

        try:
            result = invocations(*data, model, model.metadata.get_input_schema())
        except MlflowException as error:
            raise RequestError(error.get_http_status_code(), error.message) from None
        if result.status != 200:
            raise RequestError(result.status, result.response)
        return result.response

    def encode(self, prediction: Any, accept: str, model: object) -> EncodedResponse:
        if formats.negotiate(accept, (JSON, CSV)) == JSON:
            return prediction, JSON
        return formats.write_csv(json.loads(prediction)["predictions"]), CSV


def handlers_for_model(folder: Path) -> DefaultHandlers | None:
    """Returns the handlers of the built-in algorithm that trained the model, if any."""
    try:
        marker = json.loads((folder / ALGORITHM_FILE).read_text())
        module = f"{marker['cohort_module']}.{marker.get('cohort_server', 'serve')}"
    except (OSError, ValueError, KeyError, TypeError):
        return None
    handlers: DefaultHandlers = importlib.import_module(
        f"..algorithms.{module}", __package__
    ).Served()
    return handlers


def handlers_for_image(image: str, is_script_mode: bool) -> DefaultHandlers:
    """Returns the handlers for an AWS image such as `sagemaker-xgboost:1.7-1`. `image` may be empty."""
    repository, _, tag = image.partition(":")
    is_multi_model = os.environ.get("SAGEMAKER_MULTI_MODEL") == "true"

    if repository == "sagemaker-scikit-learn" and is_multi_model:
        return SklearnMultiModelHandlers()
    if repository == "sagemaker-xgboost":
        boosters.accept_old_pickles()
        if not is_script_mode:
            return XGBoostMultiModelHandlers(tag) if is_multi_model else XGBoostHandlers(tag)
        if os.environ.get("SAGEMAKER_INFERENCE_OUTPUT"):
            print("cluster: with a script, SAGEMAKER_INFERENCE_OUTPUT is ignored", file=sys.stderr)
        return XGBoostScriptHandlers()

    if repository == "mlflow":
        return MlflowHandlers()
    if repository.startswith("huggingface-"):
        return HuggingFaceHandlers()
    if repository.startswith("pytorch-"):
        return PyTorchHandlers()
    if repository.startswith("tensorflow-"):
        return TensorFlow()
    return Image() if image else DefaultHandlers()
