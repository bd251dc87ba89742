"""Runs the flow of a forecast, drafted or given, and makes the rows of the search from its series."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy

from ....files import Refusal, counted, listed, shown
from ....flows import model
from ....flows.engine import SOURCE, Steps, blamed, read_source, start
from ....flows.settings import Keys
from ....flows.table import Table
from ....monitor.tables import literal
from ....reading import Frame, zones
from ....reading.database import NUMBERS, quoted
from ..draft import Draft, written
from ..features import CATEGORIES_MAX, Features
from ..mixing import mix
from ..prepared import Prepared, Rows, opened
from ..target import OF_CLASSES, Target
from . import columns, frequency
from .columns import Columns
from .forecaster import Forecaster, softened
from .frequency import DAY, Frequency, text_of
from .lags import VALUES_MIN, Lagged, Lags, Questions
from .rows import divide, steps_needed, truth
from .series import Series, title

# The rows for each second of the job, their range, and their number without a limit of time.
ROWS_EACH_SECOND, ROWS, ROWS_UNTIMED = 1000, (8000, 400_000), 40_000
LEVELS_MAX = 20
# The reader of tables takes `2024-01` for text.
MONTH = r"[12]\d{3}-(0[1-9]|1[0-2])"


@dataclass
class Part:
    asked: Questions
    lagged: Lagged
    # In the target's units.
    truth: Any

    @property
    def scaled(self) -> Any:
        return (self.truth - self.lagged.level) / self.lagged.spread

    def where(self, is_kept: Any) -> Part:
        asked = replace(
            self.asked, which=self.asked.which[is_kept], steps=self.asked.steps[is_kept]
        )
        lagged = Lagged(**{name: it[is_kept] for name, it in vars(self.lagged).items()})
        return Part(asked, lagged, self.truth[is_kept])


@dataclass(kw_only=True)
class PreparedSeries(Prepared):
    """The labels are corrections of a simple forecast; `validation` and `tested` have the true values."""

    forecaster: Forecaster
    series: list[Series]
    validation: Part
    tested: Part


def levels_of(text: str) -> list[float]:
    try:
        found = sorted({round(float(it), 6) for it in text.strip("[]").split(",")})
    except ValueError:
        found = []
    if not 0 < len(found) <= LEVELS_MAX or not all(0 < it < 1 for it in found):
        raise Refusal(
            f"the quantiles are {shown(text)}, expected up to {LEVELS_MAX} numbers between 0 and 1, "
            "such as 0.1,0.5,0.9"
        )
    return found


def check(settings: Mapping[str, Any], paths: Mapping[str, Path], flow: Keys) -> None:
    unfit = [f"`{it}`" for it in ("split_time", "split_group") if settings[it]]
    unfit += ["a test table"] * ("test" in paths)
    unfit += [
        "the flow's step `split`" for it in flow.get("steps") or () if it.get("type") == "split"
    ]
    if unfit:
        raise Refusal(
            f"a forecast is tested on the last steps of each series: leave out {unfit[0]}"
        )
    if settings["problem"] not in (None, "regression") or settings["metric"] in OF_CLASSES:
        raise Refusal("a forecast gives numbers, not classes: its metric is mae, rmse, mse or r2")


def drafted(table: Table, settings: Mapping[str, Any]) -> Draft:
    draft = Draft(table, settings)
    for column in table.source.layout["columns"]:
        name, usual = column["name"], column.get("usual")
        is_time = usual in columns.TIMES and settings["time_column"] in ("", name)
        if column.get("doubt") and (usual in NUMBERS if name == table.target else is_time):
            kind = usual if is_time else "number"
            why = "A few cells do not fit the others."
            draft.add(why, "convert", columns=[name], to=kind, invalid="missing")
            draft.warn(name, "type", f"has cells that count as missing: {column['doubt']}")
    texts = [it for it in draft.features("text") if settings["time_column"] in ("", it)]
    if settings["time_column"] or not draft.features(*columns.TIMES):
        are_months = draft.each(lambda it: f"bool_and(regexp_full_match({it}, '{MONTH}'))", texts)
        for name in filter(are_months.__getitem__, texts):
            day = f"CAST(left({quoted(name)}, 7) || '-01' AS DATE)"
            draft.add("A month counts as its first day.", "formula", name=name, expression=day)
    draft.add("Left out as you have asked.", "drop", columns=draft.ignored)
    return draft


def for_requests(table: Table, used: Columns, notes: list[str]) -> Table:
    """The table with only the columns of the forecast, all of which a request needs."""
    table.show({name: table.column(name) for name in used.names})
    if table.unserved:
        notes.append(
            f"the flow cannot prepare a request ({table.unserved}), so requests must be like its "
            f"result, with the columns {listed(used.names)}"
        )
        texts = {name: replace(it, sql=zones.written(it)) for name, it in table.columns.items()}
        path = table.db.new_file("csv")
        table.db.all(
            f"COPY ({Frame(table.sql, texts, 0).named()}) TO {literal(str(path))} (HEADER)"
        )
        keys = {"header": True, "types": {name: it.type for name, it in table.columns.items()}}
        frame = read_source(table.db, {SOURCE: keys}, SOURCE, path)
        table = start(table.db, {}, {SOURCE: frame}, False)
    table.target = None
    return table


def read(table: Table, used: Columns, given: str) -> tuple[Frequency, list[Series], list[str]]:
    """Also says what was done with rows that do not fit."""

    def attempt(is_local: bool) -> tuple[Frequency, Any]:
        points = columns.read(table, used, is_local)
        if conflict := points.conflict():
            raise Refusal(f"{conflict}: {columns.advice(table, used)}")
        times = [numpy.unique(it) for it in points.split(points.times)]
        return frequency.find(times, given, used.time), points

    found, points = attempt(True)
    # Hours are equally long, but days are those of the clocks.
    if table.column(used.time).offset and found.length < DAY:
        found, points = attempt(False)
    series, said = points.series(found)
    if missing := table.rows - len(points.times):
        said.append(
            f"the time or the target is missing in {counted(missing, 'row')}: such rows are left out"
        )
    if gaps := sum(int(numpy.isnan(it.values).sum()) for it in series):
        steps = sum(len(it.values) for it in series)
        said.append(
            f"{gaps:,} of {steps:,} steps have no value, and count as unknown: if they mean 0, add rows with 0"
        )
    return found, series, said


def tabulate(
    forecaster: Forecaster, series: list[Series], target: Target, rows: int, seed: int
) -> PreparedSeries:
    lags, (*names, time, _) = forecaster.lags, forecaster.columns
    parts = divide(series, lags, rows, seed)

    if not len(parts.test.owners):
        own = max(series, key=lambda it: len(it.values))
        known = numpy.flatnonzero(~numpy.isnan(own.values))
        at = len(known) - 2 - numpy.diff(known)[::-1][: lags.horizon + VALUES_MIN].argmax()
        before, after = map(text_of, own.times(forecaster.frequency, known[at : at + 2]))
        raise Refusal(
            f"{title(own.key)} has no value between {before} and {after}, so its end cannot be "
            "tested: correct these times, or leave out the rows after the gap"
        )

    def part(asked: Questions, is_test: bool = False) -> Part:
        if len(asked.which):
            found = Part(asked, lags(forecaster.frequency, series, asked), truth(series, asked))
            # A series that has stood still keeps its value, so the model has no use for it.
            is_kept = ~numpy.isnan(found.truth) & (is_test | (found.lagged.spread > 0))
            if is_kept.any():
                return found.where(is_kept)
        raise Refusal(
            f"{shown(target.name)} has too few different values in a row for training, validation "
            "and a test: add earlier rows, or lower --horizon"
        )

    train, validation, tested = part(parts.train), part(parts.validation), part(parts.test, True)
    forecaster.bend = bend = 1.0 if target.metric == "mae" else 10.0
    errors = (train.lagged.guesses - train.scaled[:, None])[:: 1 + len(train.truth) // 10_000]
    loss = numpy.log1p if target.metric == "mae" else lambda it: softened(it, 3) ** 2
    forecaster.weights = mix(errors.T.copy(), lambda it: loss(abs(it)).mean(), 12).tolist()
    longest = sorted(range(len(series)), key=lambda at: -parts.ends[at])[:CATEGORIES_MAX]
    codes = numpy.full(len(series), numpy.nan)
    codes[longest] = range(len(longest))
    matrices = [
        forecaster.features(it.lagged, codes[it.asked.owners[it.asked.which]])
        for it in (train, validation, tested)
    ]
    labels = numpy.hstack(
        [softened(it.scaled - forecaster.start(it.lagged), bend) for it in (train, validation)]
    )
    # A series that wakes up is millions of its spreads away.
    forecaster.limits = numpy.quantile(labels, [0.001, 0.999]).clip(-5 * bend, 5 * bend).tolist()
    last = matrices[0].shape[1] - 1
    past = last - train.lagged.future.shape[1]
    origins = {target.name: [*range(past)], time: [*range(past, last)]}
    values = sum(
        int((~numpy.isnan(it.values[:end])).sum())
        for it, end in zip(series, parts.ends, strict=True)
    )
    report: Keys = {"rows": {"train": values, "test": len(tested.truth)}, "notes": []}
    if len(parts.test.owners) < len(series):
        is_short = [end == len(it.values) for it, end in zip(series, parts.ends, strict=True)]
        why = (
            "the others are too short"
            if sum(is_short) + len(parts.test.owners) == len(series)
            else "a sample"
        )
        report["notes"].append(
            f"the test has {len(parts.test.owners):,} of the {len(series):,} series ({why})"
        )
    return PreparedSeries(
        target,
        "",
        report,
        Features([*[None] * last, [json.dumps(series[at].key) for at in longest]]),
        None,
        Rows(numpy.vstack(matrices[:2]), labels.clip(*forecaster.limits)),
        Rows(matrices[2], numpy.zeros(len(tested.truth))),
        "time",
        numpy.repeat([0, 1], [len(train.truth), len(validation.truth)]),
        origins | ({", ".join(names): [last]} if len(series) > 1 else {}),
        forecaster=forecaster,
        series=series,
        validation=validation,
        tested=tested,
    )


def check_length(series: Sequence[Series], step: Frequency, horizon: int) -> int:
    """Returns the steps of the longest series."""
    longest = max(series, key=lambda it: len(it.values))
    if (steps := len(longest.values)) < steps_needed(horizon):
        most = min(steps // 3, (steps - 12) // 2)
        which = f"{title(longest.key)}, the longest," if len(series) > 1 else "the series"
        raise Refusal(
            f"{which} has {counted(steps, 'step')} of {step}, expected at least "
            f"{steps_needed(horizon):,} for a horizon of {horizon:,}: add earlier rows"
            + f", or lower --horizon to {most:,}"
            * (most > 0)
        )
    return steps


def example(table: Table, used: Columns, needed: list[str]) -> Keys:
    """The latest row. The model completes it with the history that it has stored."""
    source = (table.source.columns[it] for it in needed)
    cells = ", ".join(
        it.sql if it.type in NUMBERS else f"{zones.written(it)}::VARCHAR" for it in source
    )
    time, value = (table.column(it).sql for it in (used.time, used.target))
    rows = f"{table.sql} WHERE {value} NOT NULL ORDER BY {time} DESC NULLS LAST, place LIMIT 1"
    query = f"SELECT {cells} FROM {table.source.sql} WHERE place = (SELECT place FROM {rows})"
    return dict(zip(needed, table.db.one(query), strict=True))


def attempt(
    settings: Mapping[str, Any],
    paths: Mapping[str, Path],
    folder: Path,
    flow: Keys,
    is_strict: bool,
    notes: list[str],
) -> Prepared:
    check(settings, paths, flow)
    horizon, levels = settings["horizon"], levels_of(settings["quantiles"])
    reasons, warnings = list[str](), list[Keys]()
    with opened(flow, paths, folder, notes) as (db, frames):
        table = start(db, flow, frames, is_strict)
        if settings["flow"]:
            for number, own in Steps(table, list(flow.get("steps") or ())):
                notes += [f"step {number}: {it}" for it in own]
        else:
            draft = drafted(table, settings)
            flow, reasons, warnings = flow | {"steps": draft.steps}, draft.reasons, draft.warnings
        used = columns.find(table, settings)
        step, series, said = read(table, used, settings["frequency"])
        steps, kind = check_length(series, step, horizon), table.column(used.time).type
        notes.append(
            f"the forecast has {counted(horizon, 'step')} of {step}, for {len(series):,} series"
        )
        if unused := [it for it in table.columns if it not in used.names]:
            notes.append(f"a forecast uses only the past of its target, and not {listed(unused)}")
        with blamed(len(flow.get("steps") or ()), "the result"):
            served = for_requests(table, used, notes)
            needed = model.save(served, folder)
            shown_row = example(served, used, needed)
    is_positive = all(numpy.nanmin(it.values) >= 0 for it in series)
    lags = Lags.of(step, horizon, steps - horizon)
    forecaster = Forecaster(used.names, kind, step, lags, levels, is_positive)
    target = Target(used.target, "regression", settings["metric"] or "mae")
    # The first seconds go into loading the libraries.
    rows = ROWS_EACH_SECOND * math.floor(settings["time"] - 3) if settings["time"] else ROWS_UNTIMED
    rows = ROWS[0] if settings["draft_only"] else int(numpy.clip(rows, *ROWS))
    found = tabulate(forecaster, series, target, rows, int(flow.get("seed") or 0))
    found.file = written(flow, reasons)
    found.report["rows"]["source"] = table.source.rows
    found.report |= {
        "problem": "forecast",
        "target": target.name,
        "metric": target.metric,
        "classes": None,
        "warnings": warnings
        + [{"column": used.time, "kind": "times", "message": it} for it in said],
        "notes": notes + found.report["notes"],
        "needed": needed,
        "example": shown_row,
        "forecast": {
            "horizon": horizon,
            "frequency": str(step),
            "time_column": used.time,
            "series_columns": used.series,
            "series": len(series),
            "history": lags.lookback,
            "quantiles": levels,
        },
    }
    return found
