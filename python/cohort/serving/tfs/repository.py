"""Finds the SavedModels in a folder with TensorFlow Serving's layout, `[NAME/]VERSION/saved_model.pb`."""

from __future__ import annotations

import os
import re
import sys
import threading
from pathlib import Path
from typing import Any

from .. import graphs
from ..formats import RequestError
from ..script import Unusable

# AWS's image names a model after its folder, and the root folder is /opt/ml/model.
ROOT_MODEL_NAME = "model"
DEFAULT_MODEL_VARIABLE = "SAGEMAKER_TFS_DEFAULT_MODEL_NAME"
VERSION = re.compile(r"[0-9]{1,19}")

# The folder of each version of each model.
ModelFolders = dict[str, dict[int, Path]]


def find_versions(files: list[Path]) -> ModelFolders:
    """Returns the SavedModels in numbered folders, without those of checkpoints."""
    folders = [path.parent for path in files if path.name == graphs.SAVED_MODEL]
    folders = [folder for folder in folders if VERSION.fullmatch(folder.name)]
    final_folders = [
        folder
        for folder in folders
        if not any(name.startswith("checkpoint") for name in folder.parts)
    ]

    models: ModelFolders = {}
    for folder in final_folders or folders:
        name = folder.parent.name or ROOT_MODEL_NAME
        other = models.setdefault(name, {}).setdefault(int(folder.name), folder)
        first = next(iter(models[name].values()))
        if other != folder or first.parent != folder.parent:
            raise Unusable(
                f"{first if other == folder else other} and {folder} are both the model `{name}`: rename or remove one"
            )
    return models


class ModelRepository:
    """A deployment's models. The default model is loaded at once, and the others on first use."""

    def __init__(self, root: Path, folders: ModelFolders, default_model: Any = None) -> None:
        """Without `folders`, the repository has only `default_model`, as version 1."""
        self.root = root
        self.folders = folders or {ROOT_MODEL_NAME: {1: Path()}}
        self.default_name = self.choose_default_name()
        # A script's handler may send requests from several threads.
        self.lock = threading.Lock()
        self.loaded: dict[Path, Any] = {}

        default_folder = self.find_folder(None, None)
        if folders:
            print(f"cluster: the default model is {default_folder}", file=sys.stderr)
        else:
            self.loaded[default_folder] = default_model
        self.default_model = self.load(None, None)

    def choose_default_name(self) -> str:
        name = os.environ.get(DEFAULT_MODEL_VARIABLE, "None")
        if name == "None" or not name:
            return min(self.folders)
        if name in self.folders:
            return name

        if len(self.folders) > 1:
            raise Unusable(f"{DEFAULT_MODEL_VARIABLE} is {name}, expected one of {self.names()}")
        # There is no doubt which model is meant.
        self.folders[name] = next(iter(self.folders.values()))
        return name

    def names(self) -> str:
        return ", ".join(sorted(self.folders))

    def versions(self, name: str | None) -> dict[int, Path]:
        name = name or self.default_name
        if name not in self.folders:
            message = (
                f"Servable not found for request: Latest({name:.80}); the models are {self.names()}"
            )
            raise RequestError(404, message)
        return self.folders[name]

    def find_folder(self, name: str | None, version: str | None) -> Path:
        versions = self.versions(name)
        if version is None:
            return versions[max(versions)]
        if VERSION.fullmatch(version) and int(version) in versions:
            return versions[int(version)]

        request = f"Specific({name or self.default_name}, {version:.80})"
        known = ", ".join(map(str, sorted(versions)))
        raise RequestError(
            404, f"Servable not found for request: {request}; its versions are {known}"
        )

    def load(self, name: str | None, version: str | None) -> Any:
        """Returns a version of a model. The defaults are the default model and its highest version."""
        folder = self.find_folder(name, version)
        with self.lock:
            if folder not in self.loaded:
                self.loaded[folder] = graphs.SavedModel(self.root / folder)
            return self.loaded[folder]
