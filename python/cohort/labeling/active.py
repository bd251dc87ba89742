"""Active learning: people label what a model is least sure of, and the model labels the rest.

1. People label a random sample. One part of it trains the first model. The other part, the guide, is held out.
2. People label the items that the model is least sure of, and it learns them. Items of the guide that are as unsure leave it, so
   it stays a sample of what is left. This goes on until the model is accurate enough on the guide.
3. The model's labels are fixed, and people label a new random sample of the same items: the audit. Only the audit decides
   which labels count. The guide cannot, because it was looked at in every round.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, cast

import numpy
from scipy.stats import beta
from sklearn.linear_model import LogisticRegression

from . import features
from .task import Item, Label, Task

# The chance that each audit accepts labels that are not accurate enough. Together they are 5 %.
RISKS = (0.03, 0.01, 0.01)
# An audit tests these shares of the model's labels in turn, the surest first, until one fails. Tests in a fixed order share one risk.
SHARES = tuple(it / 20 for it in range(10, 21))
# An audit has a tenth of the items, but at least and at most as many as would have so many errors at the wanted accuracy.
AUDIT_ERRORS = (10, 50)
# A round asks for this share of the items, and for at least so many.
BATCH_SHARE, BATCH_MIN = 0.02, 50

Array = Any


@dataclass(frozen=True)
class Round:
    # The next items for people, the most useful first. None: the job is done.
    ask: list[int]
    # All labels of the model.
    labels: dict[int, Label]
    # For the next step.
    state: dict[str, Any]
    # For the log.
    note: str = ""
    # Of the model's labels: in the audit, at least with a confidence of 95 %, and the number of items that show it.
    accuracy: float | None = None
    bound: float | None = None
    sample: int = 0


@dataclass
class State:
    guide: list[int]
    # Those without a label in the next step were given up.
    asked: list[int] = field(default_factory=list)
    # Failed audits.
    failures: int = 0
    # From an audit on: the model's items with their classes and confidences, the surest first, and when it gave them.
    proposed: list[tuple[int, int, float]] = field(default_factory=list)
    time: float = 0
    audit: list[int] = field(default_factory=list)
    # After it: the number of accepted proposals, and of the right and all labels of the audit among them.
    passed: tuple[int, int, int] | None = None


def lower_bound(right: Array, count: Array, risk: float) -> Array:
    """Clopper and Pearson's: the accuracy is below it with a chance of at most `risk`."""
    return numpy.where(right > 0, beta.ppf(risk, numpy.maximum(right, 1), count - right + 1), 0)


