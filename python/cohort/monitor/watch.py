"""Profiles what plain column statistics miss: dates, predictions and preprocessed features.

The features are the output of the model's flow (its preprocessing steps). `statistics.json` stores these profiles
under `watched`.
"""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ..files import InputError
from . import datasets, dates, payloads, probe
from .answers import Prediction, ResponseParser
from .job import Job, Json
from .profile import ColumnProfile, profile
from .tables import Cell, Table

# Columns added to captured rows. The NUL prefix avoids collisions with real column names.
PREDICTION_COLUMNS = {"class": "\0class", "score": "\0score"}
SAMPLE_ROWS = 2000
# This offset changes every component of a date and time.
DATE_SHIFT_SECONDS = 500 * dates.DAY + 7 * 3600 + 13 * 60 + 17
Profiles = dict[str, ColumnProfile]


def cells(prediction: Prediction) -> dict[str, Cell]:
    score = prediction.scores[-1] if 0 < len(prediction.scores) <= 2 else None
    label = prediction.label if prediction.is_class else None
    return {
        PREDICTION_COLUMNS["class"]: label,
        PREDICTION_COLUMNS["score"]: payloads.to_cell(score),
    }


def profiles_from_json(entries: Sequence[Json] | None) -> Profiles:
    return {str(it["name"]): ColumnProfile.from_json(it) for it in entries or ()}


@dataclass
class MonitoredRows:
    """The rows of a baseline, or of a window: the period that one monitor run covers."""

    job: Job
    # The data, without the label column.
    table: Table
    # The model's layout; empty if it has none.
    model: Json
    response_parser: ResponseParser
    # The cells exactly as they appear in the file, for a model without a layout.
    as_typed: Table | None = None
    # The date columns, by name.
    times: dict[str, Json] = field(default_factory=dict)
    # The text columns that actually hold dates or amounts, by name.
    hidden: dict[str, Json] = field(default_factory=dict)

    def detect_dates_and_amounts(
        self, known_columns: Mapping[str, Json] | None, is_legacy_baseline: bool = False
    ) -> None:
        """Finds the date and amount columns. `known_columns` lists the text columns that held them previously."""
        table = self.table
        if known_columns is None:
            known_columns = datasets.find_typed_text_columns(self.job, table, is_legacy_baseline)
        self.hidden = {
            name: column for name, column in known_columns.items() if name in table.columns
        }
        self.table = datasets.with_clean_columns(self.job, table, self.hidden)

        columns = {it: datasets.column_info(table, it) for it in table.columns} | self.hidden
        self.times = {
            name: column
            for name, column in columns.items()
            if (column.get("usual") or column["type"]) in datasets.TIME_TYPES
        }

    def clean(self, name: str) -> str:
        """Returns the name of the column that holds the normalized values of column `name`."""
        return (
            datasets.CLEAN_PREFIX + name
            if datasets.CLEAN_PREFIX + name in self.table.columns
            else name
        )

    def date(self, name: str) -> ColumnProfile:
        seconds = f"epoch(TRY_CAST({self.table.columns[self.clean(name)]} AS TIMESTAMPTZ))"
        return profile(self.job.database, self.table.source, seconds, name, "Fractional")

    def amounts(self, names: Sequence[str]) -> Profiles:
        db = self.job.database
        table = self.table
        return {
            name: profile(db, table.source, table.columns[self.clean(name)], name, "Fractional")
            for name in names
            if name in self.hidden and name not in self.times
        }

    def inputs(self) -> tuple[list[str], bool]:
        """Returns the model's input columns, and whether they are sent normalized and with names."""
        if names := datasets.model_columns(self.model, self.table.columns):
            return names, True
        return [it for it in self.table.columns if not it.startswith("\0")], False

    def sample(self) -> list[dict[str, Cell]]:
        db = self.job.database
        table = self.as_typed or self.table
        rows = [
            dict(zip(table.columns, it, strict=True))
            for it in db.rows(db.sample(table, SAMPLE_ROWS))
        ]
        # Shuffle, because a slow model receives only the first rows.
        return [rows[index] for index in np.random.default_rng(0).permutation(len(rows))]

    def build_request_rows(
        self, rows: Sequence[dict[str, Cell]], shifts: Sequence[float] = ()
    ) -> probe.Rows:
        """Extracts the model's input columns from these rows.

        `shifts` gives the number of seconds to add to each row's dates.
        """
        names, is_clean = self.inputs()
        columns = self.model["layout"]["columns"] if is_clean else ()
        typed_columns = {it["name"] for it in columns if it.get("type", "text") != "text"}

        def request_cell(row: dict[str, Cell], name: str, shift: float) -> Cell:
            if shift and name in self.times:
                column = self.times[name]
                date_format = None if name in typed_columns else column.get("date_format")
                return probe.shift_date(
                    row[self.clean(name)], shift, column | {"written": date_format}
                )
            return row[self.clean(name) if name in typed_columns else name]

        pairs = zip(rows, shifts or [0] * len(rows), strict=True)
        return [[request_cell(row, name, shift) for name in names] for row, shift in pairs]

    def ask(self, rows: probe.Rows, output_kind: str) -> list[Any]:
        names, is_clean = self.inputs()
        return probe.query_endpoint(self.job, names, rows, is_clean, output_kind)

    def answers(self, rows: probe.Rows | None = None, like: Profiles | None = None) -> Profiles:
        """Profiles the model's predictions for `rows`, or the captured predictions if `rows` is None."""
        table = self.table
        if rows is not None:
            self.response_parser.learn(responses := self.ask(rows, "answers"))
            try:
                table = self.job.database.build(
                    [cells(self.response_parser.read(it)) for it in responses]
                )
            except ValueError as error:
                raise InputError(str(error)) from None

        columns = {
            k: table.columns[it] for k, it in PREDICTION_COLUMNS.items() if it in table.columns
        }
        profiles = self.profile_columns(Table(table.source, columns, table.rows), like or {})
        return {name: it for name, it in profiles.items() if it.present}

    def features(self, like: Profiles, find_time_dependent: bool) -> tuple[Profiles, list[str]]:
        """Returns the profiles of the flow's features, and the features that change as time passes."""

        def fetch_features(rows: probe.Rows) -> list[dict[str, Cell]]:
            flat_rows = map(payloads.flatten, self.ask(rows, "features"))
            return [
                it if isinstance(it, dict) else datasets.with_positional_names(it)
                for it in flat_rows
            ]

        sample = self.sample()
        feature_rows = fetch_features(self.build_request_rows(sample))
        time_dependent = set[str]()
        if find_time_dependent and self.times.keys() & set(self.inputs()[0]):
            subsample = sample[:200]
            for original_row, shifted_row in zip(
                feature_rows,
                fetch_features(
                    self.build_request_rows(subsample, [DATE_SHIFT_SECONDS] * len(subsample))
                ),
                strict=False,
            ):
                time_dependent |= {
                    name for name, it in original_row.items() if shifted_row.get(name) != it
                }

        return self.profile_columns(self.job.database.build(feature_rows), like), sorted(
            time_dependent
        )

    def profile_columns(self, table: Table, like: Profiles) -> Profiles:
        return {
            name: profile(
                self.job.database,
                table.source,
                sql,
                name,
                like[name].type if name in like else "Unknown",
            )
            for name, sql in table.columns.items()
        }


