"""Judges a trained table model: adds the intervals, the scores of other splits and the check to its report."""

from __future__ import annotations

import math
import shlex
from dataclasses import replace
from typing import Any

import numpy

from ...files import format_count, format_value
from ...flows.settings import Settings
from .check import Comparison, compare, format_score, simple_baselines
from .clusters import merge_clusters
from .intervals import Bootstrap, Predictions, score_intervals
from .loading import LabeledRows
from .other_splits import OtherSplit, SplitProbe
from .structure import SplitCandidate
from .training import Training, TrainingResult

# A test with fewer independent rows or groups can miss a clear gain, so the validation rows get a say.
SMALL_TEST_CLUSTERS = 30
# The validation rows have guided the search, so they must meet a higher standard.
VALIDATION_CONFIDENCE = 0.999
# With fewer, an interval says little.
MIN_CLUSTERS = 5


def time_blocks(times: numpy.ndarray) -> Any:
    """Divides rows into runs of consecutive times, because errors that are close in time are alike."""
    block_count = max(SMALL_TEST_CLUSTERS, math.isqrt(len(times)))
    return times.argsort(kind="stable").argsort() * block_count // len(times)


def concatenate(first: Predictions, second: Predictions) -> Predictions:
    """Joins the answers for two sets of rows, and keeps their clusters apart."""
    clusters = [numpy.unique(it.clusters, return_inverse=True)[1] for it in (first, second)]
    return replace(
        first,
        labels=numpy.hstack([first.labels, second.labels]),
        values=numpy.concatenate([first.values, second.values]),
        guesses=None if first.guesses is None else numpy.hstack([first.guesses, second.guesses]),
        weights=numpy.hstack([it.weights / it.weights.mean() for it in (first, second)]),
        clusters=numpy.hstack([clusters[0], -1 - clusters[1]]),
    )


def describe_held_out_rows(candidate: SplitCandidate) -> str:
    column = format_value(candidate.name)
    return f"new values of {column}" if candidate.kind == "group" else f"later rows by {column}"


