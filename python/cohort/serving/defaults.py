"""The functions that a script leaves out: those of `cluster deploy` and of SageMaker's images."""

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

from ..algorithms import MARKER
from . import boosters, estimators, forests, formats, graphs, models, pipelines, tables
from .formats import CSV, JSON, LIBSVM, NPY, Answer, Refused
from .script import Unusable, files_of, listed


class Defaults:
    """For `cluster deploy`, and for endpoints whose record names no image."""

    is_image = False
    # Whether functions can take the context of TorchServe, and get binary bodies as it passes them.
    is_torchserve = False
    # The status if a function raises an exception.
    failure = 500
    # What a request without a content type has.
    content_type = ""
    # Whether `predict` answers each row by itself, so that requests can be joined.
    answers_each_row = False
    # Whether `decode` needs the header of a table, although there is no `layout`.
    reads_header = False
    # Those of the model, unless a script's predict_fn stands before it.
    columns: estimators.Columns | None = None
    # With such a script: the names of the model.
    names: Sequence[str] = ()

    def load(self, folder: Path) -> Any:
        files = files_of(folder)
        place, found = pipelines.find(files), models.find(folder, files)
        if place is None:
            return models.load(folder / models.only(found))
        # A model above it would be another part of the whole.
        models.only([place, *(path for path in found if path.parent in place.parents)])
        return pipelines.load(folder / place)

    def prepare(self, model: Any, is_predicting: bool) -> None:
        """`is_predicting`: whether the script leaves out predict_fn."""
        if is_predicting or not self.is_image:
            models.set_evaluating(model)
        self.find_columns(model, is_predicting)

    def find_columns(self, model: Any, is_predicting: bool) -> None:
        if is_predicting:
            self.columns = estimators.Columns.of(model)
        else:
            # It may add or drop columns, so only a header with all these names decides the order.
            self.names = estimators.names_of(model)
            self.reads_header = bool(self.names)

    def layout(self, model: Any) -> dict[str, Any] | None:
        """The columns that `decode` needs, and under `answers` what the answers mean."""
        if not self.columns:
            return None
        return self.columns.like | {"answers": estimators.answers_of(model)}

    def accept(self, model: Any) -> str:
        return CSV if boosters.is_booster(model) and not self.is_image else JSON

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        """Arrays, so that the rows of several requests can be joined."""
        is_booster = boosters.is_booster(model) or isinstance(model, boosters.Ensemble)
        width = model.num_features() if is_booster else None
        if self.columns:
            return self.columns.read(body, content_type, width)
        return formats.read_rows(body, content_type, width, self.names)

    def convert(self, data: Any, model: Any) -> Any:
        """What `decode` has returned, as predict_fn gets it."""
        return self.columns.frame(data) if self.columns else data

    def predict(self, data: Any, model: Any) -> Any:
        if boosters.is_booster(model):
            return model.predict(boosters.rows(data, [model]), validate_features=False)
        if not models.is_torch(model):
            return forests.predict(model, data)
        import torch

        data = torch.as_tensor(data)
        found = models.call_torch(model, data.float() if data.is_floating_point() else data)
        return found.numpy() if torch.is_tensor(found) else found

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        if self.is_image:
            return formats.write_values(prediction, accept)
        return formats.write_array(prediction, accept, "," if boosters.is_booster(model) else "\n")


class Image(Defaults):
    """For scikit-learn, and for images that have no class of their own."""

    is_image = True
    content_type = JSON

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        data = super().decode(body, content_type, model)
        is_text = formats.media_type(content_type) in (JSON, CSV)
        return data.astype("float32") if is_text and data.dtype.kind in "biuf" else data


class ManyLearners(Image):
    """The image of scikit-learn has another server for many models, which also takes a single row."""

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        data = super().decode(body, content_type, model)
        # A pipeline can take a list of texts.
        return data.reshape(1, -1) if data.ndim == 1 and data.dtype.kind in "biuf" else data


class PyTorch(Image):
    is_torchserve = True

    def __init__(self) -> None:
        import torch

        self.torch, self.device = torch, "cuda" if torch.cuda.is_available() else "cpu"

    def load(self, folder: Path) -> Any:
        found = [path for path in files_of(folder) if path.suffix in models.TORCH]
        found = [path for path in found if not models.is_checkpoint(path)]
        if not found:
            return super().load(folder)
        found = [path for path in found if len(path.parts) == len(found[0].parts)]
        usual = [path for path in found if path.name == "model.pt"]
        return models.load(folder / models.only(usual or found), self.device)

    def prepare(self, model: Any, is_predicting: bool) -> None:
        super().prepare(model, is_predicting)
        if is_predicting and isinstance(model, self.torch.nn.Module):
            model.to(self.device)

    def convert(self, data: Any, model: Any) -> Any:
        # Texts and objects have no tensor.
        return self.torch.from_numpy(data).to(self.device) if data.dtype.kind in "biufc" else data

    def predict(self, data: Any, model: Any) -> Any:
        if not callable(model):
            return super().predict(data, model)
        if hasattr(data, "__array_interface__"):
            data = self.convert(data, model)
        return models.call_torch(model, data.to(self.device) if hasattr(data, "to") else data)


