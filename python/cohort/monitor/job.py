"""Implements SageMaker's monitoring container contract: settings, result files and the exit message."""

import importlib.util
import json
import math
import os
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import duckdb

from ..distributed import open_partitioned_database
from ..files import InputError, find_table, format_count, format_value
from . import payloads, report
from .tables import Database

Json = dict[str, Any]
# Results are unreliable if more than this fraction of the rows is unreadable.
MAX_UNREADABLE_FRACTION = 0.1


class NoData(Exception):
    """Raised when there is nothing to analyze yet, optionally with the reason."""


@dataclass
class Violation:
    name: str
    check: str
    description: str
    # The fields that identify the feature or metric in `constraint_violations.json`.
    subject: Json
    # Violations with a larger weight are listed first.
    weight: float = 0.0


@dataclass
class Job:
    """The settings and accumulated results of one run."""

    settings: Mapping[str, str]
    database: Database
    title: str = "Report"
    rows: int = 0
    # For each reason, the number of unreadable rows and the location of the first.
    unreadable: Counter[str] = field(default_factory=Counter)
    first_unreadable: dict[str, str] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    notes: list[str] = field(default_factory=list)
    metrics: dict[str, float] = field(default_factory=dict)
    sections: list[report.Html] = field(default_factory=list)
    # None if there is no baseline.
    violations: list[Violation] | None = None
    # Changes that are reported without raising an alarm.
    warnings: list[Violation] = field(default_factory=list)
    # The columns whose drift cannot be tested, with the reasons.
    untested: dict[str, str] = field(default_factory=dict)
    # Whether later monitor runs should use this run's statistics where the baseline has none.
    is_reference: bool = False
    # The format version in `constraint_violations.json`.
    version: float | str = 0.0

    def get(self, name: str) -> str | None:
        return self.settings.get(name) or None

    def is_set(self, name: str) -> bool:
        return (self.get(name) or "").lower() == "true"

    def number(self, name: str) -> float | None:
        text = self.get(name)
        try:
            return None if text is None else float(text)
        except ValueError:
            raise InputError(f"{name} is {format_value(text)}: expected a number") from None

    def source(self) -> Path:
        source = Path(self.get("dataset_source") or "/opt/ml/processing/input/data")
        if table := find_table(source):
            _, reason = table
            raise InputError(f"{reason}: export its rows with a flow, and use the flow's output")
        return source

    def output(self, name: str) -> Path:
        path = Path(self.get("output_path") or "/opt/ml/processing/output") / name
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def read(self, setting: str, name: str) -> Json | None:
        """Loads a setting's JSON, given inline or as a path. In a folder, reads `name` or the only file."""
        if (text := self.get(setting)) is None:
            return None

        path = Path(text)
        try:
            if not text.startswith("{"):
                if path.is_dir():
                    files = [it for it in sorted(path.rglob("*")) if it.is_file()]
                    matches = [it for it in files if it.name == name or len(files) == 1]
                    path = matches[0] if matches else path / name
                text = path.read_text("utf-8-sig")
            document = json.loads(text)
        except (OSError, ValueError) as error:
            raise InputError(f"cannot read {setting}: {error}; expected {name}") from None

        if not isinstance(document, dict):
            raise InputError(f"{setting} is not a JSON object: expected {name}")
        return document

    def write(self, name: str, document: Json, indent: int | None = 2) -> None:
        self.output(name).write_text(json.dumps(to_portable_json(document), indent=indent) + "\n")

    def note(self, text: str) -> None:
        if text not in self.notes:
            self.notes.append(text)

    def skip(self, reason: str, location: str, rows: int = 1) -> None:
        self.unreadable[reason] += rows
        self.first_unreadable.setdefault(reason, location)

    def expect_rows(self, rows: int) -> None:
        """Records the number of usable rows, and aborts the job if there are too few."""
        self.rows = rows
        if not rows and self.unreadable:
            reason, _ = self.unreadable.most_common(1)[0]
            raise InputError(f"no row can be read: {reason} ({self.first_unreadable[reason]})")
        if not rows:
            raise NoData
        if rows < (min_rows := int(self.number("min_rows") or 0)):
            raise NoData(f"only {format_count(rows, 'row')}, but {min_rows:,} are needed")

    def run_script(self, setting: str, function: str) -> Callable[..., Any] | None:
        """Imports the user script named by a setting, and returns one of its functions."""
        if (text := self.get(setting)) is None:
            return None

        path = min(Path(text).glob("*.py"), default=Path(text))
        spec = importlib.util.spec_from_file_location(setting, path)
        if spec is None or spec.loader is None:
            raise InputError(f"{setting} is {format_value(path.name)}: expected a .py file")

        module = sys.modules[setting] = importlib.util.module_from_spec(spec)
        sys.path.append(str(path.parent))
        try:
            spec.loader.exec_module(module)
        except Exception as error:  # noqa: BLE001 - the user's code
            raise InputError(f"cannot import {path.name}: {error!r}") from None

        handler: Callable[..., Any] | None = getattr(module, function, None)
        if handler is None:
            raise InputError(f"{path.name} has no function `{function}`: define it")
        return handler


