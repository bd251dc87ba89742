"""Converts JumpStart's data and settings to a job file, and runs it on this machine."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ..algorithms import earlier
from ..algorithms.job import Channel, Job
from ..files import InputError

TEMPLATE_FILE = "template.json"
DEMARCATION = "\n\n### Response:\n"


def parse_json_object(text: bytes, location: str) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except ValueError as error:
        raise InputError(f"{location}: expected a JSON object: {error}") from None
    if not isinstance(value, dict):
        raise InputError(f"{location}: found {value!r:.40}, expected a JSON object")
    return value


def load_template(job: Job, channel: Channel) -> dict[str, str] | None:
    path = next((it for it in channel.all_files() if it.name == TEMPLATE_FILE), None)
    if not path:
        return None

    template = parse_json_object(path.read_bytes(), TEMPLATE_FILE)
    if not all(isinstance(template.get(key), str) for key in ("prompt", "completion")):
        raise InputError(f"{TEMPLATE_FILE}: expected the strings `prompt` and `completion`")
    prompt_suffix = DEMARCATION * job.settings["add_input_output_demarcation_key"]
    return {"prompt": template["prompt"] + prompt_suffix, "completion": template["completion"]}


def convert_row(
    row: dict[str, Any], template: dict[str, str] | None, location: str
) -> dict[str, Any]:
    if not template:
        return {"messages" if key == "dialog" else key: value for key, value in row.items()}
    try:
        return {key: text.format_map(row) for key, text in template.items()}
    except (LookupError, ValueError, AttributeError, TypeError) as error:
        raise InputError(f"{location}: the row does not fit {TEMPLATE_FILE}: {error!r}") from None


def copy(channel: Channel, template: dict[str, str] | None, destination: Path) -> None:
    """Converts a channel's files, preserving file names and line numbers for training error messages."""
    destination.mkdir()
    for path in (it for it in channel.files() if it.name != TEMPLATE_FILE):
        target = destination / path.relative_to(channel.folder)
        target.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix != ".jsonl":
            if template:
                raise InputError(f"{path.name}: with {TEMPLATE_FILE}, expected only .jsonl files")
            shutil.copy(path, target)
            continue

        with path.open("rb") as lines, target.open("w") as file:
            for line_number, line in enumerate(lines, 1):
                location = f"{path.name}, line {line_number}"
                row = (
                    convert_row(parse_json_object(line, location), template, location)
                    if line.strip()
                    else None
                )
                print("" if row is None else json.dumps(row), file=file)


def job_file_settings(job: Job, base_model: str, channels: list[str]) -> dict[str, Any]:
    settings = job.settings
    hyperparameters = {
        "lora_rank": settings["lora_r"],
        "lora_targets": settings["target_modules"],
        "warmup_steps": 0,
    }
    hyperparameters |= {
        name: settings[name] for name in ("learning_rate", "lora_alpha", "lora_dropout")
    }
    hyperparameters["validation_fraction"] = (
        0 if "validation" in channels else settings["validation_split_ratio"]
    )
    if settings["max_input_length"] > 0:
        hyperparameters["example_length"] = settings["max_input_length"]

    return {
        "name": "lora",
        "algorithm": "transformer",
        "seed": settings["seed"],
        # JumpStart truncates long examples. Cohort skips them and lists them in the log.
        "allow_skipped": True,
        "model.from": base_model,
        "batch.global": settings["per_device_train_batch_size"]
        * settings["gradient_accumulation_steps"],
        "batch.lanes": 1,
        "stop.max_epochs": settings["epoch"],
        "resources.threads_per_rank": job.threads,
        **({"resources.device": "cuda"} if job.gpus else {}),
        **{f"channels.{name}.uri": name for name in channels},
        **{f"hyperparameters.{name}": value for name, value in hyperparameters.items()},
    }


def event_notes(event: dict[str, Any]) -> Iterator[str]:
    if event.get("event") == "note":
        yield event["text"]
    for data in event.get("data", ()):
        yield from data.get("warnings", ())
        for group in data.get("left_out", ()):
            yield f"left out: {group['count']} ({group['reason']}): {', '.join(group['names'])}"


def run(job: Job, work_dir: Path) -> None:
    executable = os.environ.get("COHORT_PROGRAM", "cluster")
    # Drop the variables that describe the outer job and its cluster.
    environment = {
        name: value
        for name, value in os.environ.items()
        if name == "COHORT_OFFLINE" or not name.startswith(("COHORT_", "CLUSTER_"))
    }

    command = [executable, "--json", "submit", "job.toml", "--local"]
    with subprocess.Popen(
        command, cwd=work_dir, env=environment, stdout=subprocess.PIPE
    ) as process:
        event: dict[str, Any] = {}
        printed_notes: set[str] = set()
        for line in process.stdout or ():
            event = json.loads(line)
            for text in event_notes(event):
                if text not in printed_notes:
                    printed_notes.add(text)
                    job.log(text)

            if event.get("event") == "step" and event["loss"] is not None:
                job.report(event["step"], {"train:loss": event["loss"]})
            elif event.get("event") == "evaluation":
                job.report(event["step"], event["metrics"])

    if process.returncode or not event.get("model"):
        raise InputError(event.get("reason") or event.get("error") or "training failed")
    shutil.copytree((work_dir / event["model"]).parent, job.model, dirs_exist_ok=True)


def train(job: Job, work_dir: Path) -> None:
    if job.count > 1:
        raise InputError(f"found {job.count} instances, expected one; a job file can use several")

    channels = {"train" if name == "training" else name: it for name, it in job.channels.items()}
    if "train" not in channels or channels.keys() - {"train", "validation", "model"}:
        channel_names = ", ".join(job.channels)
        raise InputError(
            f"found the channels {channel_names}, expected training, and optionally validation"
        )

    data_channels = [name for name in channels if name != "model"]
    template = load_template(job, channels["train"])
    for name in data_channels:
        copy(channels[name], load_template(job, channels[name]) or template, work_dir / name)

    with earlier.open_initial_model(job, "model.json") as folder:
        base_model = str(folder or f"hf://{job.settings['pretrained_model']}")
        settings = job_file_settings(job, base_model, data_channels).items()
        (work_dir / "job.toml").write_text("".join(f"{k} = {json.dumps(v)}\n" for k, v in settings))
        run(job, work_dir)


try:
    with tempfile.TemporaryDirectory() as scratch:
        train(Job(__package__), Path(scratch))
except InputError as error:
    sys.exit(str(error))
