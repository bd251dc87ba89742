"""Consolidates several labelers' answers for an item into one label. A *mark* is a text span or a box."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import combinations
from statistics import fmean, median
from typing import TypeVar, cast

from .task import Answer, Box, ImageBoxes, Label, Span, Task

# Two marks refer to the same object if their intersection over union is at least this.
MIN_IOU = 0.5
ITERATIONS = 10
# The prior for each labeler: this many earlier answers, with this accuracy.
PRIOR_ANSWERS = 5
PRIOR_ACCURACY = 0.8

Mark = TypeVar("Mark", Span, Box)
# (labeler, class) pairs, in the order answered.
Votes = tuple[tuple[str, int], ...]


def consolidate(task: Task, answers: Mapping[int, Sequence[Answer]]) -> dict[int, Label]:
    """Returns each item's label. As on SageMaker, a lone answer has confidence 0."""
    sorted_answers = {
        item: sorted(item_answers, key=lambda it: (it.time, it.person))
        for item, item_answers in answers.items()
        if item_answers
    }
    multi_answer_items = {
        item: item_answers for item, item_answers in sorted_answers.items() if len(item_answers) > 1
    }

    if task.kind == "text-spans":
        labels = {
            item: consolidate_spans(item_answers)
            for item, item_answers in multi_answer_items.items()
        }
    elif task.kind == "image-boxes":
        labels = {
            item: consolidate_boxes(item_answers)
            for item, item_answers in multi_answer_items.items()
        }
    else:
        labels = consolidate_classes(multi_answer_items, len(task.classes))
    return {
        item: labels.get(item) or label_from_single_answer(item_answers[0])
        for item, item_answers in sorted_answers.items()
    }


def label_from_single_answer(answer: Answer) -> Label:
    value = answer.value
    marks = (
        () if isinstance(value, int) else value.boxes if isinstance(value, ImageBoxes) else value
    )
    return Label(value, 0.0, True, answer.time, (0.0,) * len(marks))


def consolidate_classes(
    answers: Mapping[int, Sequence[Answer]], class_count: int
) -> dict[int, Label]:
    """Takes a weighted vote in which labelers who often agree with the others count more.

    This is the Dawid-Skene method with a single accuracy per labeler. The first answer wins a tie.
    """
    votes = {
        item: tuple((it.person, cast(int, it.value)) for it in item_answers)
        for item, item_answers in answers.items()
    }
    patterns = Counter(votes.values())

    accuracy = {person: PRIOR_ACCURACY for pattern in patterns for person, _ in pattern}
    posteriors: dict[Votes, dict[int, float]] = {}
    for _ in range(ITERATIONS):
        posteriors = {pattern: posterior(pattern, accuracy, class_count) for pattern in patterns}
        correct_counts = dict.fromkeys(accuracy, PRIOR_ANSWERS * PRIOR_ACCURACY)
        answer_counts = dict.fromkeys(accuracy, PRIOR_ANSWERS)
        for pattern, occurrences in patterns.items():
            for person, label in pattern:
                correct_counts[person] += occurrences * posteriors[pattern][label]
                answer_counts[person] += occurrences
        accuracy = {person: correct_counts[person] / answer_counts[person] for person in accuracy}

    labels = {}
    for item, pattern in votes.items():
        label, probability = max(posteriors[pattern].items(), key=lambda it: round(it[1], 9))
        labels[item] = Label(label, probability, True, answers[item][-1].time)
    return labels


def posterior(votes: Votes, accuracy: Mapping[str, float], class_count: int) -> dict[int, float]:
    """Returns the probability of each class that received a vote."""
    scores: dict[int, float] = defaultdict(float)
    for person, label in votes:
        odds = accuracy[person] * (class_count - 1) / (1 - accuracy[person])
        # Clamp the odds, so that even an unreliable labeler's vote never makes a class less likely.
        scores[label] += math.log(max(odds, 1))

    max_score = max(scores.values())
    total = sum(math.exp(it - max_score) for it in scores.values())
    total += (class_count - len(scores)) * math.exp(-max_score)
    return {label: math.exp(score - max_score) / total for label, score in scores.items()}


