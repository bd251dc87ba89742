"""The table that a data quality job analyzes, with the column names of its baseline."""

import io
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .. import table as reader
from ..files import Refusal, files_in, listed, shown
from . import capture, datasets, payloads
from .answers import Meaning
from .job import Job, Json
from .payloads import Row
from .profile import NUMERIC
from .tables import Cell, Table
from .watch import ANSWERS, cells


@dataclass
class Layout:
    """Gives the names of a baseline to values that have only positions."""

    # Empty while the baseline is made.
    names: Sequence[str] = ()
    # The column that was left out of the baseline. Then answers are not compared with it.
    label: str | None = None
    outputs_first: bool = True
    excluded: Sequence[str] = ()
    # Whether the columns that rows lack are taken as the label, as in SageMaker.
    guesses: bool = True
    # The reader's `like`, and whether an earlier release has made the baseline.
    like: Json | None = None
    is_earlier: bool = False
    # Whether rare spellings of a category become the usual one.
    merges: bool = False
    # Whether captured rows get the class and the score of their answers.
    watches_answers: bool = False
    # By reason, the rows whose answers cannot be read.
    lacks_answers: Counter[str] = field(default_factory=Counter)
    # The times of the first and the last request.
    period: tuple[float, float] | None = None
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


def like_baseline(table: Table, label: str | None, model: Json | None) -> Json:
    """How to read requests: as the model does, and the other columns as those of the baseline."""
    columns = {it: datasets.column_of(table, it) for it in table.columns}
    # Mostly numbers or dates, and a few texts.
    columns = {
        k: it | {"type": it.get("usual") or it["type"], "usual": None} for k, it in columns.items()
    }
    layout, orders, used = table.layout, list[list[int]](), datasets.needed(model, columns)
    if model and used:
        layout, every = model["layout"], list(range(len(model["layout"]["columns"])))
        usual = [model["needed"], [it for it in every if it != model.get("label")], every]
        orders = [model["needed"], *(model.get("orders") or usual)]
        others = {name: it for name, it in columns.items() if name not in used}
        columns = {it["name"]: it for it in layout["columns"]} | others
    places = {name: at for at, name in enumerate(columns)}
    orders.append([places[it] for it in table.columns if it != label])
    plain = [it | {"doubt": ""} for it in columns.values()]
    rest = {key: layout[key] for key in ("separator", "missing") if key in layout}
    like = datasets.inputs(plain, orders, has_header=table.is_named, **rest)
    return like | {"is_of_model": bool(used), "with_label": [places[it] for it in table.columns]}


def like_earlier(names: Sequence[str], types: Mapping[str, str]) -> Json:
    """The same for a baseline of an earlier release or of SageMaker, which has only these types."""
    columns = [
        {"name": it, "type": "number" if types.get(it) in NUMERIC else "text"} for it in names
    ]
    return datasets.inputs(columns, has_header=list(names) != datasets.positions(len(names)))


def read(job: Job, source: Path, layout: Layout, meaning: Meaning) -> Table:
    files = files_in(source)
    form = datasets.format_of(job, files)
    layout.outputs_first = layout.outputs_first and form.outputs_first
    handler = job.run_script("record_preprocessor_script", "preprocess_handler")
    is_collected = True
    if form.kind == "capture" and handler is None:
        table = datasets.of_rows(job, captured_rows(job, files, layout, meaning))
    elif handler and (form.kind == "capture" or job.get("baseline_dataset") != str(source)):
        table = datasets.of_rows(job, handled_rows(job, files, form, handler))
        # SageMaker orders such columns by name, and matches them by position.
        if layout.names and not table.columns.keys() & set(layout.names):
            table = Table(table.source, dict(sorted(table.columns.items())), table.rows, False)
    else:
        known = [*layout.names, *filter(None, [layout.label])]
        options = {"like": layout.like} if layout.like else {}
        if layout.like and "with_label" in layout.like:
            # Unlike a request, a file may have it.
            orders = [*layout.like["orders"], layout.like["with_label"]]
            options["like"] = layout.like | {"orders": orders}
        table = datasets.read(
            job,
            source,
            form,
            names=known,
            is_earlier=layout.is_earlier,
            merges=layout.merges,
            **options,
        )
        is_collected = False
    is_numbered = list(layout.names) == datasets.positions(len(layout.names))
    is_whole = is_numbered and set(layout.names) <= table.columns.keys()
    width = sum(it not in ANSWERS.values() for it in table.columns)
    if layout.names and table.rows and (is_numbered or not table.is_named) and not is_whole:
        if is_numbered and form.kind == "capture" and handler is None:
            # Each row has got its names already.
            pass
        elif names := layout.arrange(width, 0):
            table, is_collected = table.renamed(names), True
        else:
            layout.misfits[width] += table.rows
            return Table(table.source, {}, 0)
    return datasets.typed(job, table, layout.like) if is_collected else table


def captured_rows(
    job: Job, files: Sequence[Path], layout: Layout, meaning: Meaning
) -> Iterator[tuple[Row, str]]:
    known = set(layout.names)
    plans: dict[tuple[int, int], list[str | None] | None] = {}
    found = (
        capture.with_meaning(job, files, meaning, layout.like)
        if layout.watches_answers
        else capture.requests(job, files)
    )
    for request in found:
        try:
            inputs = [payloads.flatten(it) for it in request.inputs(job, layout.like)]
        except ValueError as error:
            job.skip(str(error), request.where)
            continue
        if (time := request.time()) is not None:
            first, last = layout.period or (time, time)
            layout.period = min(first, time), max(last, time)
        outputs: list[Row] = [[] for _ in inputs]
        watched: list[dict[str, Cell]] = [{} for _ in inputs]
        try:
            answers = request.outputs(len(inputs))
            if layout.label is None:
                outputs = [payloads.flatten(it) for it in answers]
            if layout.watches_answers:
                watched = [cells(meaning.read(it)) for it in answers]
        except ValueError as error:
            # The inputs are worth checking without their answers.
            layout.lacks_answers[str(error)] += len(inputs)
        for row, answer, more in zip(inputs, outputs, watched, strict=True):
            if isinstance(row, dict):
                named = answer.items() if isinstance(answer, dict) else ()
                given = {name: it for name, it in named if name in known and name not in row}
                layout.answered.update(given)
                yield row | given | more, request.where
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
                yield {name: it for name, it in pairs if name is not None} | more, request.where


def handled_rows(
    job: Job, files: Sequence[Path], form: datasets.Format, handler: Callable[..., Any]
) -> Iterator[tuple[Row, str]]:
    def arguments() -> Iterator[tuple[Any, str]]:
        if form.kind == "capture":
            for request in capture.requests(job, files):
                yield capture.inference_record(request), request.where
            return
        for file in files:
            with reader.in_utf8(file, job.note) as stream:
                for number, line in enumerate(io.TextIOWrapper(stream, "utf-8-sig", "replace"), 1):
                    if number == 1 and line.startswith("PAR1"):
                        raise Refusal("a preprocessor cannot read Parquet: use CSV or JSON Lines")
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
