"""Compares a monitoring window's dates, predictions and features with the baseline's.

Features are the output of the model's flow (its preprocessing steps). Profiles that the baseline lacks come from
the monitor's first run. If an earlier release created the baseline, these checks raise no alarm.
"""

import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from ..files import InputError, format_list
from . import constraints, datasets, dates, drift
from .constraints import CheckResult
from .drift import Drift
from .job import Job, Json
from .profile import ColumnProfile
from .watch import PREDICTION_COLUMNS, MonitoredRows, Profiles, profiles_from_json, profiles_to_json

MIN_REFERENCE_ROWS = 100
# CSV and JSON write the same score with different numbers of digits.
SCORE_TOLERANCE = 2e-6
# A column's baseline profile, its window profile, and the drift between them.
ProfileComparison = tuple[ColumnProfile | None, ColumnProfile, Drift | None]


def load_reference_statistics(job: Job) -> Json:
    """Loads the `watched` statistics of the run that fills the gaps in the baseline."""
    if (uri := job.get("reference_uri")) is None:
        return {}
    try:
        file = datasets.local_path(job, f"{uri}/statistics.json", is_required=False)
        return dict(json.loads(file.read_text())["watched"])
    except (InputError, ValueError, KeyError) as error:
        job.note(
            f"The first run's files cannot be read, so this run becomes the reference: {error}"
        )
        return {}


