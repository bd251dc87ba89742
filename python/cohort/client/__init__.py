"""The functions for a notebook. Each runs a command of `cluster`; its keyword arguments are that command's flags."""

from __future__ import annotations

import json
import math
import os
import sys
import tempfile
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from . import files, program, progress
from .program import Document, Option, Word, shown
from .program import Error as Error

if TYPE_CHECKING:
    import pandas


@dataclass(frozen=True)
class Job:
    """What `run` or `train` has started. The other functions take it in place of a name."""

    id: str
    #: The model, such as `churn:1`, if `train` has made one.
    model: str | None = None
    #: What the command prints with `--json`: for `train`, the report with the scores.
    document: Document = field(default_factory=dict, repr=False, compare=False)


@dataclass(frozen=True)
class Endpoint:
    """What `deploy` has started."""

    name: str
    url: str | None = None
    #: What `cluster deploy --json` prints.
    document: Document = field(default_factory=dict, repr=False, compare=False)


def _name(it: Job | Endpoint | str) -> Word:
    # A later job can have the same name.
    return f"@{it.id}" if isinstance(it, Job) else it.name if isinstance(it, Endpoint) else it


def _model(it: Job | Endpoint | Word) -> Word:
    if isinstance(it, Job):
        return it.model or _name(it)
    return it.name if isinstance(it, Endpoint) else it


def _kind(it: object) -> dict[str, Option]:
    # An endpoint often has the name of a job.
    return {"endpoint": True} if isinstance(it, Endpoint) else {}


def run(*command: Word, **options: Option) -> Job:
    """Starts a program on the cluster, and returns at once. See `cluster run --help`.

    >>> job = cohort.run("python", "train.py", "--epochs", 3, ranks=2, env={"SEED": 1})
    """
    first = command[0] if command else None
    if isinstance(first, str) and len(first.split()) > 1 and not os.path.exists(first):
        raise ValueError(
            f"there is no program {first!r}; pass each word separately, as in "
            'cohort.run("python", "train.py")'
        )
    words = program.words("run", command, {**options, "detach": True})
    started = program.result(words, "the job may have started: `cluster jobs` lists it")
    return Job(started["id"], None, started)


def train(table: Word | pandas.DataFrame, **options: Option) -> Job:
    """Trains the best model for a table, and waits for it. See `cluster train --help`.

    A DataFrame needs `name`, and is saved in the folder of that name, without its index.

    >>> job = cohort.train("churn.csv", target="churned", time="90s")
    """
    if options.get("deploy"):
        # Without a cluster, the command would start one for the endpoint, and never return.
        program.result(program.words("status", [], program.of_cluster(options)))
    path = files.table(table, options.get("name"))
    # The command says what an interrupt does to the training.
    report = program.result(program.words("train", [path], options))
    return Job(report.get("job") or "", report.get("model"), report)


def wait(job: Job | str, **options: Option) -> None:
    """Shows the progress of a job, a search or a pipeline's run until it ends, and the output of a `Job`.

    Raises `Error` if it fails or is stopped. An interrupt ends only the waiting.
    """
    name = _name(job)
    commands = [program.words("follow", [name], options)]
    if isinstance(job, Job):
        commands.append(program.words("logs", [name], {**options, "follow": True}))
    left = f"{name} continues: cohort.wait({name!r}) waits again, cohort.stop({name!r}) stops it"
    progress.follow(commands, left)


def logs(job: Job | Endpoint | str, **options: Option) -> None:
    """Prints the output of a job or an endpoint. See `cluster logs --help`."""
    progress.follow([program.words("logs", [_name(job)], options)])


def metrics(*jobs: Job | Endpoint | str, **options: Option) -> pandas.DataFrame:
    """One row for each point of the jobs' metrics. It needs pandas. See `cluster metrics --help`.

    >>> cohort.metrics(job, metric="loss").plot(x="step", y="value")
    """
    try:
        import pandas
    except ModuleNotFoundError as error:
        if error.name != "pandas":
            raise
        text = "cohort.metrics needs pandas; install it with `pip install pandas`"
        raise ModuleNotFoundError(text, name="pandas") from None

    kind = _kind(jobs[0] if jobs else None)
    words = program.words("metrics", map(_name, jobs), {"points": "all", **kind, **options})
    rows: list[tuple[object, ...]] = []
    for found in program.documents(words):
        gaps = dict.fromkeys(f"points are missing: {it['reason']}" for it in found["gaps"])
        for remark in filter(None, [found["note"], *gaps]):
            print(shown(f"warning: {found['name']}: {remark}"), file=sys.stderr)
        for it in found["curves"]:
            start = (found["id"], it["variant"], it["metric"], it["rank"])
            steps = it.get("steps") or [math.nan] * len(it["values"])
            points = zip(it["generations"], steps, it["times_ms"], it["values"], strict=True)
            # NaN and the infinities come as texts.
            rows += ((*start, *point, float(value)) for *point, value in points)
    columns = ["run", "variant", "metric", "rank", "generation", "step", "time", "value"]
    frame = pandas.DataFrame(rows, columns=columns)
    return frame.assign(time=pandas.to_datetime(frame["time"], unit="ms", utc=True))


def deploy(model: Job | Word, **options: Option) -> Endpoint:
    """Serves a model, and waits until it answers. See `cluster deploy --help`.

    >>> endpoint = cohort.deploy(job, replicas="1..4")
    """
    words = program.words("deploy", [_model(model)], options)
    found = program.result(words, "the deployment may continue: `cluster endpoints` shows it")
    return Endpoint(found["endpoint"]["name"], found["url"], found)


def predict(model: Job | Endpoint | Word, data: object = None, **options: Option) -> Any:
    """Asks an endpoint, or runs a model on this machine. See `cluster predict --help`.

    `data`: a DataFrame, an array or a list of rows, a dict with one row or a whole request, or the path of a file.
    Returns the model's answer: parsed if it is JSON, a list for JSON lines, and otherwise its text.

    >>> cohort.predict(endpoint, [{"age": 42, "plan": "basic"}])
    """
    lines: list[str] = []
    with tempfile.TemporaryDirectory(prefix="cohort-") as folder:
        request = {} if data is None else {"input": files.request(data, Path(folder))}
        program.call([program.words("predict", [_model(model)], options | request)], lines.append)
    text = "\n".join(lines)
    with suppress(ValueError):
        return json.loads(text)
    with suppress(ValueError):
        return [json.loads(line) for line in lines]
    return text


def stop(job: Job | Endpoint | str, **options: Option) -> None:
    """Stops a job, an endpoint or anything else. See `cluster stop --help`."""
    program.result(program.words("stop", [_name(job)], _kind(job) | options))
