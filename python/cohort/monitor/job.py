"""The contract of SageMaker's containers: settings, result files and the exit message."""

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

from ..files import Refusal, counted, shown
from . import payloads, report
from .tables import Database

Json = dict[str, Any]
# A result says little about data of which more than this share is unreadable.
MOST_UNREADABLE = 0.1


class NoData(Exception):
    """There is nothing to analyze yet. The message may say why."""


@dataclass
class Violation:
    name: str
    check: str
    description: str
    # The fields that name the subject in `constraint_violations.json`.
    subject: Json
    # Larger ones are listed first.
    weight: float = 0.0


@dataclass
class Job:
    """The settings of one run, and what it has found so far."""

    settings: Mapping[str, str]
    database: Database
    title: str = "Report"
    rows: int = 0
    # By reason, the number of rows, and where the first one is.
    unreadable: Counter[str] = field(default_factory=Counter)
    first_unreadable: dict[str, str] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    notes: list[str] = field(default_factory=list)
    metrics: dict[str, float] = field(default_factory=dict)
    sections: list[report.Html] = field(default_factory=list)
    # None if there is no baseline.
    violations: list[Violation] | None = None
    # Changes that raise no alarm.
    warnings: list[Violation] = field(default_factory=list)
    # By column, why its drift cannot be tested.
    untested: dict[str, str] = field(default_factory=dict)
    # Whether later windows are to be compared with this one, in what the baseline lacks.
    is_reference: bool = False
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
            raise Refusal(f"{name} is {shown(text)}: expected a number") from None

    def source(self) -> Path:
        return Path(self.get("dataset_source") or "/opt/ml/processing/input/data")

    def output(self, name: str) -> Path:
        path = Path(self.get("output_path") or "/opt/ml/processing/output") / name
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def read(self, setting: str, name: str) -> Json | None:
        """The JSON file that a setting names. In a folder, that is `name` or the only file."""
        if (text := self.get(setting)) is None:
            return None
        path = Path(text)
        try:
            if not text.startswith("{"):
                if path.is_dir():
                    files = [it for it in sorted(path.rglob("*")) if it.is_file()]
                    named = [it for it in files if it.name == name or len(files) == 1]
                    path = named[0] if named else path / name
                text = path.read_text("utf-8-sig")
            document = json.loads(text)
        except (OSError, ValueError) as error:
            raise Refusal(f"cannot read {setting}: {error}; expected {name}") from None
        if not isinstance(document, dict):
            raise Refusal(f"{setting} is not a JSON object: expected {name}")
        return document

    def write(self, name: str, document: Json, indent: int | None = 2) -> None:
        self.output(name).write_text(json.dumps(portable(document), indent=indent) + "\n")

    def note(self, text: str) -> None:
        if text not in self.notes:
            self.notes.append(text)

    def skip(self, reason: str, where: str, rows: int = 1) -> None:
        self.unreadable[reason] += rows
        self.first_unreadable.setdefault(reason, where)

    def expect_rows(self, rows: int) -> None:
        """Records the number of usable rows, and ends the job if they are too few."""
        self.rows = rows
        if not rows and self.unreadable:
            reason, _ = self.unreadable.most_common(1)[0]
            raise Refusal(f"no row can be read: {reason} ({self.first_unreadable[reason]})")
        if not rows:
            raise NoData
        if rows < (least := int(self.number("min_rows") or 0)):
            raise NoData(f"only {counted(rows, 'row')}, and {least:,} are needed")

    def run_script(self, setting: str, function: str) -> Callable[..., Any] | None:
        """Imports the user's script that a setting names, and returns one of its functions."""
        if (text := self.get(setting)) is None:
            return None
        path = min(Path(text).glob("*.py"), default=Path(text))
        spec = importlib.util.spec_from_file_location(setting, path)
        if spec is None or spec.loader is None:
            raise Refusal(f"{setting} is {shown(path.name)}: expected a .py file")
        module = sys.modules[setting] = importlib.util.module_from_spec(spec)
        sys.path.append(str(path.parent))
        try:
            spec.loader.exec_module(module)
        except Exception as error:  # noqa: BLE001 - the user's code
            raise Refusal(f"cannot import {path.name}: {error!r}") from None
        found: Callable[..., Any] | None = getattr(module, function, None)
        if found is None:
            raise Refusal(f"{path.name} has no function `{function}`: define it")
        return found


def portable(value: Any) -> Any:
    """JSON has no NaN and no infinity. SageMaker writes them as strings."""
    if isinstance(value, dict):
        return {key: portable(item) for key, item in value.items()}
    if isinstance(value, list):
        return [portable(item) for item in value]
    if isinstance(value, float) and not math.isfinite(value):
        return json.dumps(value)
    return value