class Learner:
    """`step` depends only on its arguments, so a job can continue on another host."""

    def __init__(self, task: Task, items: Sequence[Item]) -> None:
        self.task, self.items, self.wanted = task, items, task.accuracy or 0.95
        least, most = (round(errors / max(1 - self.wanted, 1e-9)) for errors in AUDIT_ERRORS)
        self.audit_size = min(max(len(items) // 10, least), most)
        self.batch = max(BATCH_MIN, math.ceil(len(items) * BATCH_SHARE))
        # Images that only people can label.
        self.unreadable: set[int] = set()

    @cached_property
    def features(self) -> Array:
        if self.task.kind == "text-classes":
            return features.of_texts(self.items)
        return features.of_images(self.items, self.unreadable)

    def step(self, labels: Mapping[int, Label], state: dict[str, Any] | None) -> Round:
        """`labels`: those of people and of the input. Call it again when people are done with `ask`."""
        now = State(**state) if state else State([])
        known = {at: cast(int, it.value) for at, it in labels.items() if it.is_human}
        done = {*labels, *now.asked}
        rest = [at for at in range(len(self.items)) if at not in done]
        if now.audit and not now.passed:
            now.passed = self.judge(now, known)
            if not now.passed:
                now.failures, now.proposed, now.audit = now.failures + 1, [], []
        if now.passed:
            return self.finish(now, now.passed, rest)
        if now.failures == len(RISKS):
            return self.ask(now, rest, "the model is not accurate enough, so people label the rest")
        if len(rest) <= 2 * self.audit_size:
            few = "too few items are left to measure a model's accuracy, so people label them"
            return self.ask(now, rest, few)
        if not now.asked:
            first = self.draw(rest, self.audit_size // 2 + self.batch, 0)
            now.guide = first[self.batch :]
            return self.ask(now, first, "people label a random sample")
        return self.learn(now, known, rest)

    def learn(self, now: State, known: Mapping[int, int], rest: list[int]) -> Round:
        guide = set(now.guide)
        taught = {at: label for at, label in known.items() if at not in guide}
        if len(set(taught.values())) < 2:
            more = self.draw(rest, self.batch, len(now.asked))
            return self.ask(now, more, "all labels so far have one class, so people label more")
        classes, confidence, margin = self.predict(taught)
        if unreadable := sorted(self.unreadable.intersection(rest)):
            return self.ask(now, unreadable, "people label the images that the model cannot read")
        rest = sorted(rest, key=lambda at: margin[at])
        right = sum(int(classes[at]) == known.get(at) for at in now.guide)
        if not self.would_pass(right, len(now.guide), RISKS[now.failures]):
            note = (
                f"the model has learned {len(taught):,} labels, and has {right:,} of "
                f"{len(now.guide):,} others right; people label what it is least sure of"
            )
            ask = rest[: self.batch]
            now.guide = [at for at in now.guide if margin[at] >= margin[ask[-1]]]
            return self.ask(now, ask, note)
        now.proposed = [(at, int(classes[at]), float(confidence[at])) for at in reversed(rest)]
        now.audit, now.time = self.draw(sorted(rest), self.audit_size, len(now.asked)), time.time()
        return self.ask(now, now.audit, "people label a random sample that measures the model")

    def predict(self, taught: Mapping[int, int]) -> tuple[Array, Array, Array]:
        """For all items: the likeliest class, its probability, and its lead over the next class."""
        rows = sorted(taught)
        model = LogisticRegression(C=30, max_iter=500)
        model.fit(self.features[rows], [taught[at] for at in rows])
        chances = model.predict_proba(self.features)
        second, first = numpy.sort(chances, axis=1)[:, -2:].T
        return model.classes_[chances.argmax(axis=1)], first, first - second

    def would_pass(self, right: int, count: int, risk: float) -> bool:
        """Whether an audit with this accuracy would. A few labels can be right by luck, so one error is added."""
        expected = right / (count + 1) * self.audit_size
        return bool(lower_bound(expected, self.audit_size, risk) >= self.wanted)

    def judge(self, now: State, known: Mapping[int, int]) -> tuple[int, int, int] | None:
        """An item that people have given up counts as an error: the model would label others like it."""
        audit, passed = set(now.audit), None
        for share in SHARES:
            count = round(share * len(now.proposed))
            found = [known.get(at) == label for at, label, _ in now.proposed[:count] if at in audit]
            if lower_bound(sum(found), len(found), RISKS[now.failures]) < self.wanted:
                break
            passed = count, sum(found), len(found)
        return passed

    def finish(self, now: State, passed: tuple[int, int, int], rest: list[int]) -> Round:
        (count, right, sample), is_open = passed, set(rest)
        labels = {
            at: Label(label, confidence, False, now.time)
            for at, label, confidence in now.proposed[:count]
            if at in is_open
        }
        ask = [at for at, _, _ in reversed(now.proposed[count:]) if at in is_open]
        bound = float(lower_bound(right, sample, RISKS[now.failures]))
        note = (
            f"the model has labelled {len(labels):,} items; it agreed with people on {right:,} of "
            f"{sample:,} random ones, so with 95 % confidence at least {100 * self.wanted:g} % are right"
        )
        now.asked = now.asked + ask
        return Round(ask, labels, vars(now), note, right / sample, bound, sample)

    def ask(self, now: State, items: list[int], note: str) -> Round:
        now.asked = now.asked + items
        return Round(items, {}, vars(now), note)

    def draw(self, items: Sequence[int], count: int, seed: int) -> list[int]:
        return [int(at) for at in numpy.random.default_rng(seed).permutation(items)[:count]]
