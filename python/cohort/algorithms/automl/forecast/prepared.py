"""Runs a forecast's flow (a list of data preparation steps), which is generated or supplied by the user. Then
builds the rows for the model search from the resulting series.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy

from ....files import InputError, format_count, format_list, format_value
from ....flows import model
from ....flows.engine import SOURCE, StepRunner, attribute_errors, read_source, start
from ....flows.settings import Settings
from ....flows.table import FlowTable
from ....monitor.tables import literal
from ....reading import Frame, zones
from ....reading.database import NUMERIC_TYPES, quoted
from ..draft import FlowDrafter, format_flow, parse_column_names
from ..features import MAX_CATEGORIES, FeatureEncoder
from ..loading import LabeledRows
from ..mixing import select_greedily
from ..prepared import PreparedData, open_sources
from ..target import CLASSIFICATION_METRICS, Target
from . import columns, frequency
from .columns import ForecastColumns
from .example import example_request, example_rows
from .forecaster import Forecaster, soft_log
from .frequency import DAY, Frequency, format_time
from .known import KnownColumn
from .lags import MIN_RECENT_VALUES, ForecastQueries, LagFeatures, LagFeaturizer
from .recent import keep_recent_rows
from .rows import min_series_length, split_series, true_values
from .series import Series, describe_series

# The number of training rows scales with the job's time limit, within a fixed range.
ROWS_PER_SECOND = 1000
ROW_COUNT_RANGE = (8000, 400_000)
ROWS_WITHOUT_TIME_LIMIT = 40_000
MAX_QUANTILES = 20
# The table reader treats `2024-01` as a string.
MONTH_PATTERN = r"[12]\d{3}-(0[1-9]|1[0-2])"


@dataclass
class ForecastSplit:
    queries: ForecastQueries
    lagged: LagFeatures
    # In the target's units.
    truth: Any
    # The time of each origin in `queries`.
    origin_times: Any

    @property
    def normalized_truth(self) -> Any:
        return (self.truth - self.lagged.level) / self.lagged.spread

    def where(self, mask: numpy.ndarray) -> ForecastSplit:
        queries = replace(
            self.queries, which=self.queries.which[mask], steps=self.queries.steps[mask]
        )
        lagged = LagFeatures(**{name: it[mask] for name, it in vars(self.lagged).items()})
        return ForecastSplit(queries, lagged, self.truth[mask], self.origin_times)


@dataclass(kw_only=True)
class PreparedSeries(PreparedData):
    """Search data whose labels are corrections to a base forecast. The validation and test splits also hold the
    true values.
    """

    forecaster: Forecaster
    series: list[Series]
    validation: ForecastSplit
    tested: ForecastSplit


def parse_quantiles(text: str) -> list[float]:
    try:
        levels = sorted({round(float(it), 6) for it in text.strip("[]").split(",")})
    except ValueError:
        levels = []

    if not 0 < len(levels) <= MAX_QUANTILES or not all(0 < it < 1 for it in levels):
        raise InputError(
            f"the quantiles are {format_value(text)}, expected up to {MAX_QUANTILES} numbers between 0 and 1, "
            "such as 0.1,0.5,0.9"
        )
    return levels


def check(settings: Mapping[str, Any], paths: Mapping[str, Path], flow: Settings) -> None:
    unsupported_options = [f"`{it}`" for it in ("split_time", "split_group") if settings[it]]
    unsupported_options += ["a test table"] * ("test" in paths)
    unsupported_options += [
        "the flow's `split` step" for it in flow.get("steps") or () if it.get("type") == "split"
    ]

    if unsupported_options:
        raise InputError(
            f"a forecast is tested on the last steps of each series: remove {unsupported_options[0]}"
        )
    if (
        settings["problem"] not in (None, "regression")
        or settings["metric"] in CLASSIFICATION_METRICS
    ):
        raise InputError(
            "a forecast predicts numbers, not classes: its metric must be mae, rmse, mse or r2"
        )


def draft_forecast_flow(table: FlowTable, settings: Mapping[str, Any]) -> FlowDrafter:
    draft = FlowDrafter(table, settings)
    may_be_numbers = [table.target, *parse_column_names(table, settings["known"])]
    for column in table.source.layout["columns"]:
        name = column["name"]
        majority_type = column.get("usual")
        is_time = majority_type in columns.TIME_TYPES and settings["time_column"] in ("", name)
        if column.get("doubt") and (
            majority_type in NUMERIC_TYPES if name in may_be_numbers else is_time
        ):
            kind = majority_type if is_time else "number"
            reason = "A few cells do not match the column type."
            draft.add(reason, "convert", columns=[name], to=kind, invalid="missing")
            draft.warn(name, "type", f"has cells that are treated as missing: {column['doubt']}")

    text_columns = [it for it in draft.features("text") if settings["time_column"] in ("", it)]
    if settings["time_column"] or not draft.features(*columns.TIME_TYPES):
        are_months = draft.aggregate_sample(
            lambda it: f"bool_and(regexp_full_match({it}, '{MONTH_PATTERN}'))", text_columns
        )
        for name in filter(are_months.__getitem__, text_columns):
            day = f"CAST(left({quoted(name)}, 7) || '-01' AS DATE)"
            draft.add(
                "A month is represented by its first day.", "formula", name=name, expression=day
            )

    draft.add("Excluded as requested.", "drop", columns=draft.ignored_columns)
    return draft


def serving_table(
    table: FlowTable, forecast_columns: ForecastColumns, notes: list[str]
) -> FlowTable:
    """Restricts the table to the forecast's columns, all of which a request must supply."""
    table.show({name: table.column(name) for name in forecast_columns.names})
    if table.unservable_reason:
        notes.append(
            f"the flow cannot prepare a request ({table.unservable_reason}), so requests must match its "
            f"output, with the columns {format_list(forecast_columns.names)}"
        )
        text_columns = {
            name: replace(it, sql=zones.text_output_sql(it)) for name, it in table.columns.items()
        }
        path = table.db.new_file("csv")
        table.db.all(
            f"COPY ({Frame(table.sql, text_columns, 0).named()}) TO {literal(str(path))} (HEADER)"
        )
        source_options = {
            "header": True,
            "types": {name: it.type for name, it in table.columns.items()},
        }
        frame = read_source(table.db, {SOURCE: source_options}, SOURCE, path)
        table = start(table.db, {}, {SOURCE: frame})

    table.target = None
    return table


