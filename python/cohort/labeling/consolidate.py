"""Makes one label of the answers that several people have given for an item."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import combinations
from statistics import fmean, median
from typing import TypeVar, cast

from .task import Answer, Box, Boxes, Label, Span, Task

# Two marks mean the same thing if their intersection is at least this share of their union.
OVERLAP_MIN = 0.5
ITERATIONS = 10
# A person counts as having given so many answers before, and this share of them right.
PRIOR_ANSWERS, PRIOR_ACCURACY = 5, 0.8

Mark = TypeVar("Mark", Span, Box)
# People and their classes, in the order of their answers.
Votes = tuple[tuple[str, int], ...]


def consolidate(task: Task, answers: Mapping[int, Sequence[Answer]]) -> dict[int, Label]:
    """As on SageMaker, the answer of a single person has the confidence 0."""
    ordered = {
        item: sorted(own, key=lambda it: (it.time, it.person))
        for item, own in answers.items()
        if own
    }
    several = {item: own for item, own in ordered.items() if len(own) > 1}
    if task.kind == "text-spans":
        labels = {item: of_spans(own) for item, own in several.items()}
    elif task.kind == "image-boxes":
        labels = {item: of_boxes(own) for item, own in several.items()}
    else:
        labels = of_classes(several, len(task.classes))
    return {item: labels.get(item) or of_one(own[0]) for item, own in ordered.items()}


def of_one(answer: Answer) -> Label:
    value = answer.value
    marks = () if isinstance(value, int) else value.boxes if isinstance(value, Boxes) else value
    return Label(value, 0.0, True, answer.time, (0.0,) * len(marks))


def of_classes(answers: Mapping[int, Sequence[Answer]], count: int) -> dict[int, Label]:
    """A vote in which people who often agree with the others weigh more.

    This is the method of Dawid and Skene with one accuracy for each person. The first answer wins a tie.
    """
    votes = {
        item: tuple((it.person, cast(int, it.value)) for it in own) for item, own in answers.items()
    }
    patterns = Counter(votes.values())
    accuracy = {person: PRIOR_ACCURACY for pattern in patterns for person, _ in pattern}
    chances: dict[Votes, dict[int, float]] = {}
    for _ in range(ITERATIONS):
        chances = {pattern: posterior(pattern, accuracy, count) for pattern in patterns}
        right = dict.fromkeys(accuracy, PRIOR_ANSWERS * PRIOR_ACCURACY)
        given = dict.fromkeys(accuracy, PRIOR_ANSWERS)
        for pattern, times in patterns.items():
            for person, label in pattern:
                right[person] += times * chances[pattern][label]
                given[person] += times
        accuracy = {person: right[person] / given[person] for person in accuracy}
    labels = {}
    for item, pattern in votes.items():
        label, chance = max(chances[pattern].items(), key=lambda it: round(it[1], 9))
        labels[item] = Label(label, chance, True, answers[item][-1].time)
    return labels


def posterior(votes: Votes, accuracy: Mapping[str, float], count: int) -> dict[int, float]:
    """The probability of each class that somebody has chosen."""
    scores: dict[int, float] = defaultdict(float)
    for person, label in votes:
        odds = accuracy[person] * (count - 1) / (1 - accuracy[person])
        # An answer never counts against its class.
        scores[label] += math.log(max(odds, 1))
    top = max(scores.values())
    total = sum(math.exp(it - top) for it in scores.values())
    total += (count - len(scores)) * math.exp(-top)
    return {label: math.exp(score - top) / total for label, score in scores.items()}


def agreed(
    marks: Sequence[Sequence[Mark]], overlap: Callable[[Mark, Mark], float]
) -> list[list[Mark]]:
    """Groups the marks of people by what they mean. Keeps what at least half of them have marked."""
    flat = [(person, mark) for person, own in enumerate(marks) for mark in own]
    pairs = [
        (one.label != other.label, -share, a, b)
        for (a, (first, one)), (b, (second, other)) in combinations(enumerate(flat), 2)
        if first != second and (share := overlap(one, other)) >= OVERLAP_MIN
    ]
    groups: list[tuple[int, ...]] = [(at,) for at in range(len(flat))]
    for _, _, a, b in sorted(pairs):
        joined = tuple(sorted(groups[a] + groups[b]))
        if len({flat[at][0] for at in joined}) == len(joined):
            for at in joined:
                groups[at] = joined
    kept = [group for group in dict.fromkeys(groups) if 2 * len(group) >= len(marks)]
    return [[flat[at][1] for at in group] for group in kept]


def commonest(values: Iterable[int]) -> int:
    """The first one wins a tie."""
    return Counter(values).most_common(1)[0][0]


def confidence(
    result: Mark, group: Sequence[Mark], people: int, overlap: Callable[[Mark, Mark], float]
) -> float:
    """1 if all people have made exactly this mark."""
    return sum(overlap(result, it) for it in group if it.label == result.label) / people


def span_overlap(a: Span, b: Span) -> float:
    common = max(0, min(a.end, b.end) - max(a.start, b.start))
    return common / max(1, a.end - a.start + b.end - b.start - common)


def box_overlap(a: Box, b: Box) -> float:
    width = min(a.left + a.width, b.left + b.width) - max(a.left, b.left)
    height = min(a.top + a.height, b.top + b.height) - max(a.top, b.top)
    if width <= 0 or height <= 0:
        return 0
    return width * height / (a.width * a.height + b.width * b.height - width * height)


def of_spans(answers: Sequence[Answer]) -> Label:
    found = {}
    for group in agreed([cast(tuple[Span, ...], it.value) for it in answers], span_overlap):
        # A mean of the ends could be in the middle of a word.
        usual = max(group, key=lambda one: sum(span_overlap(one, it) for it in group))
        span = Span(usual.start, usual.end, commonest(it.label for it in group))
        found[span] = confidence(span, group, len(answers), span_overlap)
    spans = tuple(sorted(found, key=lambda it: (it.start, it.end, it.label)))
    sure = tuple(found[it] for it in spans)
    return Label(spans, fmean(sure or [0]), True, answers[-1].time, sure)


def of_boxes(answers: Sequence[Answer]) -> Label:
    drawn = [cast(Boxes, it.value) for it in answers]
    boxes, sure = [], []
    for group in agreed([it.boxes for it in drawn], box_overlap):
        corners = [(it.left, it.top, it.left + it.width, it.top + it.height) for it in group]
        left, top, right, bottom = map(median, zip(*corners, strict=True))
        boxes.append(
            Box(left, top, right - left, bottom - top, commonest(it.label for it in group))
        )
        sure.append(confidence(boxes[-1], group, len(answers), box_overlap))
    value = Boxes(drawn[0].width, drawn[0].height, tuple(boxes))
    return Label(value, fmean(sure or [0]), True, answers[-1].time, tuple(sure))
