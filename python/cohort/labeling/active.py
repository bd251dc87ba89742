"""Active learning: humans label the items that a model is least sure of, and the model labels the rest.

1. Humans label a random sample. Part of it trains the first model; the rest is held out as a
   validation set, called the *guide*.
2. Humans label the most uncertain items, and the model is retrained. Equally uncertain items
   leave the guide, so that it stays representative of the unlabeled items. This repeats until
   the model is accurate enough on the guide.
3. The model's labels are frozen, and humans label a fresh random sample of those items, called
   the *audit*. Only the audit decides which labels are accepted, because the guide has
   influenced every round.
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

# The probability that each successive audit accepts inaccurate labels. The total is 5%.
AUDIT_RISKS = (0.03, 0.01, 0.01)
# An audit tests these fractions of the model's labels, most confident first, until one fails. Because the order is
# fixed, the tests need no multiple-testing correction.
AUDIT_FRACTIONS = tuple(it / 20 for it in range(10, 21))
# An audit covers a tenth of the items, clamped so that its expected error count at the target accuracy is in this
# range.
AUDIT_ERRORS = (10, 50)
# The size of a round: a fraction of the items, with a minimum.
BATCH_FRACTION = 0.02
MIN_BATCH_SIZE = 50

Array = Any


@dataclass(frozen=True)
class LabelingRound:
    # The next items for humans to label, most useful first. Empty when the job is done.
    ask: list[int]
    # All labels assigned by the model.
    labels: dict[int, Label]
    # Passed to the next call of `step`.
    state: dict[str, Any]
    # A log message.
    note: str = ""
    # The model's accuracy in the audit, its 95% lower confidence bound, and the sample size.
    accuracy: float | None = None
    bound: float | None = None
    sample: int = 0


@dataclass
class LearnerState:
    guide: list[int]
    # Items sent to humans. Any that still have no label in the next step were skipped.
    asked: list[int] = field(default_factory=list)
    # The number of failed audits.
    failures: int = 0
    # Set when an audit starts: the model's (item, class, confidence), most confident first, and the time.
    proposed: list[tuple[int, int, float]] = field(default_factory=list)
    time: float = 0
    audit: list[int] = field(default_factory=list)
    # Set when an audit passes. Holds the number of accepted proposals, how many of them the audit confirmed, and
    # how many it checked.
    passed: tuple[int, int, int] | None = None


def lower_bound(correct: Array, count: Array, risk: float) -> Array:
    """Returns the Clopper-Pearson bound, which exceeds the true accuracy with probability at most `risk`."""
    return numpy.where(
        correct > 0, beta.ppf(risk, numpy.maximum(correct, 1), count - correct + 1), 0
    )


class ActiveLearner:
    """Plans labeling rounds. `step` depends only on its arguments, so a job can resume on another host."""

    def __init__(self, task: Task, items: Sequence[Item]) -> None:
        self.task = task
        self.items = items
        self.wanted = task.accuracy or 0.95
        min_size, max_size = (round(errors / max(1 - self.wanted, 1e-9)) for errors in AUDIT_ERRORS)
        self.audit_size = min(max(len(items) // 10, min_size), max_size)
        self.batch = max(MIN_BATCH_SIZE, math.ceil(len(items) * BATCH_FRACTION))
        # Images that the model cannot decode, so humans must label them.
        self.unreadable: set[int] = set()

    @cached_property
    def features(self) -> Array:
        if self.task.kind == "text-classes":
            return features.text_features(self.items)
        return features.image_features(self.items, self.unreadable)

    def step(self, labels: Mapping[int, Label], state: dict[str, Any] | None) -> LabelingRound:
        """Plans the next round from the human and input labels. Call again once its items are handled."""
        current = LearnerState(**state) if state else LearnerState([])
        human_labels = {index: cast(int, it.value) for index, it in labels.items() if it.is_human}
        handled_items = {*labels, *current.asked}
        unlabeled = [index for index in range(len(self.items)) if index not in handled_items]

        if current.audit and not current.passed:
            current.passed = self.evaluate_audit(current, human_labels)
            if not current.passed:
                current.failures = current.failures + 1
                current.proposed = []
                current.audit = []
        if current.passed:
            return self.finish(current, current.passed, unlabeled)

        if current.failures == len(AUDIT_RISKS):
            return self.ask(
                current, unlabeled, "the model is not accurate enough, so people label the rest"
            )
        if len(unlabeled) <= 2 * self.audit_size:
            note = "too few items are left to measure a model's accuracy, so people label them"
            return self.ask(current, unlabeled, note)

        if not current.asked:
            initial_sample = self.draw(unlabeled, self.audit_size // 2 + self.batch, 0)
            current.guide = initial_sample[self.batch :]
            return self.ask(current, initial_sample, "people label a random sample")
        return self.learn(current, human_labels, unlabeled)

    def learn(
        self, current: LearnerState, human_labels: Mapping[int, int], unlabeled: list[int]
    ) -> LabelingRound:
        guide = set(current.guide)
        training_labels = {
            index: label for index, label in human_labels.items() if index not in guide
        }
        if len(set(training_labels.values())) < 2:
            extra_sample = self.draw(unlabeled, self.batch, len(current.asked))
            return self.ask(
                current, extra_sample, "all labels so far have one class, so people label more"
            )

        classes, confidence, margin = self.predict(training_labels)
        if unreadable := sorted(self.unreadable.intersection(unlabeled)):
            return self.ask(
                current, unreadable, "people label the images that the model cannot read"
            )

        unlabeled = sorted(unlabeled, key=lambda index: margin[index])
        correct = sum(int(classes[index]) == human_labels.get(index) for index in current.guide)
        if not self.would_pass_audit(correct, len(current.guide), AUDIT_RISKS[current.failures]):
            note = (
                f"the model was trained on {len(training_labels):,} labels, and got {correct:,} of "
                f"{len(current.guide):,} others right; people label the items it is least confident about"
            )
            next_items = unlabeled[: self.batch]
            current.guide = [
                index for index in current.guide if margin[index] >= margin[next_items[-1]]
            ]
            return self.ask(current, next_items, note)

        current.proposed = [
            (index, int(classes[index]), float(confidence[index])) for index in reversed(unlabeled)
        ]
        current.audit, current.time = (
            self.draw(sorted(unlabeled), self.audit_size, len(current.asked)),
            time.time(),
        )
        return self.ask(
            current, current.audit, "people label a random sample to evaluate the model"
        )

    def predict(self, training_labels: Mapping[int, int]) -> tuple[Array, Array, Array]:
        """Trains a model, and returns each item's top class, its probability and its margin over the next."""
        rows = sorted(training_labels)
        model = LogisticRegression(C=30, max_iter=500)
        model.fit(self.features[rows], [training_labels[index] for index in rows])

        probabilities = model.predict_proba(self.features)
        runner_up, highest = numpy.sort(probabilities, axis=1)[:, -2:].T
        return model.classes_[probabilities.argmax(axis=1)], highest, highest - runner_up

    def would_pass_audit(self, correct: int, count: int, risk: float) -> bool:
        """Predicts whether an audit would pass. Assumes one extra error, since a small sample can score well by
        luck.
        """
        expected = correct / (count + 1) * self.audit_size
        return bool(lower_bound(expected, self.audit_size, risk) >= self.wanted)

    def evaluate_audit(
        self, current: LearnerState, human_labels: Mapping[int, int]
    ) -> tuple[int, int, int] | None:
        """Evaluates the audit. Skipped items count as errors, because the model would label similar ones."""
        audit = set(current.audit)
        passed = None
        for fraction in AUDIT_FRACTIONS:
            count = round(fraction * len(current.proposed))
            agreements = [
                human_labels.get(index) == label
                for index, label, _ in current.proposed[:count]
                if index in audit
            ]
            if (
                lower_bound(sum(agreements), len(agreements), AUDIT_RISKS[current.failures])
                < self.wanted
            ):
                break
            passed = count, sum(agreements), len(agreements)
        return passed

    def finish(
        self, current: LearnerState, passed: tuple[int, int, int], unlabeled: list[int]
    ) -> LabelingRound:
        (count, correct, sample_size), unlabeled_set = passed, set(unlabeled)
        labels = {
            index: Label(label, confidence, False, current.time)
            for index, label, confidence in current.proposed[:count]
            if index in unlabeled_set
        }
        next_items = [
            index for index, _, _ in reversed(current.proposed[count:]) if index in unlabeled_set
        ]

        bound = float(lower_bound(correct, sample_size, AUDIT_RISKS[current.failures]))
        note = (
            f"the model has labelled {len(labels):,} items; it agreed with people on {correct:,} of "
            f"{sample_size:,} random items, so with 95 % confidence at least {100 * self.wanted:g} % are correct"
        )
        current.asked = current.asked + next_items
        return LabelingRound(
            next_items, labels, vars(current), note, correct / sample_size, bound, sample_size
        )

    def ask(self, current: LearnerState, items: list[int], note: str) -> LabelingRound:
        current.asked = current.asked + items
        return LabelingRound(items, {}, vars(current), note)

    def draw(self, items: Sequence[int], count: int, seed: int) -> list[int]:
        return [int(index) for index in numpy.random.default_rng(seed).permutation(items)[:count]]