def read(
    table: FlowTable,
    forecast_columns: ForecastColumns,
    requested_frequency: str,
    horizon: int,
    sums_values: bool,
) -> tuple[Frequency, list[Series], list[KnownColumn], list[str]]:
    """Returns the frequency, the series, the known columns, and warnings about rows that were merged, moved or
    dropped.
    """

    def read_with_frequency(is_local: bool) -> tuple[Frequency, Any]:
        observations = columns.read(table, forecast_columns, is_local)
        if conflict := observations.describe_conflict():
            raise InputError(
                f"{conflict}: {columns.suggest_series_columns(table, forecast_columns)}"
            )
        times = [numpy.unique(it) for it in observations.split(observations.times)]
        return frequency.infer_frequency(
            times, requested_frequency, forecast_columns.time
        ), observations

    # Start with local clock times.
    step, observations = read_with_frequency(True)
    # Sub-daily steps are regular in UTC, whereas days follow the local clock.
    uses_utc = bool(table.column(forecast_columns.time).offset) and step.length < DAY
    if uses_utc:
        step, observations = read_with_frequency(False)

    series, messages = observations.series(step, sums_values=sums_values)
    known_columns = []
    used_rows = len(observations.times)
    if forecast_columns.known:
        known_rows = columns.read_known(table, forecast_columns, not uses_utc)
        series = known_rows.attach(series, step, horizon)
        known_columns = known_rows.columns
        # Rows without a target are expected here, because they carry the future values.
        used_rows = len(known_rows.times)

    if missing := table.rows - used_rows:
        messages.append(
            f"the time or the target is missing in {format_count(missing, 'row')}: these rows are dropped"
        )
    if gaps := sum(int(numpy.isnan(it.values).sum()) for it in series):
        steps = sum(len(it.values) for it in series)
        messages.append(
            f"{gaps:,} of {steps:,} steps have no value, and are treated as unknown: if they mean 0, add rows with 0"
        )
    return step, series, known_columns, messages