def group_matching_marks(
    marks: Sequence[Sequence[Mark]], overlap: Callable[[Mark, Mark], float]
) -> list[list[Mark]]:
    """Groups marks of the same object, keeping the objects that at least half of the labelers marked."""
    all_marks = [
        (person, mark) for person, person_marks in enumerate(marks) for mark in person_marks
    ]
    pairs = [
        (mark_a.label != mark_b.label, -iou, a, b)
        for (a, (person_a, mark_a)), (b, (person_b, mark_b)) in combinations(
            enumerate(all_marks), 2
        )
        if person_a != person_b and (iou := overlap(mark_a, mark_b)) >= MIN_IOU
    ]

    # Merge pairs greedily: equal classes first, then by overlap. A group has at most one mark per labeler.
    groups: list[tuple[int, ...]] = [(index,) for index in range(len(all_marks))]
    for _, _, a, b in sorted(pairs):
        merged_group = tuple(sorted(groups[a] + groups[b]))
        if len({all_marks[index][0] for index in merged_group}) == len(merged_group):
            for index in merged_group:
                groups[index] = merged_group

    majority_groups = [group for group in dict.fromkeys(groups) if 2 * len(group) >= len(marks)]
    return [[all_marks[index][1] for index in group] for group in majority_groups]


def most_common(values: Iterable[int]) -> int:
    """Returns the most frequent value. The first wins a tie."""
    return Counter(values).most_common(1)[0][0]


def confidence(
    result: Mark, group: Sequence[Mark], labeler_count: int, overlap: Callable[[Mark, Mark], float]
) -> float:
    """Returns the labelers' agreement with `result`: 1 if all made exactly this mark."""
    return sum(overlap(result, it) for it in group if it.label == result.label) / labeler_count


def span_overlap(a: Span, b: Span) -> float:
    intersection = max(0, min(a.end, b.end) - max(a.start, b.start))
    return intersection / max(1, a.end - a.start + b.end - b.start - intersection)


def box_overlap(a: Box, b: Box) -> float:
    width = min(a.left + a.width, b.left + b.width) - max(a.left, b.left)
    height = min(a.top + a.height, b.top + b.height) - max(a.top, b.top)
    if width <= 0 or height <= 0:
        return 0
    return width * height / (a.width * a.height + b.width * b.height - width * height)


def consolidate_spans(answers: Sequence[Answer]) -> Label:
    span_confidences = {}
    for group in group_matching_marks(
        [cast(tuple[Span, ...], it.value) for it in answers], span_overlap
    ):
        # Pick an actual span, since averaged boundaries could fall inside a word.
        representative = max(
            group, key=lambda candidate: sum(span_overlap(candidate, it) for it in group)
        )
        span = Span(representative.start, representative.end, most_common(it.label for it in group))
        span_confidences[span] = confidence(span, group, len(answers), span_overlap)

    spans = tuple(sorted(span_confidences, key=lambda it: (it.start, it.end, it.label)))
    confidences = tuple(span_confidences[it] for it in spans)
    return Label(spans, fmean(confidences or [0]), True, answers[-1].time, confidences)


def consolidate_boxes(answers: Sequence[Answer]) -> Label:
    box_sets = [cast(ImageBoxes, it.value) for it in answers]
    boxes = []
    confidences = []
    for group in group_matching_marks([it.boxes for it in box_sets], box_overlap):
        corners = [(it.left, it.top, it.left + it.width, it.top + it.height) for it in group]
        left, top, right, bottom = map(median, zip(*corners, strict=True))
        boxes.append(
            Box(left, top, right - left, bottom - top, most_common(it.label for it in group))
        )
        confidences.append(confidence(boxes[-1], group, len(answers), box_overlap))

    value = ImageBoxes(box_sets[0].width, box_sets[0].height, tuple(boxes))
    return Label(value, fmean(confidences or [0]), True, answers[-1].time, tuple(confidences))
