"""A training process's inputs and outputs under SageMaker's container contract."""

from __future__ import annotations

import difflib
import hashlib
import json
import math
import os
import re
import signal
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from importlib import resources
from pathlib import Path
from typing import Any

from .. import table
from . import ALGORITHM_FILE, dataset_files

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

AUTO = "auto"
# Other channels hold models, vocabularies or annotations, whose files are found by name.
DATA_CHANNELS = ("train", "training", "validation", "test")
# The exit code after a stop request. The job is incomplete, and resumes if it was preempted.
STOPPED_EXIT_CODE = 128 + signal.SIGTERM


@dataclass(frozen=True)
class Channel:
    name: str
    folder: Path
    # Empty if the job does not specify one.
    content_type: str
    # Whether each instance receives a different subset of the files.
    is_sharded: bool
    # Whether `files` selects the channel's split, and refuses incomplete data.
    selects_files: bool = False

    @property
    def read_options(self) -> dict[str, str]:
        """The encoding and the workbook's sheet that the content type declares."""
        options = {"encoding": self.parameter("charset"), "sheet": self.parameter("sheet")}
        return {key: value for key, value in options.items() if value}

    def parameter(self, name: str) -> str:
        """Returns a parameter of the content type, or an empty string."""
        match = re.search(rf"(?i);\s*{name}\s*=([^;]*)", self.content_type)
        return match[1].strip().strip('"') if match else ""

    def files(self) -> list[Path]:
        """Returns the data files in sorted order."""
        return list(self._selected_files) if self.selects_files else self.all_files()

    @cached_property
    def _selected_files(self) -> list[Path]:
        files = self.all_files()
        # A channel that names one file looks like a folder with only that file.
        if len(files) < 2:
            return files
        return dataset_files.select_files(self.name, self.folder, files)

    def all_files(self) -> list[Path]:
        """Returns the files in sorted order, skipping empty, hidden and underscore-prefixed ones."""
        return [
            path
            for path in sorted(self.folder.rglob("*"))
            if path.is_file()
            and path.stat().st_size
            and not path.name.startswith("_")
            and not any(
                part.startswith((".", "__MACOSX")) for part in path.relative_to(self.folder).parts
            )
        ]


def parse_hyperparameter(text: str, rule: Mapping[str, Any]) -> Any:
    """Parses a hyperparameter by its schema rule. Raises a ValueError that describes the expected value."""
    default = rule.get("default")
    if "range" in rule:
        low, high = rule["range"]
        try:
            number = float(text)
        except ValueError:
            number = math.nan
        if isinstance(low, int) and number.is_integer() and low <= number <= high:
            return int(number)
        if isinstance(low, float) and low <= number <= high:
            return number
        kind = "a whole number" if isinstance(low, int) else "a number"
        raise ValueError(f"{kind} from {low} to {high}")

    if "options" in rule:
        if text not in rule["options"]:
            raise ValueError(f"one of {', '.join(rule['options'])}")
    elif isinstance(default, bool):
        if text.lower() not in ("true", "false", "1", "0"):
            raise ValueError("true or false")
        return text.lower() in ("true", "1")
    return text


def resolve_hyperparameters(
    rules: Mapping[str, Any], supplied: Mapping[str, str]
) -> dict[str, Any]:
    """Parses all hyperparameters and applies defaults. Raises one ValueError that lists every problem."""
    settings = {}
    errors = []
    for name in sorted(supplied.keys() - rules.keys()):
        suggestion = "".join(
            f" (did you mean `{it}`?)" for it in difflib.get_close_matches(name, rules, 1)
        )
        errors.append(f"unknown hyperparameter `{name}`{suggestion}")

    for name, rule in rules.items():
        if rule.get("ignored"):
            continue
        is_text = not {"range", "options"} & rule.keys() and not isinstance(
            rule.get("default"), bool
        )
        if name in supplied and (is_text or supplied[name].lower() != AUTO):
            try:
                settings[name] = parse_hyperparameter(supplied[name], rule)
            except ValueError as expected:
                errors.append(f"hyperparameter `{name}` is `{supplied[name]}`, expected {expected}")
        elif rule.get("required"):
            errors.append(f"the hyperparameter `{name}` is missing")
        else:
            default = rule.get("default", rule.get("options", [""])[0])
            settings[name] = None if default == AUTO and not is_text else default

    if errors:
        raise ValueError("; ".join(errors))
    return settings