def build_search_data(
    forecaster: Forecaster, series: list[Series], target: Target, row_budget: int, seed: int
) -> PreparedSeries:
    lags = forecaster.lags
    (*names, time, _) = forecaster.columns
    splits = split_series(series, lags, row_budget, seed)

    if not len(splits.test.owners):
        longest_series = max(series, key=lambda it: len(it.values))
        known_indices = numpy.flatnonzero(~numpy.isnan(longest_series.values))
        gap_index = (
            len(known_indices)
            - 2
            - numpy.diff(known_indices)[::-1][: lags.horizon + MIN_RECENT_VALUES].argmax()
        )
        before, after = map(
            format_time,
            longest_series.times(forecaster.frequency, known_indices[gap_index : gap_index + 2]),
        )
        raise InputError(
            f"{describe_series(longest_series.key)} has no value between {before} and {after}, so its end cannot be "
            "tested: fix these timestamps, or remove the rows after the gap"
        )

    def build_split(queries: ForecastQueries, is_test: bool = False) -> ForecastSplit:
        if len(queries.which):
            anchors, anchored = numpy.array([(it.anchor, it.anchored) for it in series])[
                queries.owners
            ].T
            origin_times = forecaster.frequency.times(anchors, queries.origins - anchored)
            lagged = forecaster.featurize(series, queries)
            split = ForecastSplit(queries, lagged, true_values(series, queries), origin_times)
            # A constant series is always forecast at its level, so it is useless for training.
            mask = ~numpy.isnan(split.truth) & (is_test | (split.lagged.spread > 0))
            if mask.any():
                return split.where(mask)
        raise InputError(
            f"{format_value(target.name)} has too few consecutive non-constant values for training, validation "
            "and testing: add earlier rows, or lower --horizon"
        )

    train = build_split(splits.train)
    validation = build_split(splits.validation)
    test_split = build_split(splits.test, True)

    # Fit the base forecast, a blend of the simple forecasts, on at most 10,000 rows.
    forecaster.bend = bend = 1.0 if target.metric == "mae" else 10.0
    errors = (train.lagged.guesses - train.normalized_truth[:, None])[
        :: 1 + len(train.truth) // 10_000
    ]
    loss = numpy.log1p if target.metric == "mae" else lambda it: soft_log(it, 3) ** 2
    forecaster.weights = select_greedily(
        errors.T.copy(), lambda it: loss(abs(it)).mean(), 12
    ).tolist()

    longest = sorted(range(len(series)), key=lambda index: -splits.ends[index])[:MAX_CATEGORIES]
    codes = numpy.full(len(series), numpy.nan)
    codes[longest] = range(len(longest))
    matrices = [
        forecaster.features(it.lagged, codes[it.queries.owners[it.queries.which]])
        for it in (train, validation, test_split)
    ]

    labels = numpy.hstack(
        [
            soft_log(it.normalized_truth - forecaster.start(it.lagged), bend)
            for it in (train, validation)
        ]
    )
    # Clip outliers: a nearly constant series that starts moving can be millions of spreads from its level.
    forecaster.limits = numpy.quantile(labels, [0.001, 0.999]).clip(-5 * bend, 5 * bend).tolist()

    series_column = matrices[0].shape[1] - 1
    known_start = series_column - train.lagged.known.shape[1]
    history_width = known_start - train.lagged.future.shape[1]
    features_by_column = {
        target.name: [*range(history_width)],
        time: [*range(history_width, known_start)],
    }
    categories: list[list[str] | None] = [None] * known_start
    for column in forecaster.known:
        first_feature = len(categories)
        categories += column.feature_categories
        features_by_column[column.name] = [*range(first_feature, len(categories))]
    categories.append([json.dumps(series[index].key) for index in longest])

    train_value_count = sum(
        int((~numpy.isnan(it.values[:end])).sum())
        for it, end in zip(series, splits.ends, strict=True)
    )
    report: Settings = {
        "rows": {"train": train_value_count, "test": len(test_split.truth)},
        "notes": [],
    }
    if len(splits.test.owners) < len(series):
        is_short = [end == len(it.values) for it, end in zip(series, splits.ends, strict=True)]
        reason = (
            "the others are too short"
            if sum(is_short) + len(splits.test.owners) == len(series)
            else "a sample"
        )
        report["notes"].append(
            f"the test set covers {len(splits.test.owners):,} of the {len(series):,} series ({reason})"
        )

    return PreparedSeries(
        target,
        # The flow's text, which the caller fills in.
        "",
        report,
        FeatureEncoder(categories),
        # A forecast has no classes.
        None,
        LabeledRows(numpy.vstack(matrices[:2]), labels.clip(*forecaster.limits)),
        LabeledRows(matrices[2], numpy.zeros(len(test_split.truth))),
        # Split by time: training rows get time rank 0, and validation rows rank 1.
        "time",
        numpy.repeat([0, 1], [len(train.truth), len(validation.truth)]),
        features_by_column | ({", ".join(names): [series_column]} if len(series) > 1 else {}),
        forecaster=forecaster,
        series=series,
        validation=validation,
        tested=test_split,
    )


