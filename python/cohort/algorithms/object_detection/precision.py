"""COCO-style average precision at a single IoU threshold."""

from __future__ import annotations

import bisect
import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ..images.sources import ClassKey
from .objects import Box, Corners

# The recall values at which precision is sampled.
RECALL_LEVELS = [step * 0.01 for step in range(101)]


class Detection(NamedTuple):
    # The class id.
    key: int
    score: float
    corners: Corners


# A detection's class and score, and whether it is a true positive.
DetectionMatch = tuple[int, float, bool]


def box_iou(predicted: Corners, ground_truth: Box) -> float:
    """Returns intersection over union or, for a crowd, intersection over the predicted area."""
    left, top, right, bottom = ground_truth.corners
    width = min(predicted[2], right) - max(predicted[0], left)
    height = min(predicted[3], bottom) - max(predicted[1], top)
    if width <= 0 or height <= 0:
        return 0.0

    predicted_area = (predicted[2] - predicted[0]) * (predicted[3] - predicted[1])
    intersection = width * height
    return intersection / (
        predicted_area
        if ground_truth.is_ignored
        else predicted_area + (right - left) * (bottom - top) - intersection
    )


def match_detections(
    detections: Iterable[Detection], boxes: Sequence[Box], threshold: float
) -> list[DetectionMatch]:
    """Matches one image's detections to its boxes. Each box goes to the most confident detection."""
    unmatched_boxes = [box for box in boxes if not box.is_ignored]
    matches = []
    ignored_boxes = [box for box in boxes if box.is_ignored]

    for key, score, corners in sorted(detections, key=lambda detection: -detection.score):
        overlaps = [
            (box_iou(corners, box), index)
            for index, box in enumerate(unmatched_boxes)
            if box.key == key
        ]
        best_iou, index = max(overlaps, default=(0, 0))
        if best_iou >= threshold:
            del unmatched_boxes[index]
        elif any(box.key == key and box_iou(corners, box) >= threshold for box in ignored_boxes):
            continue
        matches.append((key, score, best_iou >= threshold))
    return matches


def average_precision_by_class(
    matches: Iterable[DetectionMatch], boxes: Iterable[Box]
) -> dict[ClassKey, float]:
    """Returns the average precision of each class that has ground truth boxes."""
    counts = Counter(box.key for box in boxes if not box.is_ignored)
    hits: dict[ClassKey, list[bool]] = defaultdict(list)
    for class_id, _, is_correct in sorted(matches, key=lambda match: -match[1]):
        hits[class_id].append(is_correct)

    average_precisions = {}
    for key, count in counts.items():
        true_positives = list(itertools.accumulate(hits[key]))
        recalls = [hit_count / count for hit_count in true_positives]
        precisions = [hit_count / rank for rank, hit_count in enumerate(true_positives, 1)]
        # The best precision at this recall or a higher one.
        interpolated = [*itertools.accumulate([0.0, *reversed(precisions)], max)][::-1]
        average_precisions[key] = sum(
            interpolated[bisect.bisect_left(recalls, it)] for it in RECALL_LEVELS
        ) / len(RECALL_LEVELS)
    return average_precisions
