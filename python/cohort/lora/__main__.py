"""Turns JumpStart's data and settings into a job file, and runs that on this machine."""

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
from ..files import Refusal

TEMPLATE, DEMARCATION = "template.json", "\n\n### Response:\n"


def parse(text: bytes, place: str) -> dict[str, Any]:
    try:
        found = json.loads(text)
    except ValueError as error:
        raise Refusal(f"{place}: expected an object of JSON: {error}") from None
    if not isinstance(found, dict):
        raise Refusal(f"{place}: found {found!r:.40}, expected an object of JSON")
    return found


def template_of(job: Job, channel: Channel) -> dict[str, str] | None:
    path = next((it for it in channel.files() if it.name == TEMPLATE), None)
    if not path:
        return None
    found = parse(path.read_bytes(), TEMPLATE)
    if not all(isinstance(found.get(key), str) for key in ("prompt", "completion")):
        raise Refusal(f"{TEMPLATE}: expected the texts `prompt` and `completion`")
    end = DEMARCATION * job.settings["add_input_output_demarcation_key"]
    return {"prompt": found["prompt"] + end, "completion": found["completion"]}


def convert(row: dict[str, Any], template: dict[str, str] | None, place: str) -> dict[str, Any]:
    if not template:
        return {"messages" if key == "dialog" else key: value for key, value in row.items()}
    try:
        return {key: text.format_map(row) for key, text in template.items()}
    except (LookupError, ValueError, AttributeError, TypeError) as error:
        raise Refusal(f"{place}: the row does not fit {TEMPLATE}: {error!r}") from None


def copy(channel: Channel, template: dict[str, str] | None, to: Path) -> None:
    """Files and lines keep their names and numbers, for the messages of the training."""
    to.mkdir()
    for path in (it for it in channel.files() if it.name != TEMPLATE):
        target = to / path.relative_to(channel.folder)
        target.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix != ".jsonl":
            if template:
                raise Refusal(f"{path.name}: with {TEMPLATE}, expected only .jsonl files")
            shutil.copy(path, target)
            continue
        with path.open("rb") as lines, target.open("w") as file:
            for number, line in enumerate(lines, 1):
                place = f"{path.name}, line {number}"
                row = convert(parse(line, place), template, place) if line.strip() else None
                print("" if row is None else json.dumps(row), file=file)


def settings_of(job: Job, base: str, channels: list[str]) -> dict[str, Any]:
    given = job.settings
    own = {"lora_rank": given["lora_r"], "lora_targets": given["target_modules"], "warmup_steps": 0}
    own |= {name: given[name] for name in ("learning_rate", "lora_alpha", "lora_dropout")}
    own["validation_fraction"] = 0 if "validation" in channels else given["validation_split_ratio"]
    if given["max_input_length"] > 0:
        own["example_length"] = given["max_input_length"]
    return {
        "name": "lora",
        "algorithm": "transformer",
        "seed": given["seed"],
        # JumpStart cuts long examples. Here the log names them.
        "allow_skipped": True,
        "model.from": base,
        "batch.global": given["per_device_train_batch_size"] * given["gradient_accumulation_steps"],
        "batch.lanes": 1,
        "stop.max_epochs": given["epoch"],
        "resources.threads_per_rank": job.threads,
        **({"resources.device": "cuda"} if job.gpus else {}),
        **{f"channels.{name}.uri": name for name in channels},
        **{f"hyperparameters.{name}": value for name, value in own.items()},
    }


def notes_of(event: dict[str, Any]) -> Iterator[str]:
    if event.get("event") == "note":
        yield event["text"]
    for data in event.get("data", ()):
        yield from data.get("warnings", ())
        for it in data.get("left_out", ()):
            yield f"left out: {it['count']} ({it['reason']}): {', '.join(it['names'])}"


def run(job: Job, work: Path) -> None:
    program = os.environ.get("COHORT_PROGRAM", "cluster")
    # The others are about this command and its cluster.
    variables = {
        name: value
        for name, value in os.environ.items()
        if name == "COHORT_OFFLINE" or not name.startswith(("COHORT_", "CLUSTER_"))
    }
    command = [program, "--json", "submit", "job.toml", "--local"]
    with subprocess.Popen(command, cwd=work, env=variables, stdout=subprocess.PIPE) as process:
        event: dict[str, Any] = {}
        told: set[str] = set()
        for line in process.stdout or ():
            event = json.loads(line)
            for text in notes_of(event):
                if text not in told:
                    told.add(text)
                    job.say(text)
            if event.get("event") == "step" and event["loss"] is not None:
                job.report(event["step"], {"train:loss": event["loss"]})
            elif event.get("event") == "evaluation":
                job.report(event["step"], event["metrics"])
    if process.returncode or not event.get("model"):
        raise Refusal(event.get("reason") or event.get("error") or "the training has failed")
    shutil.copytree((work / event["model"]).parent, job.model, dirs_exist_ok=True)


def train(job: Job, work: Path) -> None:
    if job.count > 1:
        raise Refusal(f"found {job.count} instances, expected one; a job file can use several")
    channels = {"train" if name == "training" else name: it for name, it in job.channels.items()}
    if "train" not in channels or channels.keys() - {"train", "validation", "model"}:
        found = ", ".join(job.channels)
        raise Refusal(f"found the channels {found}, expected training, and perhaps validation")
    data = [name for name in channels if name != "model"]
    template = template_of(job, channels["train"])
    for name in data:
        copy(channels[name], template_of(job, channels[name]) or template, work / name)
    with earlier.folder_of(job, "model.json") as folder:
        base = str(folder or f"hf://{job.settings['pretrained_model']}")
        settings = settings_of(job, base, data).items()
        (work / "job.toml").write_text("".join(f"{k} = {json.dumps(v)}\n" for k, v in settings))
        run(job, work)


try:
    with tempfile.TemporaryDirectory() as scratch:
        train(Job(__package__), Path(scratch))
except Refusal as refusal:
    sys.exit(str(refusal))