def drift_from_bounds(
    bounds: Sequence[ColumnProfile], new: ColumnProfile, method: str
) -> Drift | None:
    if len(new.points) and all(len(it.points) for it in bounds):
        return drift.drift_outside_bounds(bounds, new, SCORE_TOLERANCE)

    drifts = [drift.measure_drift(it, new, method) for it in bounds]
    if drifts[0] and drifts[-1] and len(bounds) > 1:
        first, last = (it.categories for it in bounds)
        mean_counts = {k: (first.get(k, 0) + last.get(k, 0) + 1) // 2 for k in first | last}
        drifts.append(drift.measure_drift(replace(bounds[0], categories=mean_counts), new, method))
    return min(filter(None, drifts), key=lambda it: it.distance, default=None)


@dataclass
class WindowCheck:
    """Compares a window with the baseline."""

    rows: MonitoredRows
    # The baseline's `watched` statistics, which are empty if an earlier release created it.
    baseline_watched: Json
    # The first window's `watched` statistics.
    first: Json
    rules: Json
    # The times of the first and the last request.
    period: tuple[float, float] | None
    tests: list[CheckResult] = field(default_factory=list)
    # Tests that are reported but raise no alarm.
    advice: list[CheckResult] = field(default_factory=list)
    compared: list[ProfileComparison] = field(default_factory=list)
    # This window's `watched` statistics.
    found: Json = field(default_factory=dict)
    # The baseline profiles of date columns that have moved forward with the current time.
    shifted_dates: Profiles = field(default_factory=dict)

    @property
    def job(self) -> Job:
        return self.rows.job

    def baseline_profiles(self, section: str) -> Profiles:
        return profiles_from_json(self.baseline_watched.get(section) or self.first.get(section))

    def keep(self, section: str, profiles: Profiles, names: Sequence[str]) -> bool:
        """Stores one section's profiles for later windows, and returns whether they can be compared.

        If there is nothing to compare them with, `names` are marked as untested.
        """
        self.found[section] = self.first.get(section) or profiles_to_json(profiles)
        if self.baseline_profiles(section) or not profiles:
            return bool(profiles)

        reason = "missing from the baseline; recreate the baseline"
        if self.job.get("end_time") and self.rows.table.rows >= MIN_REFERENCE_ROWS:
            self.job.is_reference = True
            reason = "missing from the baseline; later windows are compared with this one"
        else:
            del self.found[section]
        self.job.untested |= dict.fromkeys(names, reason)
        return False

    def add(
        self, section: str, name: str, compared: ProfileComparison, feature: Json, text: str = ""
    ) -> CheckResult | None:
        (old, new, measured_drift), options = (
            compared,
            constraints.feature_options(self.rules, feature),
        )
        self.compared.append(compared)
        if measured_drift is None:
            return None

        if section in ("dates", "amounts"):
            self.job.untested.pop(name, None)
        if options["emit_metrics"] == "Enabled":
            # A feature must not overwrite the metric of a column with the same name.
            metrics = self.job.metrics
            key = f"feature_baseline_drift_{name}"
            if section == "answers" or key not in metrics:
                metrics[key] = max(measured_drift.distance, metrics.get(key, 0))
        if "Disabled" in (options["evaluate_constraints"], options["perform_comparison"]):
            return None

        test = constraints.drift_test(name, options, old, new, measured_drift, text)
        test.violation.check = {
            "answers": "answer_drift_check",
            "features": "feature_drift_check",
        }.get(section, test.violation.check)
        # Rank features lower, because many can derive from one column, and the monitor's record lists only the top
        # violations.
        test.violation.weight -= section == "features"
        if not self.baseline_watched.get(section) and section not in self.first.get(
            "of_baseline", ()
        ):
            test.violation.description += " It is compared with the first window."
        if not self.baseline_watched:
            test.violation.description += " To get an alarm, recreate the baseline."

        # Files have no request times, so their dates cannot be compared with the current time.
        can_alarm = self.baseline_watched and (section != "dates" or self.period)
        (self.tests if can_alarm else self.advice).append(test)
        return test

    def method(self, feature: Json) -> str:
        return str(constraints.feature_options(self.rules, feature)["categorical_drift_method"])

    def run(
        self,
        column_constraints: dict[str, Json],
        unprofiled_columns: Sequence[str],
        prediction_error: str,
    ) -> None:
        """Checks dates and amounts, then predictions and features.

        Takes the constraints by column name, the columns that the ordinary drift tests could not compare, and the
        reason, if any, why predictions could not be read.
        """
        self.found = {"made_at": time.time(), **self.first, "hidden": self.rows.hidden}
        self.dates({it: column_constraints[it] for it in unprofiled_columns})

        amounts = self.rows.amounts(unprofiled_columns)
        if self.keep("amounts", amounts, list(amounts)):
            for name, old, new in matching_profiles(self.baseline_profiles("amounts"), amounts):
                self.add(
                    "amounts",
                    name,
                    (old, new, drift.measure_drift(old, new, "")),
                    column_constraints[name],
                )

        # A plain table checked against a monitor's baseline has no predictions and no flow.
        watched_endpoint = self.job.get("watched_endpoint")
        if watched_endpoint or PREDICTION_COLUMNS["class"] in self.rows.table.columns:
            self.answers(
                "(answers)" if "answers" in column_constraints else "answers", prediction_error
            )
        if watched_endpoint and self.rows.model.get("has_features"):
            self.features(column_constraints)

    def dates(self, column_constraints: dict[str, Json]) -> None:
        new_profiles = {
            it: self.rows.date(it) for it in self.rows.times if it in column_constraints
        }
        if not self.keep("dates", new_profiles, list(new_profiles)):
            return

        now = time.time()
        window_times = dates.WindowTimes(
            (self.baseline_watched or self.first).get("made_at", now), *(self.period or (now, now))
        )
        for name, old, new in matching_profiles(self.baseline_profiles("dates"), new_profiles):
            options = constraints.feature_options(self.rules, column_constraints[name])
            parse_problem = self.rows.times[name].get("doubt")
            is_strict = (
                options["evaluate_constraints"] == "Enabled"
                and options["datatype_check_threshold"] == 1
            )
            if (
                parse_problem
                and is_strict
                and name not in self.rows.hidden
                and self.baseline_watched
                and len(old.points)
            ):
                text = f"Not all values are dates: {parse_problem}."
                self.tests.append(
                    CheckResult(constraints.violation(name, "data_type_check", text, 0), True)
                )

            if len(old.points) and len(new.points):
                measured_drift, has_advanced = dates.date_drift(old, new, window_times)
                text = dates.describe_change(old, new)
                text += " Elapsed time does not account for this shift." if self.period else ""
                old.is_time = new.is_time = True
                self.add("dates", name, (old, new, measured_drift), column_constraints[name], text)
                if has_advanced and measured_drift.distance <= constraints.drift_threshold(
                    options, new
                ):
                    self.shifted_dates[name] = old

        if self.shifted_dates:
            self.job.note(
                f"The dates in {format_list(list(self.shifted_dates))} have advanced in line with elapsed time."
            )

    def answers(self, name: str, prediction_error: str) -> None:
        old_profiles = self.baseline_profiles("answers")
        feature = self.rules.get("answers", {})
        new_profiles = self.rows.answers(like=old_profiles)
        if not new_profiles:
            self.job.untested[name] = prediction_error or "they were not captured"
        elif prediction_error:
            self.job.note(f"Some predictions were skipped: {prediction_error}.")
        if not self.keep("answers", new_profiles, [name]):
            return

        if len(old_profiles) == len(new_profiles) == 1:
            # Match the two profiles regardless of name. If all scores on one side happen to be integers, they are
            # profiled as classes instead.
            new_profiles = dict(zip(old_profiles, new_profiles.values(), strict=True))
        synthetic_profiles = profiles_from_json(
            (self.baseline_watched or self.first).get("mixed_answers")
        )

        def compare_profiles(profiles: Profiles) -> Iterator[tuple[str, ProfileComparison]]:
            for section, old, new in matching_profiles(old_profiles, profiles):
                bounds = (
                    [old, synthetic_profiles[section]] if section in synthetic_profiles else [old]
                )
                new = replace(new, name=f"{name}: {section}", subject=name)
                yield section, (old, new, drift_from_bounds(bounds, new, self.method(feature)))

        comparisons = dict(compare_profiles(new_profiles))
        if not any(it for *_, it in comparisons.values()):
            reason = (
                "they are free text" if comparisons else "their format differs from the baseline"
            )
            self.job.untested[name] = reason

        tests = {
            section: self.add("answers", name, it, feature) for section, it in comparisons.items()
        }
        exceeded_tests = {
            section: it
            for section, it in tests.items()
            if it and it.is_exceeded and it in self.tests
        }

        # If the drift disappears with the baseline's dates, elapsed time caused it, so raise no alarm.
        if exceeded_tests and (
            backdated_profiles := self.predict_with_baseline_dates(old_profiles)
        ):
            for section, (old, new, measured_drift) in compare_profiles(backdated_profiles):
                options = constraints.feature_options(self.rules, feature)
                backdated_test = measured_drift and constraints.drift_test(
                    name, options, old, new, measured_drift
                )
                if (
                    section in exceeded_tests
                    and backdated_test
                    and not constraints.significant_violations([backdated_test])
                ):
                    exceeded_tests[
                        section
                    ].violation.description += " This change is only due to elapsed time."
                    self.tests.remove(exceeded_tests[section])
                    self.advice.append(exceeded_tests[section])

    def predict_with_baseline_dates(self, like: Profiles) -> Profiles:
        """Profiles the predictions that the model would make if the rows had the baseline's dates.

        Returns an empty dict if the dates have not advanced.
        """
        date_columns = [it for it in self.rows.inputs()[0] if it in self.shifted_dates]
        if not date_columns or not self.job.get("watched_endpoint"):
            return {}

        old = self.shifted_dates[date_columns[0]]
        sample = self.rows.sample()
        baseline_times = np.random.default_rng(0).choice(
            old.points, len(sample), p=old.weights / old.weights.sum()
        )
        window_times = [
            dates.parse_timestamp(it[self.rows.clean(date_columns[0])]) for it in sample
        ]
        shifts = [
            0.0 if now is None else float(then - now)
            for then, now in zip(baseline_times, window_times, strict=True)
        ]

        backdated_rows = replace(self.rows, times={it: self.rows.times[it] for it in date_columns})
        try:
            return backdated_rows.answers(backdated_rows.build_request_rows(sample, shifts), like)
        except InputError as error:
            self.job.note(
                f"It is not known whether the dates have changed the predictions: {error}"
            )
            return {}

    def features(self, column_constraints: dict[str, Json]) -> None:
        old_profiles = self.baseline_profiles("features")
        feature = self.rules.get("flow", {})
        group_label = "the flow's features"
        try:
            new_profiles, time_dependent = self.rows.features(
                old_profiles, bool(self.shifted_dates) or not self.baseline_profiles("dates")
            )
        except InputError as error:
            self.job.untested[group_label] = str(error)
            return

        if not self.keep("features", new_profiles, [group_label]):
            return
        if missing_features := sorted(old_profiles.keys() - new_profiles.keys()):
            self.job.untested |= dict.fromkeys(
                missing_features, "the flow no longer produces this feature"
            )
        if time_dependent:
            self.job.note(
                f"The features {format_list(time_dependent)} advance with the dates, which are tested instead."
            )

        for name, old, new in matching_profiles(old_profiles, new_profiles):
            if name not in time_dependent:
                measured_drift = drift_from_bounds([old], new, self.method(feature))
                # A check disabled for a column is also disabled for the feature with the same name.
                rules = feature or column_constraints.get(name, {})
                labelled_profile = replace(new, name=f"{name} (feature)", subject=name)
                self.add("features", name, (old, labelled_profile, measured_drift), rules)
                if measured_drift is None and name not in column_constraints and new.present:
                    self.job.untested[name] = "this flow feature is an id or free text"


def matching_profiles(
    old: Profiles, new: Profiles
) -> Iterator[tuple[str, ColumnProfile, ColumnProfile]]:
    return ((name, it, new[name]) for name, it in old.items() if name in new)