class Judge:
    def __init__(self, training: Training, result: TrainingResult) -> None:
        self.training = training
        self.data = training.rows
        self.metric = training.metric
        self.test_scores = result.report["test"]
        self.baselines = simple_baselines(training)
        self.other_splits: list[Settings] = []

        validation = training.answers(self.data.train, result.held, result.validation)
        self.validation = replace(
            validation, clusters=self.clusters_of(self.data.train)[result.held]
        )
        self.held = result.held
        test = training.answers(self.data.test, slice(None), result.test)
        self.test = replace(test, clusters=self.clusters_of(self.data.test))

    def clusters_of(self, rows: LabeledRows) -> Any:
        """Numbers the rows so that related rows have the same number."""
        context = rows.context
        clusters = rows.clusters()
        if "group" in context:
            return clusters

        for candidate in self.data.split_candidates:
            entities = context.get(candidate.field) if candidate.is_required else None
            if entities is not None and len(numpy.unique(entities)) >= MIN_CLUSTERS:
                return merge_clusters(entities, clusters)
        if "time" in context:
            return merge_clusters(time_blocks(context["time"]), clusters)
        return clusters

    def warn(self, kind: str, message: str) -> None:
        self.training.job.log(f"warning: {message}")
        self.data.report["warnings"].append({"column": "", "kind": kind, "message": message})

    def intervals(self) -> dict[str, list[float]]:
        rows = self.test
        count = rows.cluster_count
        if count < MIN_CLUSTERS and "group" in self.data.test.context:
            self.warn(
                "split",
                f"the test has only {format_count(count, 'group')}, so its scores and their intervals say little "
                "about other groups: add groups, or raise --test-fraction",
            )
        if count < 2:
            rows = replace(rows, clusters=numpy.arange(len(rows.labels)))

        intervals = score_intervals(rows)
        return {name: intervals[name] for name in self.test_scores if name in intervals}

    def add_other_split(
        self, entry: Settings, rows: Predictions, metric: str, message_parts: tuple[str, str]
    ) -> None:
        """Reports a second score. The message has it between the two parts."""
        bootstrap = Bootstrap(rows)
        values = bootstrap.metrics(rows).get(metric)
        if values is None or numpy.isnan(values[0]):
            return

        score = float(values[0])
        interval = bootstrap.interval(metric, values)
        message = format_score(score, interval).join(message_parts)
        scores = {"metric": metric, "score": score, "interval": interval, "message": message}
        self.other_splits.append(entry | scores)
        self.warn("duplicates" if entry["kind"] == "copies" else entry["kind"], message)

    def describe_test_score(self, metric: str) -> str:
        score = self.test_scores.get(metric)
        return f"the test {metric}" + ("" if score is None else f" of {score:.4g}")

    def report_split(self, split: OtherSplit) -> None:
        kind = split.candidate.kind
        column = format_value(split.candidate.name)
        flag = f"--split-{kind} {shlex.quote(split.candidate.name)}"
        name = describe_held_out_rows(split.candidate)
        if kind == "group":
            scope = f"values of {column} that are also in the training rows"
        else:
            scope = "rows from the same period as the training rows"

        opening = f"{self.describe_test_score(split.metric)} holds for {scope}; on {name}, a quick model scores "
        advice = f": if you will predict those, that score applies, so use {flag}"
        entry = {"kind": kind, "column": split.candidate.name, "name": name, "flag": flag}
        self.add_other_split(entry, split.answers, split.metric, (opening, advice))

    def rows_without_copies(self) -> Predictions:
        """Returns the answers for the test rows that training has not seen, and reports their score."""
        is_copy = self.data.test_copies
        if is_copy is None:
            return self.test

        rows = self.test.select(~is_copy)
        if len(rows.labels):
            name = "test rows that are no copies"
            opening = (
                f"{self.describe_test_score(self.metric)} includes copies of training rows; "
                f"the other {format_count(len(rows.labels), 'test row')} score "
            )
            entry = {"kind": "copies", "column": "", "name": name, "flag": ""}
            self.add_other_split(entry, rows, self.metric, (opening, ", which applies to new data"))
        return rows

    def with_validation_rows(self, rows: Predictions) -> Predictions:
        """Joins the validation rows and the test `rows`, which may share entities."""
        if not len(rows.labels):
            return self.validation

        pooled = concatenate(self.validation, rows)
        test_rows = slice(None) if self.data.test_copies is None else ~self.data.test_copies
        for field in (it.field for it in self.data.split_candidates if it.is_required):
            entities = (
                self.data.train.context[field][self.held],
                self.data.test.context[field][test_rows],
            )
            pooled = replace(
                pooled, clusters=merge_clusters(numpy.hstack(entities), pooled.clusters)
            )
        return pooled

    def compare_on_test(self) -> tuple[Comparison | None, str]:
        """Returns the comparison with the baseline, and the opening words that say which rows it uses."""
        rows = self.rows_without_copies()
        comparison = compare(rows, self.metric, self.baselines)
        scope = "" if rows is self.test else "without the copies of training rows, "

        is_small = rows.cluster_count < SMALL_TEST_CLUSTERS
        if not comparison or (comparison.verdict == "tie" and is_small):
            pooled_rows = self.with_validation_rows(rows)
            pooled = compare(pooled_rows, self.metric, self.baselines, VALIDATION_CONFIDENCE)
            if pooled and (pooled.verdict == "better" or not comparison):
                return pooled, "the test alone cannot show a gain; with the validation rows, "
        return comparison, scope

    def check(self) -> Settings:
        comparison, scope = self.compare_on_test()
        probe = SplitProbe(self.training)

        for candidate in self.data.split_candidates:
            if not (split := probe.measure(candidate)):
                continue

            # A model that only recognizes entities, or only knows its own period, must not pass.
            is_passing = comparison is not None and comparison.verdict == "better"
            if candidate.kind == "time":
                # The latest rows are few, so a tie on them alone may be chance.
                is_decisive = split.is_clearly_worse
            else:
                is_conclusive = split.is_complete or split.is_clearly_worse
                is_decisive = candidate.is_required and is_conclusive

            has_failed = False
            if is_passing and is_decisive:
                on_other_split = compare(split.answers, split.metric, self.baselines)
                if on_other_split and on_other_split.verdict != "better":
                    has_failed = True
                    comparison = on_other_split
                    scope = f"on {describe_held_out_rows(candidate)}, "
            if split.is_clearly_worse or has_failed:
                self.report_split(split)

        if not comparison:
            reason = "the held-out rows have only one target or group, so they cannot show a gain"
            baseline = {"name": self.baselines[0].name, "score": None}
            outcome = {"passed": False, "verdict": "untested", "reason": reason}
            return outcome | {"metric": self.metric, "score": None, "baseline": baseline}

        return {
            "passed": comparison.verdict == "better",
            "verdict": comparison.verdict,
            "reason": scope + comparison.describe(),
            "metric": comparison.metric,
            "score": comparison.score,
            "baseline": {"name": comparison.baseline_name, "score": comparison.baseline_score},
        }


def judge(training: Training, result: TrainingResult) -> Settings:
    """Returns the report's `intervals`, `check` and `other_splits`, and adds their warnings to the report."""
    model_judge = Judge(training, result)
    intervals = model_judge.intervals()
    check = model_judge.check()
    return {"intervals": intervals, "check": check, "other_splits": model_judge.other_splits}