def to_portable_json(value: object) -> Any:
    """Replaces NaN and infinities, which JSON lacks, with strings, as SageMaker does."""
    if isinstance(value, dict):
        return {key: to_portable_json(item) for key, item in value.items()}
    if isinstance(value, list):
        return [to_portable_json(item) for item in value]
    if isinstance(value, float) and not math.isfinite(value):
        return json.dumps(value)
    return value


def warn_if_model_changed(job: Job) -> None:
    """Warns if the endpoint's model has changed since the baseline was created."""
    baseline = job.get("baseline_constraints") or job.get("baseline_statistics")
    if not (model := job.get("watched_model")) or not baseline or job.violations is None:
        return

    try:
        baseline_model = json.loads(Path(baseline, "summary.json").read_bytes())["model"]
    except (OSError, ValueError, KeyError, TypeError):
        baseline_model = None

    # Both times are in UTC, so they can be compared as strings.
    model_time = job.get("watched_model_time")
    baseline_time = job.get("baseline_time")
    if baseline_model and baseline_model != model:
        text = f"The endpoint has {format_value(model)}, but the baseline was created with {format_value(baseline_model)}."
    elif not baseline_model and model_time and baseline_time and model_time > baseline_time:
        text = f"The endpoint has {format_value(model)}, which is newer than the baseline."
    else:
        return

    text += " Differences may come from the model instead of the data: recreate the baseline."
    job.warnings.insert(0, Violation("(model)", "model_change_check", text, {}))


def write_violations(job: Job) -> tuple[str, str]:
    """Writes the violations, and returns the status and the exit message."""
    unreadable_count = job.unreadable.total()
    if job.violations is not None:
        if unreadable_count > MAX_UNREADABLE_FRACTION * (unreadable_count + job.rows):
            reason, _ = job.unreadable.most_common(1)[0]
            text = f"{unreadable_count:,} of {unreadable_count + job.rows:,} rows cannot be read; most common reason: {reason}."
            subject = {"feature_name": "(rows)"}
            # The large weight lists this violation first.
            job.violations.append(Violation("(rows)", "unreadable_rows_check", text, subject, 9))
        job.violations.sort(key=lambda it: -it.weight)
        entries = [
            {**it.subject, "constraint_check_type": it.check, "description": it.description}
            for it in job.violations
        ]
        job.write("constraint_violations.json", {"version": job.version, "violations": entries})

    status = "CompletedWithViolations" if job.violations else "Completed"
    message = f"{status}: Job completed successfully with {len(job.violations or ()) or 'no'}"
    message += " violations." + (
        f" {format_count(unreadable_count, 'row')} could not be read." if unreadable_count else ""
    )
    return status, message


