"""What a process of a training job finds under SageMaker's contract of containers, and leaves."""

from __future__ import annotations

import difflib
import hashlib
import json
import math
import os
import signal
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from importlib import resources
from pathlib import Path
from typing import Any

from . import MARKER

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

AUTO = "auto"
# The exit status after a stop. The job is not complete: if its host was taken away, it continues.
STOPPED = 128 + signal.SIGTERM


@dataclass(frozen=True)
class Channel:
    name: str
    folder: Path
    # Empty if the job names none.
    content_type: str
    # Whether each instance has other files.
    is_sharded: bool

    def files(self) -> list[Path]:
        """Those with data, sorted."""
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


def typed(text: str, rule: Mapping[str, Any]) -> Any:
    """The value of a hyperparameter. The error says what was expected."""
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


def resolve(rules: Mapping[str, Any], given: Mapping[str, str]) -> dict[str, Any]:
    """All hyperparameters with their types. The error names all mistakes."""
    found, mistakes = {}, []
    for name in sorted(given.keys() - rules.keys()):
        near = "".join(
            f" (did you mean `{it}`?)" for it in difflib.get_close_matches(name, rules, 1)
        )
        mistakes.append(f"unknown hyperparameter `{name}`{near}")
    for name, rule in rules.items():
        if rule.get("ignored"):
            continue
        is_text = not {"range", "options"} & rule.keys() and not isinstance(
            rule.get("default"), bool
        )
        if name in given and (is_text or given[name].lower() != AUTO):
            try:
                found[name] = typed(given[name], rule)
            except ValueError as expected:
                mistakes.append(f"hyperparameter `{name}` is `{given[name]}`, expected {expected}")
        elif rule.get("required"):
            mistakes.append(f"the hyperparameter `{name}` is missing")
        else:
            default = rule.get("default", rule.get("options", [""])[0])
            found[name] = None if default == AUTO and not is_text else default
    if mistakes:
        raise ValueError("; ".join(mistakes))
    return found


def optional(rules: Mapping[str, Any]) -> dict[str, Any]:
    return {name: rule for name, rule in rules.items() if not rule.get("required")}


def unquoted(text: str) -> str:
    """With an `entry_point`, the SDK writes all values as JSON."""
    try:
        value = json.loads(text)
    except ValueError:
        return text
    return value if isinstance(value, str) else text