def check_length(series: Sequence[Series], step: Frequency, horizon: int) -> int:
    """Checks that the longest series is long enough for the horizon, and returns its length."""
    longest = max(series, key=lambda it: len(it.values))
    if (steps := len(longest.values)) < min_series_length(horizon):
        # The inverse of `min_series_length`.
        max_horizon = min(steps // 3, (steps - 12) // 2)
        subject = (
            f"{describe_series(longest.key)}, the longest," if len(series) > 1 else "the series"
        )
        raise InputError(
            f"{subject} has {format_count(steps, 'step')} of {step}, expected at least "
            f"{min_series_length(horizon):,} for a horizon of {horizon:,}: add earlier rows"
            + f", or lower --horizon to {max_horizon:,}"
            * (max_horizon > 0)
        )
    return steps


def prepare_forecast(
    settings: Mapping[str, Any],
    paths: Mapping[str, Path],
    folder: Path,
    flow: Settings,
    may_sample: Callable[[], bool] = lambda: True,
) -> PreparedData:
    check(settings, paths, flow)
    horizon = settings["horizon"]
    levels = parse_quantiles(settings["quantiles"])
    notes = list[str]()
    reasons = list[str]()
    warnings = list[Settings]()

    with open_sources(flow, paths, folder, notes) as (db, frames):
        table = start(db, flow, frames)
        if settings["flow"]:
            for number, step_notes in StepRunner(table, list(flow.get("steps") or ())):
                notes += [f"step {number}: {it}" for it in step_notes]
        else:
            draft = draft_forecast_flow(table, settings)
            flow = flow | {"steps": draft.steps}
            reasons = draft.reasons
            warnings = draft.warnings

        forecast_columns = columns.find_columns(table, settings)
        recent_rows, size_messages = keep_recent_rows(table, forecast_columns, horizon, may_sample)
        step, series, known_columns, messages = read(
            recent_rows, forecast_columns, settings["frequency"], horizon, settings["sum_values"]
        )
        messages += size_messages
        steps = check_length(series, step, horizon)
        time_type = table.column(forecast_columns.time).type
        notes.append(
            f"the forecast has {format_count(horizon, 'step')} of {step}, for {len(series):,} series"
        )
        if unused_columns := [it for it in table.columns if it not in forecast_columns.names]:
            notes.append(
                f"the forecast does not use {format_list(unused_columns)}: add a column to --known if its "
                "future values are known in advance"
            )
        if known_columns:
            notes.append(
                f"the scores assume exact future values of {format_list(forecast_columns.known)}; a request "
                f"supplies them in {format_count(horizon, 'row')} per series with an empty target"
            )

        with attribute_errors(len(flow.get("steps") or ()), "the result"):
            request_table = serving_table(table, forecast_columns, notes)
            required_columns = model.save(request_table, folder)
            example_row = example_request(request_table, forecast_columns, required_columns)

    is_positive = all(numpy.nanmin(it.values) >= 0 for it in series)
    lags = LagFeaturizer.of(step, horizon, steps - horizon)
    forecaster = Forecaster(
        forecast_columns.history_names,
        time_type,
        step,
        lags,
        levels,
        is_positive,
        known=known_columns,
        sums_values=settings["sum_values"],
    )
    target = Target(forecast_columns.target, "regression", settings["metric"] or "mae")

    # Allow a few seconds for loading the libraries.
    row_budget = (
        ROWS_PER_SECOND * math.floor(settings["time"] - 3)
        if settings["time"]
        else ROWS_WITHOUT_TIME_LIMIT
    )
    row_budget = (
        ROW_COUNT_RANGE[0]
        if settings["draft_only"]
        else int(numpy.clip(row_budget, *ROW_COUNT_RANGE))
    )
    data = build_search_data(forecaster, series, target, row_budget, int(flow.get("seed") or 0))

    data.file = format_flow(flow, reasons)
    data.report["rows"]["source"] = table.source.rows
    data.report |= {
        "problem": "forecast",
        "target": target.name,
        "metric": target.metric,
        "classes": None,
        "warnings": warnings
        + [{"column": forecast_columns.time, "kind": "times", "message": it} for it in messages],
        "notes": notes + data.report["notes"],
        "needed": required_columns,
        "example": example_row,
        "forecast": {
            "horizon": horizon,
            "frequency": str(step),
            "time_column": forecast_columns.time,
            "series_columns": forecast_columns.series,
            "known_columns": forecast_columns.known,
            "series": len(series),
            "history": lags.lookback,
            "quantiles": levels,
        },
    }
    if known_columns and (rows := example_rows(example_row, forecaster)):
        data.report["example_rows"] = rows
    return data