class TensorFlow(Image):
    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        """As TensorFlow Serving answers."""
        if (
            not isinstance(model, graphs.Graph)
            or formats.negotiate(accept, (JSON, CSV, NPY)) != JSON
        ):
            return super().encode(prediction, accept, model)
        if isinstance(prediction, dict):
            rows = zip(*prediction.values())
            prediction = [dict(zip(prediction, row)) for row in rows]
        return formats.write_json({"predictions": prediction}), JSON


class HuggingFace(Image):
    is_torchserve = True
    failure = 400

    def load(self, folder: Path) -> Any:
        if os.environ.get("HF_MODEL_ID"):
            return pipelines.load_published()
        files = files_of(folder)
        if (place := pipelines.find(files)) is None:
            raise Unusable(
                f"expected config.json and model.safetensors, found {listed(files)}; "
                "set HF_MODEL_ID, or write an inference.py with model_fn"
            )
        return pipelines.load(folder / place)

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        return pipelines.decode(body, content_type)

    def predict(self, data: Any, model: Any) -> Any:
        return pipelines.predict(data, model)

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        return pipelines.encode(prediction, accept)


class BoostingScript(Image):
    """XGBoost with a script."""

    def load(self, folder: Path) -> Any:
        return models.load(folder / models.only(models.find(folder, files_of(folder))))

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        if formats.media_type(content_type) == LIBSVM:
            body = body.strip()
        # Without the conversion to 32 bits.
        return Defaults.decode(self, body, content_type, model)

    def convert(self, data: Any, model: Any) -> Any:
        import xgboost

        if boosters.is_booster(model):
            return boosters.matrix(data, model)
        # The classes with the interface of scikit-learn take no DMatrix.
        if hasattr(model, "get_params"):
            return super().convert(data, model)
        return xgboost.DMatrix(data)


class Boosting(BoostingScript):
    """The built-in algorithm XGBoost."""

    content_type = LIBSVM

    def __init__(self, tag: str) -> None:
        self.keys = boosters.selected_keys(os.environ.get("SAGEMAKER_INFERENCE_OUTPUT", ""))
        version = [int(number) for number in re.findall(r"\d+", tag)[:3]]
        self.is_one_line = bool(version) and version < [1, 2, 2] and not self.keys

    def load(self, folder: Path) -> Any:
        found = models.find(folder, files_of(folder))
        found = [path for path in found if path.parent == found[0].parent]
        if os.environ.get("SAGEMAKER_INFERENCE_ENSEMBLE", "true") != "true":
            found = found[:1]
        loaded = [models.load(folder / path) for path in found]
        if len(loaded) < 2 or not all(map(boosters.is_booster, loaded)):
            models.only(found)
            return loaded[0]
        print(f"cluster: serving the ensemble of {listed(found)}", file=sys.stderr)
        return boosters.Ensemble(loaded)

    def prepare(self, model: Any, is_predicting: bool) -> None:
        self.ensemble = model if isinstance(model, boosters.Ensemble) else None
        if boosters.is_booster(model):
            self.ensemble = boosters.Ensemble([model])
        if self.keys and not self.ensemble:
            found = type(model).__name__
            raise Unusable(f"SAGEMAKER_INFERENCE_OUTPUT needs a Booster, found {found}")
        self.find_columns(model, is_predicting)

    def layout(self, model: Any) -> dict[str, Any] | None:
        if not self.columns or not self.ensemble:
            return super().layout(model)
        return self.columns.like | {"answers": self.answers(self.ensemble)}

    def answers(self, ensemble: boosters.Ensemble) -> dict[str, Any]:
        found = boosters.answers(ensemble, "score")
        if not self.keys:
            return found
        fields = {
            "class": ["predicted_label"],
            "score": ["probabilities", "probability", "predicted_score"],
        }
        found = {key: value for key, value in found.items() if key not in fields}
        for key, names in fields.items():
            if selected := [name for name in names if name in self.keys]:
                found[key] = selected[0]
        return found

    def accept(self, model: Any) -> str:
        return CSV

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        if not body:
            raise Refused(204, "")
        try:
            return super().decode(body, content_type, model)
        except Refused as refused:
            status, text = refused.args
            # The image has one status for all bodies that it cannot read, whatever their width.
            try:
                formats.read_rows(body, content_type, formats.CELLS_MAX)
            except Refused:
                status = 415
            raise Refused(status, text) from None

    def convert(self, data: Any, model: Any) -> Any:
        return Defaults.convert(self, data, model)

    def predict(self, data: Any, model: Any) -> Any:
        return (self.ensemble or model).predict(data)

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        scores = formats.plain(prediction)
        if self.is_one_line:
            return ",".join(map(str, scores)), CSV
        kind = (self.ensemble.objective, self.ensemble.classes) if self.ensemble else ("", 0)
        return boosters.write(scores, accept, self.keys, *kind)


