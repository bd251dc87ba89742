"""The notebook API. Each function runs a `cluster` command, with keyword arguments as its flags."""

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
from .program import Argument, Document, Option, sanitize
from .program import Error as Error

if TYPE_CHECKING:
    import pandas


@dataclass(frozen=True)
class Job:
    """A job started by `run` or `train`. Other functions accept it in place of a name."""

    id: str
    #: The model that `train` produced, such as `churn:1`, if any.
    model: str | None = None
    #: The command's `--json` output. For `train`, this is the report with the scores.
    document: Document = field(default_factory=dict, repr=False, compare=False)


@dataclass(frozen=True)
class Endpoint:
    """An endpoint started by `deploy`."""

    name: str
    url: str | None = None
    #: The output of `cluster deploy --json`.
    document: Document = field(default_factory=dict, repr=False, compare=False)


def _target_name(target: Job | Endpoint | str) -> Argument:
    # Use the job's ID, since a later job can reuse its name.
    return (
        f"@{target.id}"
        if isinstance(target, Job)
        else target.name
        if isinstance(target, Endpoint)
        else target
    )


def _model(it: Job | Endpoint | Argument) -> Argument:
    if isinstance(it, Job):
        return it.model or _target_name(it)
    return it.name if isinstance(it, Endpoint) else it


def _target_flags(target: object) -> dict[str, Option]:
    # Disambiguate, since an endpoint often has the same name as a job.
    return {"endpoint": True} if isinstance(target, Endpoint) else {}


def run(*command: Argument, **options: Option) -> Job:
    """Starts a program on the cluster, and returns at once. See `cluster run --help`.

    >>> job = cohort.run("python", "train.py", "--epochs", 3, ranks=2, env={"SEED": 1})
    """
    executable = command[0] if command else None
    if (
        isinstance(executable, str)
        and len(executable.split()) > 1
        and not os.path.exists(executable)
    ):
        raise ValueError(
            f"there is no program {executable!r}; pass each argument separately, as in "
            'cohort.run("python", "train.py")'
        )

    argv = program.words("run", command, {**options, "detach": True})
    response = program.result(argv, "the job may have started: `cluster jobs` lists it")
    return Job(response["id"], None, response)


def train(table: Argument | pandas.DataFrame, **options: Option) -> Job:
    """Trains the best model for a table, and waits for it. See `cluster train --help`.

    A DataFrame needs `name`, and is saved in the folder of that name, without its index.

    >>> job = cohort.train("churn.csv", target="churned", time="90s")
    """
    if options.get("deploy"):
        # Check that a cluster is running, or the command would start one for the endpoint and never return.
        program.result(program.words("status", [], program.global_options(options)))

    path = files.table(table, options.get("name"))
    # The command prints its own message when interrupted.
    report = program.result(program.words("train", [path], options))
    return Job(report.get("job") or "", report.get("model"), report)


def wait(job: Job | str, **options: Option) -> None:
    """Shows the progress of a job, search or pipeline run until it finishes.

    For a `Job`, also shows its output. Raises `Error` if it fails or is stopped. An interrupt only stops the
    waiting.
    """
    name = _target_name(job)
    commands = [program.words("follow", [name], options)]
    if isinstance(job, Job):
        commands.append(program.words("logs", [name], {**options, "follow": True}))
    interrupt_message = (
        f"{name} continues: cohort.wait({name!r}) waits again, cohort.stop({name!r}) stops it"
    )
    progress.follow(commands, interrupt_message)


def logs(job: Job | Endpoint | str, **options: Option) -> None:
    """Prints the output of a job or an endpoint. See `cluster logs --help`."""
    progress.follow([program.words("logs", [_target_name(job)], options)])


def metrics(*jobs: Job | Endpoint | str, **options: Option) -> pandas.DataFrame:
    """Returns the jobs' metrics, one row per point. Requires pandas. See `cluster metrics --help`.

    >>> cohort.metrics(job, metric="loss").plot(x="step", y="value")
    """
    try:
        import pandas
    except ModuleNotFoundError as error:
        if error.name != "pandas":
            raise
        message = "cohort.metrics needs pandas; install it with `pip install pandas`"
        raise ModuleNotFoundError(message, name="pandas") from None

    target_flags = _target_flags(jobs[0] if jobs else None)
    argv = program.words(
        "metrics", map(_target_name, jobs), {"points": "all", **target_flags, **options}
    )

    rows: list[tuple[object, ...]] = []
    for response in program.run_for_documents(argv):
        gaps = dict.fromkeys(f"points are missing: {it['reason']}" for it in response["gaps"])
        for warning in filter(None, [response["note"], *gaps]):
            print(sanitize(f"warning: {response['name']}: {warning}"), file=sys.stderr)

        for curve in response["curves"]:
            curve_key = (response["id"], curve["variant"], curve["metric"], curve["rank"])
            steps = curve.get("steps") or [math.nan] * len(curve["values"])
            points = zip(
                curve["generations"], steps, curve["times_ms"], curve["values"], strict=True
            )
            # NaN and infinities arrive as strings.
            rows += ((*curve_key, *point, float(value)) for *point, value in points)

    columns = ["run", "variant", "metric", "rank", "generation", "step", "time", "value"]
    frame = pandas.DataFrame(rows, columns=columns)
    return frame.assign(time=pandas.to_datetime(frame["time"], unit="ms", utc=True))


def deploy(model: Job | Argument, **options: Option) -> Endpoint:
    """Deploys a model and waits until it is ready. See `cluster deploy --help`.

    >>> endpoint = cohort.deploy(job, replicas="1..4")
    """
    argv = program.words("deploy", [_model(model)], options)
    response = program.result(argv, "the deployment may continue: `cluster endpoints` shows it")
    return Endpoint(response["endpoint"]["name"], response["url"], response)


def predict(model: Job | Endpoint | Argument, data: object = None, **options: Option) -> Any:
    """Queries an endpoint, or runs a model on this machine. See `cluster predict --help`.

    `data` is a DataFrame, an array or list of rows, a dict with one row or a whole request, or a file path. Returns
    the response: parsed if it is JSON, a list for JSON Lines, and otherwise a string.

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
    """Stops a job, an endpoint or another resource. See `cluster stop --help`."""
    program.result(program.words("stop", [_target_name(job)], _target_flags(job) | options))