class Job:
    def __init__(self, package: str | None, is_checked: bool = True) -> None:
        """`package`: the algorithm's. Without `is_checked`, it checks `written` itself."""
        assert package, "an algorithm runs as a module"
        self.files, self.module = resources.files(package), package.rpartition(".")[2]
        self.schema = tomllib.loads(self.files.joinpath("schema.toml").read_text())
        self.base = Path(os.environ["SAGEMAKER_BASE_DIR"])
        self.model, self.checkpoints = self.base / "model", self.base / "checkpoints"
        for folder in (self.model, self.checkpoints):
            folder.mkdir(exist_ok=True)
        variable = os.environ.get
        self.rank, self.count = int(variable("RANK", 0)), int(variable("WORLD_SIZE", 1))
        self.seed, self.gpus = int(variable("COHORT_SEED", 0)), int(variable("SM_NUM_GPUS", 0))
        cores = variable("COHORT_THREADS") or variable("SM_NUM_CPUS")
        self.threads = int(cores or len(os.sched_getaffinity(0)))
        # Whether SageMaker's API has started it.
        self.is_requested = "TRAINING_JOB_ARN" in os.environ
        self.written: dict[str, str] = self.config("hyperparameters")
        given = {
            name: unquoted(text)
            for name, text in self.written.items()
            if not name.startswith("sagemaker_") and name != "_tuning_objective_metric"
        }
        rules = self.schema["hyperparameters"]
        try:
            self.settings = resolve(rules, given if is_checked else {})
        except ValueError as error:
            sys.exit(str(error))
        # A job file arrives with its defaults.
        usual = {} if self.is_requested else resolve(optional(rules), {})
        self.given = {it for it in given if it not in usual or self.settings[it] != usual[it]}
        for name in sorted(self.given & rules.keys()):
            if rules[name].get("ignored"):
                self.say(
                    f"hyperparameter `{name}` has no effect here. {rules[name]['description']}"
                )
        self.channels = self.find_channels()
        self.has_signal = False

    def config(self, name: str) -> Any:
        path = self.base / f"input/config/{name}.json"
        return json.loads(path.read_text()) if path.exists() else {}

    def find_channels(self) -> dict[str, Channel]:
        described, data = self.config("inputdataconfig"), self.base / "input/data"
        # Those of a job file, and of augmented manifests.
        types = json.loads(os.environ.get("COHORT_CONTENT_TYPES", "{}"))
        found = {}
        for name in described or sorted(os.listdir(data)):
            own = described.get(name, {})
            if own.get("TrainingInputMode") == "Pipe":
                sys.exit(f"channel {name}: Pipe mode is not available here; use File or FastFile")
            is_sharded = own.get("S3DistributionType") == "ShardedByS3Key"
            kind = types.get(name, own.get("ContentType", ""))
            found[name] = Channel(name, data / name, kind, is_sharded)
        return found

    def check_channels(self) -> None:
        known = [*self.schema["channels"]]
        # JumpStart's name for it.
        if "training" in known and self.channels.keys() & {"train", "training"} == {"training"}:
            self.channels["train"] = self.channels.pop("training")
        if self.channels.keys() - {*known, "code"} or "train" not in self.channels:
            found, others = ", ".join(self.channels), ", ".join(known[1:])
            sys.exit(f"found the channels {found}, expected train and any of {others}")

    def say(self, text: str) -> None:
        """A line of the log, once for all instances."""
        if self.rank == 0:
            print(text, flush=True)

    def defer_stop(self) -> None:
        """From now on, SIGTERM only changes `is_stopping`."""
        # A handler in this thread would interrupt a library's communication. Older threads have
        # no mask, so they need the handler.
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "has_signal", True))
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def is_stopping(self) -> bool:
        return self.has_signal or signal.SIGTERM in signal.sigpending()

    def identity(self, without: Iterable[str] = (), more: Iterable[str] = ()) -> str:
        """A hash of the data and the settings, to recognise a checkpoint of the same training."""
        settings = self.settings | dict.fromkeys(without)
        found = hashlib.sha256(json.dumps([settings, self.seed], sort_keys=True).encode())
        found.update("".join(more).encode())
        for name in sorted(self.channels):
            for path in self.channels[name].files():
                # A folder can be the label of its images.
                found.update(os.fsencode(path.relative_to(self.base)))
                with path.open("rb") as file:
                    while chunk := file.read(1 << 20):
                        found.update(chunk)
        return found.hexdigest()

    def report(self, step: int, metrics: Mapping[str, float], line: str | None = None) -> None:
        """Records metrics, and writes them or `line` to the log."""
        values = {name: float(value) for name, value in metrics.items()}
        usual = " ".join(f"{name.replace(':', '-')}={value:.6f}" for name, value in values.items())
        if line != "":
            self.say(line or f"[{step}] {usual}")
        if self.rank == 0 and (path := os.environ.get("CLUSTER_METRICS_FILE")):
            with open(path, "a") as file:
                file.write(json.dumps({"step": step, **values}) + "\n")

    def finish(self, pictures: list[dict[str, Any]]) -> None:
        """Adds to the model what the console and the replicas need."""
        if self.rank != 0:
            return
        (self.model / "pictures.json").write_text(json.dumps(pictures))
        (self.model / MARKER).write_text(json.dumps({"cohort_module": self.module}))
        # In SageMaker's API, the image says which packages serve a model.
        if not self.is_requested:
            listed = self.files.joinpath("requirements.txt").read_text()
            (self.model / "requirements.txt").write_text(listed)