class ManyBoosters(Boosting):
    """The same with many models. The image then has another server, with other answers."""

    def answers(self, ensemble: boosters.Ensemble) -> dict[str, Any]:
        return boosters.answers(ensemble, 0)

    def accept(self, model: Any) -> str:
        return JSON

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        scores = formats.plain(prediction)
        if formats.negotiate(accept, (JSON, CSV)) == JSON:
            return formats.write_json(scores), JSON
        return ",".join(map(str, scores)), CSV


class Logged(Defaults):
    """A version of MLflow's registry. It takes the requests of `mlflow models serve`."""

    content_type = JSON
    reads_header = True

    def load(self, folder: Path) -> Any:
        import mlflow.pyfunc

        return mlflow.pyfunc.load_model(str(folder))

    def prepare(self, model: Any, is_predicting: bool) -> None:
        # A script's model_fn can return anything.
        self.columns = estimators.Columns.of_logged(model) if hasattr(model, "metadata") else None
        schema = model.metadata.get_input_schema() if self.columns else None
        self.is_optional = bool(schema and schema.optional_input_names())

    def layout(self, model: Any) -> dict[str, Any] | None:
        # It cannot say that a column is used only if it is there.
        if not self.columns or self.is_optional:
            return None
        return self.columns.like | {"answers": estimators.answers_of(estimators.raw_of(model))}

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        """MLflow reads JSON, which can have parameters, and what its model has no names for."""
        if not (columns := self.columns):
            return body, content_type
        if formats.media_type(content_type) == JSON:
            if columns.codes or any(it.get("categories") for it in tables.needed(columns.like)):
                # Only to count the unknown categories.
                with suppress(Refused):
                    columns.values(body, content_type)
                tables.notes.clear()
            return body, content_type
        try:
            rows = columns.values(body, content_type)
        except Refused:
            if not self.is_optional:
                raise
            # MLflow says whether those in the header are enough.
            columns = columns.among(tables.read(body, content_type, header=True, rest="text").names)
            tables.notes.clear()
            rows = columns.values(body, content_type)
        names = [column["name"] for column in tables.needed(columns.like)]
        return formats.write_json({"dataframe_split": {"columns": names, "data": rows}}), JSON

    def convert(self, data: Any, model: Any) -> Any:
        return data

    def predict(self, data: Any, model: Any) -> Any:
        from mlflow.exceptions import MlflowException
        from mlflow.pyfunc.scoring_server import invocations

        try:
            answer = invocations(*data, model, model.metadata.get_input_schema())
        except MlflowException as error:
            raise Refused(error.get_http_status_code(), error.message) from None
        if answer.status != 200:
            raise Refused(answer.status, answer.response)
        return answer.response

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        if formats.negotiate(accept, (JSON, CSV)) == JSON:
            return prediction, JSON
        return formats.write_csv(json.loads(prediction)["predictions"]), CSV


def of_model(folder: Path) -> Defaults | None:
    """Those of the built-in algorithm that has trained a model, if any."""
    try:
        marker = json.loads((folder / MARKER).read_text())
        module = f"{marker['cohort_module']}.{marker.get('cohort_server', 'serve')}"
    except (OSError, ValueError, KeyError, TypeError):
        return None
    given: Defaults = importlib.import_module(f"..algorithms.{module}", __package__).Served()
    return given


def of_image(image: str, is_script_mode: bool) -> Defaults:
    """`image`: the name of an image of AWS, such as `sagemaker-xgboost:1.7-1`, or nothing."""
    repository, _, tag = image.partition(":")
    has_many = os.environ.get("SAGEMAKER_MULTI_MODEL") == "true"
    if repository == "sagemaker-scikit-learn" and has_many:
        return ManyLearners()
    if repository == "sagemaker-xgboost":
        boosters.accept_old_pickles()
        if not is_script_mode:
            return ManyBoosters(tag) if has_many else Boosting(tag)
        if os.environ.get("SAGEMAKER_INFERENCE_OUTPUT"):
            print("cluster: with a script, SAGEMAKER_INFERENCE_OUTPUT is ignored", file=sys.stderr)
        return BoostingScript()
    if repository == "mlflow":
        return Logged()
    if repository.startswith("huggingface-"):
        return HuggingFace()
    if repository.startswith("pytorch-"):
        return PyTorch()
    if repository.startswith("tensorflow-"):
        return TensorFlow()
    return Image() if image else Defaults()