def profiles_to_json(profiles: Profiles) -> list[Json]:
    return [it.to_json() for it in profiles.values()]


def build_baseline(rows: MonitoredRows, unprofiled_columns: Sequence[str]) -> Json:
    """Builds a baseline's `watched` statistics. `unprofiled_columns` lists the columns without a distribution."""
    job = rows.job
    statistics: Json = {"made_at": time.time(), "hidden": rows.hidden}
    statistics["dates"] = [rows.date(it).to_json() for it in unprofiled_columns if it in rows.times]
    statistics["amounts"] = profiles_to_json(rows.amounts(unprofiled_columns))
    if not job.get("watched_endpoint"):
        return statistics

    try:
        sample = rows.build_request_rows(rows.sample())
        statistics["answers"] = profiles_to_json(prediction_profiles := rows.answers(sample))
        job.counts["answers of the model"] = max(
            (it.present for it in prediction_profiles.values()), default=0
        )
        # Also profile the predictions for synthetic rows, which the model has not seen in training.
        statistics["mixed_answers"] = profiles_to_json(
            rows.answers(probe.synthesize_rows(sample), prediction_profiles)
        )
    except InputError as error:
        statistics.pop("answers", None)
        job.note(
            "The model cannot predict on the baseline, so its predictions are compared with those of "
            f"the first window: {error}"
        )

    if rows.model.get("has_features"):
        try:
            statistics["features"] = profiles_to_json(rows.features({}, False)[0])
        except InputError as error:
            job.note(f"The flow's features are compared with the first window: {error}")
    return statistics