def optional_rules(rules: Mapping[str, Any]) -> dict[str, Any]:
    return {name: rule for name, rule in rules.items() if not rule.get("required")}


def strip_json_quotes(text: str) -> str:
    """Decodes a JSON string. The SageMaker SDK JSON-encodes all values if an `entry_point` is set."""
    try:
        value = json.loads(text)
    except ValueError:
        return text
    return value if isinstance(value, str) else text


class Job:
    def __init__(self, package: str | None, is_checked: bool = True) -> None:
        """Loads the job for the algorithm in `package`.

        If `is_checked` is false, the algorithm validates the raw hyperparameters itself.
        """
        assert package, "an algorithm runs as a module"
        self.files = resources.files(package)
        self.module = package.rpartition(".")[2]
        self.schema = tomllib.loads(self.files.joinpath("schema.toml").read_text())

        self.base = Path(os.environ["SAGEMAKER_BASE_DIR"])
        self.model, self.checkpoints = self.base / "model", self.base / "checkpoints"
        for folder in (self.model, self.checkpoints):
            folder.mkdir(exist_ok=True)

        getenv = os.environ.get
        self.rank = int(getenv("RANK", 0))
        # The number of instances.
        self.count = int(getenv("WORLD_SIZE", 1))
        self.seed = int(getenv("COHORT_SEED", 0))
        self.gpus = int(getenv("SM_NUM_GPUS", 0))
        # The instances of a host may see each other's GPUs.
        visible_count = len(getenv("CUDA_VISIBLE_DEVICES", "").split(","))
        self.gpu_index = int(getenv("LOCAL_RANK", 0)) % visible_count
        cores = getenv("COHORT_THREADS") or getenv("SM_NUM_CPUS")
        self.threads = int(cores or len(os.sched_getaffinity(0)))
        # Whether the job was started through the SageMaker API.
        self.is_requested = "TRAINING_JOB_ARN" in os.environ

        # The raw hyperparameter strings.
        self.raw_hyperparameters: dict[str, str] = self.config("hyperparameters")
        supplied = {
            name: strip_json_quotes(text)
            for name, text in self.raw_hyperparameters.items()
            if not name.startswith("sagemaker_") and name != "_tuning_objective_metric"
        }

        rules = self.schema["hyperparameters"]
        try:
            self.settings = resolve_hyperparameters(rules, supplied if is_checked else {})
        except ValueError as error:
            sys.exit(str(error))

        # `user_set_names` names the hyperparameters that the user set. Jobs started from a job file arrive with all defaults
        # filled in, so for them only non-default values count.
        defaults = {} if self.is_requested else resolve_hyperparameters(optional_rules(rules), {})
        self.user_set_names = {
            it for it in supplied if it not in defaults or self.settings[it] != defaults[it]
        }

        # A job that an earlier release started must resume on all files.
        self.selects_files = getenv("COHORT_DATA_FILES") == "dataset"
        self.channels = self.find_channels()
        is_opted_out = any(it.parameter("doubtful") == "keep" for it in self.channels.values())
        table.keep_doubtful_data(is_opted_out or not self.selects_files)
        self.check_test_channel()
        self.has_signal = False

    def config(self, name: str) -> Any:
        path = self.base / f"input/config/{name}.json"
        return json.loads(path.read_text()) if path.exists() else {}

    def find_channels(self) -> dict[str, Channel]:
        channel_configs = self.config("inputdataconfig")
        data_dir = self.base / "input/data"
        # Content types from a job file, and those of augmented manifests.
        content_types = json.loads(os.environ.get("COHORT_CONTENT_TYPES", "{}"))

        channels = {}
        for name in channel_configs or sorted(os.listdir(data_dir)):
            channel_config = channel_configs.get(name, {})
            if channel_config.get("TrainingInputMode") == "Pipe":
                sys.exit(f"channel {name}: Pipe mode is not available here; use File or FastFile")
            is_sharded = channel_config.get("S3DistributionType") == "ShardedByS3Key"
            content_type = content_types.get(name, channel_config.get("ContentType", ""))
            # An instance's share of the files shows neither the splits nor the gaps.
            is_whole = name in DATA_CHANNELS and not (is_sharded and self.count > 1)
            channels[name] = Channel(
                name, data_dir / name, content_type, is_sharded, self.selects_files and is_whole
            )
        return channels

    def check_test_channel(self) -> None:
        train = self.channels.get("train") or self.channels.get("training")
        test = self.channels.get("test")
        if self.selects_files and train and test and train.all_files() and test.all_files():
            dataset_files.check_test_channel(
                self.module, self.is_requested, train.folder, test.folder
            )

    def check_channels(self) -> None:
        known_channels = [*self.schema["channels"]]
        # SageMaker JumpStart calls the `train` channel `training`.
        if "training" in known_channels and self.channels.keys() & {"train", "training"} == {
            "training"
        }:
            self.channels["train"] = self.channels.pop("training")
        if self.channels.keys() - {*known_channels, "code"} or "train" not in self.channels:
            actual = ", ".join(self.channels)
            optional_channels = ", ".join(known_channels[1:])
            sys.exit(f"found the channels {actual}, expected train and any of {optional_channels}")

    def log(self, text: str) -> None:
        """Logs a line on rank 0 only."""
        if self.rank == 0:
            print(text, flush=True)

    def defer_stop(self) -> None:
        """Makes SIGTERM set `is_stopping` instead of terminating the process."""
        # Block SIGTERM in this thread, because a handler would interrupt a library's communication. Threads that
        # already exist do not inherit the signal mask, so they still need the handler.
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "has_signal", True))
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def is_stopping(self) -> bool:
        return self.has_signal or signal.SIGTERM in signal.sigpending()

    def identity(self, without: Iterable[str] = (), more: Iterable[str] = ()) -> str:
        """Hashes the data and the settings, to recognize checkpoints from the same training run.

        `without` names settings to ignore, and `more` adds strings to the hash.
        """
        settings = self.settings | dict.fromkeys(without)
        hasher = hashlib.sha256(json.dumps([settings, self.seed], sort_keys=True).encode())
        hasher.update("".join(more).encode())

        for name in sorted(self.channels):
            for path in self.channels[name].all_files():
                # Hash the path too, because a directory name can be a label.
                hasher.update(os.fsencode(path.relative_to(self.base)))
                with path.open("rb") as file:
                    while chunk := file.read(1 << 20):
                        hasher.update(chunk)
        return hasher.hexdigest()

    def report(self, step: int, metrics: Mapping[str, float], line: str | None = None) -> None:
        """Records metrics, and logs them or `line`. An empty `line` logs nothing."""
        values = {name: float(value) for name, value in metrics.items()}
        default_line = " ".join(
            f"{name.replace(':', '-')}={value:.6f}" for name, value in values.items()
        )
        if line != "":
            self.log(line or f"[{step}] {default_line}")

        if self.rank == 0 and (path := os.environ.get("CLUSTER_METRICS_FILE")):
            with open(path, "a") as file:
                file.write(json.dumps({"step": step, **values}) + "\n")

    def finish(self, pictures: list[dict[str, Any]]) -> None:
        """Saves the charts for the web console and the serving metadata next to the model."""
        if self.rank != 0:
            return

        (self.model / "pictures.json").write_text(json.dumps(pictures))
        (self.model / ALGORITHM_FILE).write_text(json.dumps({"cohort_module": self.module}))
        # With the SageMaker API, the container image determines the serving packages.
        if not self.is_requested:
            requirements = self.files.joinpath("requirements.txt").read_text()
            (self.model / "requirements.txt").write_text(requirements)
