"""Implements `smspark-submit`, the entry point of SageMaker's Spark processing image."""

from __future__ import annotations

import argparse
import json
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from ..node import MIB, EngineError, NodeResources

ENTRY_POINT = "smspark-submit"
CONFIGURATION_FILE = Path("/opt/ml/processing/input/conf/configuration.json")
FILE_LIST_OPTIONS = ("--jars", "--py-files", "--files")
# The prefix under which Spark takes the properties of each classification of EMR.
PROPERTY_PREFIXES = {
    "spark-defaults": "",
    "core-site": "spark.hadoop.",
    "hive-site": "spark.hadoop.",
    "spark-hive-site": "spark.hadoop.",
    "spark-metrics": "spark.metrics.conf.",
}
# These would disconnect the application from its nodes, or open it to others.
RESERVED_SETTINGS = re.compile(
    r"spark\.(master|submit\.deployMode|authenticate.*|ui\.filters|driver\.host|local\.dir"
    r"|(shuffle\.service|dynamicAllocation)\.enabled|yarn\..*)"
)
SIZE_UNITS = {"k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40, "": MIB}


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise EngineError(f"{ENTRY_POINT}: {message}")


def expand_folders(paths: str) -> str:
    """Replaces each folder in a comma-separated list by the files in it."""
    files: list[str] = []
    for path in paths.split(","):
        if "://" in path or os.path.isfile(path):
            files.append(path)
        elif found := sorted(str(it) for it in Path(path).rglob("*") if it.is_file()):
            files += found
        else:
            raise EngineError(f"{ENTRY_POINT}: there is no file in {path}")
    return ",".join(files)


def read_configuration() -> list[dict[str, Any]]:
    if not CONFIGURATION_FILE.exists():
        return []

    try:
        configuration = json.loads(CONFIGURATION_FILE.read_bytes())
    except ValueError as error:
        raise EngineError(f"the Spark configuration is not JSON: {error}") from None

    sections = configuration if isinstance(configuration, list) else [configuration]
    if not all(isinstance(it, dict) and "Classification" in it for it in sections):
        raise EngineError("each part of the Spark configuration needs a `Classification`")
    return sections


def to_text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def warn(text: str) -> None:
    print(f"cluster: warning: {text}")


class ProcessingJob:
    def __init__(self, argv: Sequence[str]) -> None:
        parser = Parser(allow_abbrev=False, add_help=False)
        for option in ("--class", *FILE_LIST_OPTIONS):
            parser.add_argument(option, dest=option)
        parser.add_argument("--local-spark-event-logs-dir", dest="event_folder")
        parser.add_argument("--spark-event-logs-s3-uri", dest="event_uri")
        parser.add_argument("-v", "--verbose", action="store_true")
        parser.add_argument("application", nargs=argparse.PARSER)

        self.options = vars(parser.parse_args(argv[1:]))
        self.sections = read_configuration()

    def variables(self) -> dict[str, str]:
        """Returns the environment variables of the classification `spark-env`."""
        sections = [it for it in self.sections if it["Classification"] == "spark-env"]
        exports = [export for it in sections for export in it.get("Configurations") or ()]
        properties = [pair for it in exports for pair in (it.get("Properties") or {}).items()]
        # The paths of Python and Java in AWS's image do not exist here.
        return {
            name: to_text(value)
            for name, value in properties
            if name not in ("PYSPARK_PYTHON", "PYSPARK_DRIVER_PYTHON", "JAVA_HOME")
        }

    def settings(
        self, defaults: Mapping[str, str], nodes: Sequence[NodeResources]
    ) -> dict[str, str]:
        """Returns the user's settings, as far as they can apply."""
        settings = {}
        for section in self.sections:
            classification = section["Classification"]
            if classification in PROPERTY_PREFIXES:
                for name, value in (section.get("Properties") or {}).items():
                    settings[PROPERTY_PREFIXES[classification] + name] = to_text(value)
            elif classification != "spark-env":
                warn(
                    f"the configuration for `{classification}` has no effect: Spark runs standalone"
                )

        for name in [it for it in settings if RESERVED_SETTINGS.fullmatch(it)]:
            warn(f"`{name}` has no effect: the cluster decides it")
            del settings[name]
        limit_executors(settings, defaults, nodes)

        if event_location := self.options["event_folder"] or self.options["event_uri"]:
            if "://" not in event_location:
                os.makedirs(event_location, exist_ok=True)
            settings["spark.eventLog.enabled"] = "true"
            settings["spark.eventLog.dir"] = event_location
        return settings

    def submit_argv(self) -> list[str]:
        argv = ["spark-submit", *(["--verbose"] if self.options["verbose"] else [])]
        if self.options["--class"]:
            argv += ["--class", self.options["--class"]]
        for option in FILE_LIST_OPTIONS:
            if self.options[option]:
                argv += [option, expand_folders(self.options[option])]
        return [*argv, *self.options["application"]]


def limit_executors(
    settings: dict[str, str], defaults: Mapping[str, str], nodes: Sequence[NodeResources]
) -> None:
    """Shrinks executors that were sized for larger instances. Spark would wait for them forever."""
    cores = settings.get("spark.executor.cores", "")
    node_cores = min(it.cpus for it in nodes)
    if cores.isdecimal() and int(cores) > node_cores:
        warn(f"`spark.executor.cores` is {cores}, but an instance has only {node_cores} here")
        settings["spark.executor.cores"] = str(node_cores)

    memory = settings.get("spark.executor.memory", "")
    size = re.fullmatch(r"(\d+)([kmgt]?)b?", memory.strip().lower())
    if size and int(size[1]) * SIZE_UNITS[size[2]] > min(it.memory for it in nodes):
        available = defaults["spark.executor.memory"]
        warn(f"`spark.executor.memory` is {memory}, but an executor gets only {available} here")
        settings["spark.executor.memory"] = available
