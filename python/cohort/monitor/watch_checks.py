"""Compares the dates, the answers and the features of a window with those of the baseline.

What a baseline lacks comes from the monitor's first run. If an earlier release made the baseline,
these checks raise no alarm.
"""

import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from ..files import Refusal, listed
from . import constraints, datasets, dates, drift
from .constraints import Test
from .drift import Drift
from .job import Job, Json
from .profile import Profile
from .watch import ANSWERS, Profiles, Rows, entries, loaded

LEAST_REFERENCE_ROWS = 100
# The same score is written with more or fewer digits in CSV and in JSON.
PRECISION = 2e-6
# A column in the baseline and in the window, and their difference.
Compared = tuple[Profile | None, Profile, Drift | None]


def reference(job: Job) -> Json:
    """`watched` of the run that has supplied what the baseline lacks."""
    if (uri := job.get("reference_uri")) is None:
        return {}
    try:
        file = datasets.local(job, f"{uri}/statistics.json", is_patient=False)
        return dict(json.loads(file.read_text())["watched"])
    except (Refusal, ValueError, KeyError) as error:
        job.note(f"The files of the first run cannot be read, so this one takes its place: {error}")
        return {}


def difference(bounds: Sequence[Profile], new: Profile, method: str) -> Drift | None:
    if len(new.points) and all(len(it.points) for it in bounds):
        return drift.outside(bounds, new, PRECISION)
    found = [drift.between(it, new, method) for it in bounds]
    if found[0] and found[-1] and len(bounds) > 1:
        first, last = (it.categories for it in bounds)
        middle = {k: (first.get(k, 0) + last.get(k, 0) + 1) // 2 for k in first | last}
        found.append(drift.between(replace(bounds[0], categories=middle), new, method))
    return min(filter(None, found), key=lambda it: it.distance, default=None)


@dataclass
class Check:
    """Compares a window with the baseline."""

    rows: Rows
    # `watched` of the baseline, which is empty if an earlier release made it; and that of the first
    # window.
    own: Json
    first: Json
    rules: Json
    # The times of the first and the last request.
    period: tuple[float, float] | None
    tests: list[Test] = field(default_factory=list)
    # Those that raise no alarm.
    advice: list[Test] = field(default_factory=list)
    compared: list[Compared] = field(default_factory=list)
    # `watched` of the window.
    found: Json = field(default_factory=dict)
    # The columns of dates that have advanced with the clock, with their profiles in the baseline.
    advanced: Profiles = field(default_factory=dict)

    @property
    def job(self) -> Job:
        return self.rows.job

    def before(self, part: str) -> Profiles:
        return loaded(self.own.get(part) or self.first.get(part))

    def keep(self, part: str, profiles: Profiles, names: Sequence[str]) -> bool:
        """Keeps a part for later windows.

        If there is nothing to compare it with, `names` are not tested.
        """
        self.found[part] = self.first.get(part) or entries(profiles)
        if self.before(part) or not profiles:
            return bool(profiles)
        why = "the baseline lacks this; make it again"
        if self.job.get("end_time") and self.rows.table.rows >= LEAST_REFERENCE_ROWS:
            self.job.is_reference = True
            why = "the baseline lacks this; later windows are compared with this one"
        else:
            del self.found[part]
        self.job.untested |= dict.fromkeys(names, why)
        return False

    def add(
        self, part: str, name: str, compared: Compared, feature: Json, text: str = ""
    ) -> Test | None:
        (old, new, found), chosen = compared, constraints.options(self.rules, feature)
        self.compared.append(compared)
        if found is None:
            return None
        if part in ("dates", "amounts"):
            self.job.untested.pop(name, None)
        if chosen["emit_metrics"] == "Enabled":
            # A column keeps its metric if a feature has its name.
            metrics, key = self.job.metrics, f"feature_baseline_drift_{name}"
            if part == "answers" or key not in metrics:
                metrics[key] = max(found.distance, metrics.get(key, 0))
        if "Disabled" in (chosen["evaluate_constraints"], chosen["perform_comparison"]):
            return None
        test = constraints.drift_test(name, chosen, old, new, found, text)
        test.violation.check = {
            "answers": "answer_drift_check",
            "features": "feature_drift_check",
        }.get(part, test.violation.check)
        # Many features can follow one column, and a record lists only the first violations.
        test.violation.weight -= part == "features"
        if not self.own.get(part) and part not in self.first.get("of_baseline", ()):
            test.violation.description += " It is compared with the first window."
        if not self.own:
            test.violation.description += " For an alarm, make the baseline again."
        # Files do not say when they were written, so their dates cannot be held against the clock.
        is_sure = self.own and (part != "dates" or self.period)
        (self.tests if is_sure else self.advice).append(test)
        return test

    def method(self, feature: Json) -> str:
        return str(constraints.options(self.rules, feature)["categorical_drift_method"])

    def run(self, ruled: dict[str, Json], blind: Sequence[str], lacks_answers: str) -> None:
        """`ruled`: the constraints of the columns.

        `lacks_answers`: why answers could not be read.
        """
        self.found = {"made_at": time.time(), **self.first, "hidden": self.rows.hidden}
        self.dates({it: ruled[it] for it in blind})
        amounts = self.rows.amounts(blind)
        if self.keep("amounts", amounts, list(amounts)):
            for name, old, new in pairs(self.before("amounts"), amounts):
                self.add("amounts", name, (old, new, drift.between(old, new, "")), ruled[name])
        # A table that is checked against a monitor's baseline has no answers and no flow.
        is_watched = self.job.get("watched_endpoint")
        if is_watched or ANSWERS["class"] in self.rows.table.columns:
            self.answers("(answers)" if "answers" in ruled else "answers", lacks_answers)
        if is_watched and self.rows.model.get("has_features"):
            self.features(ruled)

    def dates(self, ruled: dict[str, Json]) -> None:
        found = {it: self.rows.date(it) for it in self.rows.times if it in ruled}
        if not self.keep("dates", found, list(found)):
            return
        now = time.time()
        clock = dates.Clock(
            (self.own or self.first).get("made_at", now), *(self.period or (now, now))
        )
        for name, old, new in pairs(self.before("dates"), found):
            chosen, doubt = (
                constraints.options(self.rules, ruled[name]),
                self.rows.times[name].get("doubt"),
            )
            is_strict = (
                chosen["evaluate_constraints"] == "Enabled"
                and chosen["datatype_check_threshold"] == 1
            )
            if (
                doubt
                and is_strict
                and name not in self.rows.hidden
                and self.own
                and len(old.points)
            ):
                text = f"Not all values are dates: {doubt}."
                self.tests.append(
                    Test(constraints.violation(name, "data_type_check", text, 0), True)
                )
            if len(old.points) and len(new.points):
                distance, has_advanced = dates.between(old, new, clock)
                text = dates.change(old, new)
                text += " The clock does not explain that." if self.period else ""
                old.is_time = new.is_time = True
                self.add("dates", name, (old, new, distance), ruled[name], text)
                if has_advanced and distance.distance <= constraints.threshold(chosen, new):
                    self.advanced[name] = old
        if self.advanced:
            self.job.note(
                f"The dates of {listed(list(self.advanced))} have advanced with the clock."
            )

    def answers(self, name: str, lacks: str) -> None:
        before, feature = self.before("answers"), self.rules.get("answers", {})
        found = self.rows.answers(like=before)
        if not found:
            self.job.untested[name] = lacks or "they were not captured"
        elif lacks:
            self.job.note(f"Some answers were left out: {lacks}.")
        if not self.keep("answers", found, [name]):
            return
        if len(before) == len(found) == 1:
            # A score can happen to be a whole number in all rows of one side.
            found = dict(zip(before, found.values(), strict=True))
        mixed = loaded((self.own or self.first).get("mixed_answers"))

        def distances(profiles: Profiles) -> Iterator[tuple[str, Compared]]:
            for part, old, new in pairs(before, profiles):
                bounds = [old, mixed[part]] if part in mixed else [old]
                new = replace(new, name=f"{name}: {part}", subject=name)
                yield part, (old, new, difference(bounds, new, self.method(feature)))

        compared = dict(distances(found))
        if not any(it for *_, it in compared.values()):
            why = (
                "they are free text" if compared else "they have another form than for the baseline"
            )
            self.job.untested[name] = why
        tests = {part: self.add("answers", name, it, feature) for part, it in compared.items()}
        changed = {
            part: it for part, it in tests.items() if it and it.is_exceeded and it in self.tests
        }
        if changed and (earlier := self.with_earlier_dates(before)):
            for part, (old, new, distance) in distances(earlier):
                chosen = constraints.options(self.rules, feature)
                again = distance and constraints.drift_test(name, chosen, old, new, distance)
                if part in changed and again and not constraints.failed([again]):
                    changed[part].violation.description += " That is only because time has passed."
                    self.tests.remove(changed[part])
                    self.advice.append(changed[part])

    def with_earlier_dates(self, like: Profiles) -> Profiles:
        """The model's answers if the rows had the dates of the baseline.

        Empty if the dates have not advanced.
        """
        used = [it for it in self.rows.inputs()[0] if it in self.advanced]
        if not used or not self.job.get("watched_endpoint"):
            return {}
        old, sample = self.advanced[used[0]], self.rows.sample()
        drawn = np.random.default_rng(0).choice(
            old.points, len(sample), p=old.weights / old.weights.sum()
        )
        own = [dates.seconds(it[self.rows.clean(used[0])]) for it in sample]
        shifts = [
            0.0 if now is None else float(then - now) for then, now in zip(drawn, own, strict=True)
        ]
        advanced = replace(self.rows, times={it: self.rows.times[it] for it in used})
        try:
            return advanced.answers(advanced.sent(sample, shifts), like)
        except Refusal as error:
            self.job.note(f"It is not known whether the dates have changed the answers: {error}")
            return {}

    def features(self, ruled: dict[str, Json]) -> None:
        before, feature, all_of_them = (
            self.before("features"),
            self.rules.get("flow", {}),
            "the flow's features",
        )
        try:
            found, dated = self.rows.features(
                before, bool(self.advanced) or not self.before("dates")
            )
        except Refusal as error:
            self.job.untested[all_of_them] = str(error)
            return
        if not self.keep("features", found, [all_of_them]):
            return
        if gone := sorted(before.keys() - found.keys()):
            self.job.untested |= dict.fromkeys(gone, "the flow no longer makes this feature")
        if dated:
            self.job.note(
                f"The features {listed(dated)} advance with the dates, which are tested instead."
            )
        for name, old, new in pairs(before, found):
            if name not in dated:
                distance = difference([old], new, self.method(feature))
                # What is turned off for a column is off for the feature of its name.
                rules = feature or ruled.get(name, {})
                shown_as = replace(new, name=f"{name} (feature)", subject=name)
                self.add("features", name, (old, shown_as, distance), rules)
                if distance is None and name not in ruled and new.present:
                    self.job.untested[name] = "this feature of the flow is an id or free text"


def pairs(old: Profiles, new: Profiles) -> Iterator[tuple[str, Profile, Profile]]:
    return ((name, it, new[name]) for name, it in old.items() if name in new)