def write_summary_and_report(job: Job, status: str, message: str) -> None:
    violations = [(it.name, it.check, it.description) for it in job.violations or ()]
    warnings = [(it.name, it.check, it.description) for it in job.warnings]
    summary = {
        "status": status,
        "message": message,
        "rows": job.rows,
        "unreadable": job.unreadable.total(),
        "counts": dict(job.counts),
        "notes": job.notes,
        "violations": [{"name": n, "check": c, "description": d} for n, c, d in violations],
        "warnings": [{"name": n, "check": c, "description": d} for n, c, d in warnings],
        "untested": [{"name": name, "reason": reason} for name, reason in job.untested.items()],
        "is_reference": job.is_reference,
        "model": job.get("watched_model"),
        "metrics": {name: it for name, it in job.metrics.items() if math.isfinite(it)},
    }
    job.write("summary.json", summary)

    if status == "NoData":
        verdict = message
    elif job.violations is None:
        verdict = ""
    else:
        verdict = format_count(len(violations), "violation") if violations else "No violations"

    window = " to ".join(filter(None, [job.get("start_time"), job.get("end_time")]))
    page = report.render_page(
        job.title,
        ", ".join(filter(None, [job.get("sagemaker_endpoint_name"), window])),
        verdict,
        {"rows": job.rows, "unreadable rows": job.unreadable.total(), **job.counts},
        violations,
        warnings,
        job.untested,
        [
            (reason, count, job.first_unreadable[reason])
            for reason, count in job.unreadable.most_common()
        ],
        job.notes,
        job.sections,
    )
    job.output("report.html").write_text(page, "utf-8", "replace")


def run(analyze: Callable[[Job], None], settings: Mapping[str, str]) -> tuple[int, str]:
    """Runs an analysis, and returns the exit code and exit message."""
    with (
        tempfile.TemporaryDirectory(prefix="monitor-") as folder,
        open_partitioned_database(Path(folder)) or Database(Path(folder)) as db,
    ):
        job = Job(settings, db)
        try:
            postprocess = job.run_script("post_analytics_processor_script", "postprocess_handler")
            payloads.notes.clear()
            analyze(job)
            job.notes += payloads.notes
            warn_if_model_changed(job)
            status, message = write_violations(job)
            write_summary_and_report(job, status, message)
        except NoData as reason:
            message = ": ".join(["Job inputs had no data", *reason.args])
            job.violations = None
            write_summary_and_report(job, "NoData", message)
            return int(not job.is_set("allow_no_data")), message
        except (InputError, OSError, duckdb.InvalidInputException, duckdb.IOException) as error:
            return 1, f"error: {str(error).partition(chr(10) * 2)[0]}"

        try:
            if postprocess:
                postprocess()
        except Exception as error:  # noqa: BLE001 - the user's code
            return 1, f"error: postprocess_handler raised {error!r}"
        return 0, message


def main(analyze: Callable[[Job], None]) -> None:
    """Runs an analysis with settings from the environment, overridden by NAME=VALUE arguments."""
    if invalid_arguments := [argument for argument in sys.argv[1:] if "=" not in argument]:
        sys.exit(f"error: found the argument {invalid_arguments[0]!r}, expected NAME=VALUE")
    settings = {**os.environ, **dict(argument.split("=", 1) for argument in sys.argv[1:])}

    # Exit through an exception, so that temporary files and endpoints are cleaned up.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    code, message = run(analyze, settings)

    message = "".join(char if char.isprintable() else " " for char in message)
    path = Path(settings.get("message_path") or "/opt/ml/output/message")
    if path.parent.is_dir():
        path.write_text(message, "utf-8")

    sys.stdout.flush()
    (sys.stderr if code else sys.stdout).buffer.write(f"{message}\n".encode())
    sys.exit(code)