def compare_models(job: Job) -> None:
    """Warns if the endpoint has another model than when the baseline was made."""
    baseline = job.get("baseline_constraints") or job.get("baseline_statistics")
    if not (model := job.get("watched_model")) or not baseline or job.violations is None:
        return
    try:
        former = json.loads(Path(baseline, "summary.json").read_bytes())["model"]
    except (OSError, ValueError, KeyError, TypeError):
        former = None
    # Both are in UTC, and sort as texts.
    made, since = job.get("watched_model_time"), job.get("baseline_time")
    if former and former != model:
        text = f"The endpoint has {shown(model)}, but the baseline was made with {shown(former)}."
    elif not former and made and since and made > since:
        text = f"The endpoint has {shown(model)}, which is newer than the baseline."
    else:
        return
    text += " Differences may come from the model instead of the data: make the baseline again."
    job.warnings.insert(0, Violation("(model)", "model_change_check", text, {}))


def conclude(job: Job) -> tuple[str, str]:
    """Writes the violations, and returns the status and the exit message."""
    lost = job.unreadable.total()
    if job.violations is not None:
        if lost > MOST_UNREADABLE * (lost + job.rows):
            reason, _ = job.unreadable.most_common(1)[0]
            text = f"{lost:,} of {lost + job.rows:,} rows cannot be read; mostly: {reason}."
            subject = {"feature_name": "(rows)"}
            job.violations.append(Violation("(rows)", "unreadable_rows_check", text, subject, 9))
        job.violations.sort(key=lambda it: -it.weight)
        entries = [
            {**it.subject, "constraint_check_type": it.check, "description": it.description}
            for it in job.violations
        ]
        job.write("constraint_violations.json", {"version": job.version, "violations": entries})
    status = "CompletedWithViolations" if job.violations else "Completed"
    message = f"{status}: Job completed successfully with {len(job.violations or ()) or 'no'}"
    message += " violations." + (f" {counted(lost, 'row')} could not be read." if lost else "")
    return status, message


def publish(job: Job, status: str, message: str) -> None:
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
        "untested": [{"name": name, "reason": why} for name, why in job.untested.items()],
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
        verdict = counted(len(violations), "violation") if violations else "No violations"
    window = " to ".join(filter(None, [job.get("start_time"), job.get("end_time")]))
    page = report.page(
        job.title,
        ", ".join(filter(None, [job.get("sagemaker_endpoint_name"), window])),
        verdict,
        {"rows": job.rows, "unreadable rows": job.unreadable.total(), **job.counts},
        violations,
        warnings,
        job.untested,
        [(reason, n, job.first_unreadable[reason]) for reason, n in job.unreadable.most_common()],
        job.notes,
        job.sections,
    )
    job.output("report.html").write_text(page, "utf-8", "replace")


def run(analyze: Callable[[Job], None], settings: Mapping[str, str]) -> tuple[int, str]:
    """Returns the exit code and the exit message."""
    with tempfile.TemporaryDirectory(prefix="monitor-") as folder, Database(Path(folder)) as db:
        job = Job(settings, db)
        try:
            postprocess = job.run_script("post_analytics_processor_script", "postprocess_handler")
            payloads.notes.clear()
            analyze(job)
            job.notes += payloads.notes
            compare_models(job)
            status, message = conclude(job)
            publish(job, status, message)
        except NoData as reason:
            message = ": ".join(["Job inputs had no data", *reason.args])
            job.violations = None
            publish(job, "NoData", message)
            return int(not job.is_set("allow_no_data")), message
        except (Refusal, OSError, duckdb.InvalidInputException, duckdb.IOException) as error:
            return 1, f"error: {str(error).partition(chr(10) * 2)[0]}"
        try:
            if postprocess:
                postprocess()
        except Exception as error:  # noqa: BLE001 - the user's code
            return 1, f"error: postprocess_handler raised {error!r}"
        return 0, message


def main(analyze: Callable[[Job], None]) -> None:
    """Runs with the settings of the environment. Arguments NAME=VALUE override them."""
    if wrong := [word for word in sys.argv[1:] if "=" not in word]:
        sys.exit(f"error: found the argument {wrong[0]!r}, expected NAME=VALUE")
    settings = {**os.environ, **dict(word.split("=", 1) for word in sys.argv[1:])}
    # So that temporary files and endpoints are removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    code, message = run(analyze, settings)
    message = "".join(letter if letter.isprintable() else " " for letter in message)
    path = Path(settings.get("message_path") or "/opt/ml/output/message")
    if path.parent.is_dir():
        path.write_text(message, "utf-8")
    sys.stdout.flush()
    (sys.stderr if code else sys.stdout).buffer.write(f"{message}\n".encode())
    sys.exit(code)
