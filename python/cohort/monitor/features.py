"""The table that a data quality job analyzes, with the column names of its baseline."""

import io
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..files import Refusal, files_in, head, listed, opened, shown
from . import capture, datasets, payloads
from .job import Job
from .payloads import Row
from .tables import Table


@dataclass
class Layout:
    """Gives the names of a baseline to values that have only positions."""

    # Empty while the baseline is made.
    names: Sequence[str] = ()
    # The column that was left out of the baseline. Then answers are not compared.
    label: str | None = None
    outputs_first: bool = True
    excluded: Sequence[str] = ()
    # Whether the columns that rows lack are taken as the label, as in SageMaker.
    guesses: bool = True
    # By their number of values, the rows that do not fit.
    misfits: Counter[int] = field(default_factory=Counter)
    # The columns whose values are the model's answers.
    answered: set[str] = field(default_factory=set)
    # The label column, if the rows have no value for it.
    unanswered: set[str] = field(default_factory=set)
    # Whether the excluded indexes meant values that the baseline does not have.
    has_dropped: bool = False

    def arrange(self, inputs: int, outputs: int) -> list[str | None] | None:
        """The names of the inputs and then of the outputs. None if they do not fit."""
        indexes = {int(it) for it in self.excluded if it.isdecimal() and int(it) < inputs}
        for dropped in (set[int](), indexes):
            spare = len(self.names) - inputs + len(dropped)
            if spare == 0 or (self.guesses and self.label is None and spare in (outputs, 1)):
                cut = spare if self.outputs_first else len(self.names) - spare
                before, after = self.names[:cut], self.names[cut:]
                answer, rest = (before, after) if self.outputs_first else (after, before)
                names, self.has_dropped = iter(rest), self.has_dropped or bool(dropped)
                found = [None if index in dropped else next(names) for index in range(inputs)]
                (self.answered if spare == outputs else self.unanswered).update(answer)
                return [*found, *(answer if spare == outputs else [None] * outputs)]
        return None


def read(job: Job, source: Path, layout: Layout) -> Table:
    files = files_in(source)
    form = datasets.format_of(job, files)
    layout.outputs_first = layout.outputs_first and form.outputs_first
    handler = job.run_script("record_preprocessor_script", "preprocess_handler")
    if form.kind == "capture" and handler is None:
        table = datasets.of_rows(job, captured_rows(job, files, layout))
    elif handler and (form.kind == "capture" or job.get("baseline_dataset") != str(source)):
        table = datasets.of_rows(job, handled_rows(job, files, form, handler))
        # SageMaker orders such columns by name, and matches them by position.
        if layout.names and not table.columns.keys() & set(layout.names):
            table = Table(table.source, dict(sorted(table.columns.items())), table.rows, False)
    else:
        table = datasets.read(job, files, form, layout.names)
    is_numbered = list(layout.names) == datasets.positions(len(layout.names))
    if layout.names and table.rows and (is_numbered or not table.is_named):
        if is_numbered and set(layout.names) <= table.columns.keys():
            return table
        if names := layout.arrange(len(table.columns), 0):
            return table.renamed(names)
        if not (is_numbered and form.kind == "capture"):
            layout.misfits[len(table.columns)] += table.rows
            return Table(table.source, {}, 0)
    return table


def captured_rows(job: Job, files: Sequence[Path], layout: Layout) -> Iterator[tuple[Row, str]]:
    known = set(layout.names)
    plans: dict[tuple[int, int], list[str | None] | None] = {}
    for request in capture.requests(job, files):
        try:
            inputs = [payloads.flatten(it) for it in request.inputs(layout.names)]
        except ValueError as error:
            job.skip(str(error), request.where)
            continue
        outputs: list[Row] = [[] for _ in inputs]
        try:
            if layout.label is None:
                outputs = [payloads.flatten(it) for it in request.outputs(len(inputs))]
        except ValueError:
            # The inputs are worth checking without their answers.
            pass
        for row, answer in zip(inputs, outputs, strict=True):
            if isinstance(row, dict):
                named = answer.items() if isinstance(answer, dict) else ()
                given = {name: it for name, it in named if name in known and name not in row}
                layout.answered.update(given)
                yield row | given, request.where
                continue
            values = answer if isinstance(answer, list) else []
            if not known:
                yield [*values, *row] if layout.outputs_first else [*row, *values], request.where
                continue
            if (shape := (len(row), len(values))) not in plans:
                plans[shape] = layout.arrange(*shape)
            if (plan := plans[shape]) is None:
                layout.misfits[len(row)] += 1
            else:
                pairs = zip(plan, [*row, *values], strict=True)
                yield {name: it for name, it in pairs if name is not None}, request.where


def handled_rows(
    job: Job, files: Sequence[Path], form: datasets.Format, handler: Callable[..., Any]
) -> Iterator[tuple[Row, str]]:
    def arguments() -> Iterator[tuple[Any, str]]:
        if form.kind == "capture":
            for request in capture.requests(job, files):
                yield capture.inference_record(request), request.where
            return
        if form.kind == "parquet":
            raise Refusal("a preprocessor cannot read Parquet: use CSV or JSON Lines")
        for file in files:
            with opened(file) as stream:
                lines = io.TextIOWrapper(stream, head(file)[1], "replace")
                for number, line in enumerate(lines, 1):
                    if line.strip():
                        yield line.rstrip("\n"), f"{file.name}, line {number}"

    for argument, where in arguments():
        try:
            rows = capture.preprocessed(handler, argument)
        except ValueError as error:
            job.skip(str(error), where)
        else:
            yield from ((row, where) for row in rows)


def column(table: Table, name: object, what: str) -> str:
    """The name of the column that a setting means."""
    if (found := table.find(name)) is None:
        columns = listed(list(table.columns))
        raise Refusal(f"{what} is {shown(name)}, but the data have only the columns {columns}")
    return found
