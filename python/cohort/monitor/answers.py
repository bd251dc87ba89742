"""Extracts the class and scores from model responses.

The user or the model can specify where these are. Otherwise their locations are guessed from sample responses.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from ..files import format_value
from . import payloads
from .job import Job, Json
from .tables import Cell

LABEL_KEYS = ("predicted_label", "label", "prediction", "class")
SCORE_KEYS = ("probabilities", "scores", "probability", "score")
# The number of responses used to infer the meaning of all responses with the same shape.
SAMPLE_SIZE = 500
# Maps a response to (class, scores). Either may be None.
FieldExtractor = Callable[[Any], tuple[Any, Any]]


@dataclass
class Prediction:
    # The predicted class, or the response's only value.
    label: Cell
    scores: list[float]
    # False if `label` is a score or a regression value.
    is_class: bool = True


def parse_numbers(value: object) -> list[float]:
    """Flattens a value to floats. Returns an empty list unless all are finite numbers."""
    try:
        parsed = [
            float(str(it)) for _, it in payloads.iter_leaves(payloads.parse_list_cell(value), "")
        ]
    except ValueError:
        return []
    return parsed if all(map(math.isfinite, parsed)) else []


def normalize_class(value: object) -> str:
    """Normalizes a class name, since models may write 1 or 1.0, and true or True."""
    text = str(payloads.to_cell(value)).strip()
    integer_part, point, fraction = text.partition(".")
    if (
        point
        and integer_part.lstrip("-").isdecimal()
        and not fraction.removesuffix("e+00").strip("0")
    ):
        return integer_part
    return text.lower() if text.lower() in ("true", "false") else text


def response_cells(response: object) -> list[Any]:
    return [
        payloads.parse_list_cell(it)
        for it in (response if isinstance(response, list) else [response])
    ]


def response_shape(response: object) -> Hashable:
    return tuple(response) if isinstance(response, dict) else len(response_cells(response))


def could_be_classes(values: Iterable[Any]) -> bool:
    return all(not isinstance(it, list | dict) and sum(parse_numbers(it)) % 1 == 0 for it in values)


def are_probabilities(rows: Iterable[Any]) -> bool:
    # The tolerance allows for scores rounded to two decimal places.
    score_lists = [parse_numbers(it) for it in rows]
    return all(
        scores and min(scores) >= 0 and abs(sum(scores) - 1) <= 0.005 * len(scores)
        for scores in score_lists
    )


@dataclass
class ResponseParser:
    """Interprets the responses of one model."""

    job: Job
    # The user-specified locations of the class and the scores.
    label: str | int | None = None
    probability: str | int | None = None
    # The classes, in the order of their scores.
    classes: Sequence[str] = ()
    # The model's own description of its responses: the `answers` entry of its layout.
    declared_outputs: Json = field(default_factory=dict)
    # Whether to ignore the score in a response like `1,0.9`. Attribution baselines from earlier releases explain
    # only the class.
    drops_scores: bool = False
    # The largest number of scores seen in a response.
    width: int = 0
    # Whether the index of the highest score was used as the class, because its name is unknown.
    gives_positions: bool = False
    readers: dict[Hashable, FieldExtractor] = field(default_factory=dict)

    @staticmethod
    def of(job: Job, model: Json | None, config: Json | None = None) -> "ResponseParser":
        """Creates a parser. `config` is the `predictor` section of Clarify's configuration."""
        declared = (model or {}).get("answers") or {}
        config = config or {}
        return ResponseParser(
            job,
            job.get("answer_class") or job.get("inference_attribute") or config.get("label"),
            job.get("answer_score")
            or job.get("probability_attribute")
            or config.get("probability"),
            [str(it) for it in config.get("label_headers", ())]
            or [normalize_class(it) for it in declared.get("classes") or ()],
            declared,
        )

    @property
    def has_explicit_paths(self) -> bool:
        return self.label is not None or self.probability is not None

    @property
    def baseline_info(self) -> Json:
        """The response description to store in a baseline. Later monitor runs need it because they do not query the
        model.
        """
        return self.declared_outputs | ({"classes": self.classes} if self.classes else {})

    def learn(self, responses: Iterable[Any]) -> None:
        """Chooses an extractor for each new response shape. Uses many samples, since a single response can be
        ambiguous.
        """
        samples_by_shape = defaultdict[Hashable, list[Any]](list)
        for response in responses:
            if (shape := response_shape(response)) not in self.readers and len(
                samples_by_shape[shape]
            ) < SAMPLE_SIZE:
                samples_by_shape[shape].append(response)

        for shape, sample in samples_by_shape.items():
            if self.has_explicit_paths:
                self.readers[shape] = self.extract_by_paths
            elif isinstance(sample[0], dict):
                self.readers[shape] = self.infer_from_fields(sample)
            else:
                self.readers[shape] = self.infer_from_cells([response_cells(it) for it in sample])

    def read(self, response: Any) -> Prediction:
        """Parses a response, raising ValueError if it has no usable prediction."""
        if (shape := response_shape(response)) not in self.readers:
            self.learn([response])

        needs_whole_response = isinstance(response, dict) or self.has_explicit_paths
        label, raw_scores = self.readers[shape](
            response if needs_whole_response else response_cells(response)
        )
        label = payloads.parse_list_cell(label)
        scores = parse_numbers(raw_scores)
        classes = list(self.classes)

        if isinstance(label, list) and len(label) == 1:
            (label,) = label
        if isinstance(label, list | dict):
            # A collection holds either the class names for the scores, or the scores themselves.
            classes = list(label) if scores or isinstance(label, dict) else classes
            label, scores = None, scores or parse_numbers(label)
        elif label is None and isinstance(raw_scores, dict) and len(raw_scores) == len(scores):
            classes = list(raw_scores)

        self.width = max(self.width, len(scores))
        if label is None and len(scores) > 1:
            best_index = scores.index(max(scores))
            is_named = len(classes) == len(scores)
            label = classes[best_index] if is_named else best_index
            self.gives_positions |= not is_named

        if label is None and not scores:
            raise ValueError("the answer has no class and no score: pass --class or --score")
        return Prediction(
            payloads.to_cell(scores[0] if label is None else label), scores, label is not None
        )

    def extract_by_paths(self, response: Any) -> tuple[Any, Any]:
        label = None if self.label is None else payloads.select_attribute(response, self.label)
        scores = (
            None
            if self.probability is None
            else payloads.select_attribute(response, self.probability)
        )
        if self.label is not None and label is None:
            raise ValueError(f"the answer has no {format_value(self.label)}")
        if self.probability is not None and not parse_numbers(scores):
            raise ValueError(f"the answer has no number at {format_value(self.probability)}")
        return label, scores

    def note_guess(self, text: str) -> None:
        self.job.note(
            f"The model does not say what its predictions mean, so {text}. "
            "If that is wrong, pass --class and --score."
        )

    def infer_from_fields(self, sample: Sequence[Json]) -> FieldExtractor:
        fields = sample[0]
        label, score = (self.declared_outputs.get(it) for it in ("class", "score"))
        if label not in fields and score not in fields:
            label = next((key for key in LABEL_KEYS if key in fields), None)
            score = next((key for key in SCORE_KEYS if key in fields), None)
            if len(fields) == 1 and score is None:
                (key,) = fields
                extractor = self.infer_from_cells(
                    [[payloads.parse_list_cell(it[key])] for it in sample]
                )
                return lambda it: extractor([payloads.parse_list_cell(it[key])])
            if label is None and score is None and are_probabilities(sample):
                self.note_guess("their fields are interpreted as classes with their probabilities")
                return lambda it: (None, it)
            if len(fields) > 1 and (label or score):
                pairs = ((label, "class"), (score, "score"))
                self.note_guess(
                    " and ".join(
                        f"{format_value(k)} is interpreted as the {v}" for k, v in pairs if k
                    )
                )

        return lambda it: (it.get(label), it.get(score))

    def infer_from_cells(self, rows: Sequence[list[Any]]) -> FieldExtractor:
        kind = self.declared_outputs.get("kind")
        width = len(rows[0])
        first_cells, last_cells = ([row[index] for row in rows] for index in (0, -1))
        if width == 1:
            return self.infer_from_single_value(first_cells)

        has_declared_classes = kind == "classification" and len(self.classes) > 1
        is_named = has_declared_classes and {normalize_class(it) for it in first_cells} <= set(
            self.classes
        )
        if has_declared_classes and width == len(self.classes) and not is_named:
            return lambda it: (None, it)

        if are_probabilities(rows):
            if not has_declared_classes:
                self.note_guess(f"their {width} values are interpreted as class probabilities")
            return lambda it: (None, it)

        if could_be_classes(first_cells):
            if not is_named:
                self.note_guess(
                    "their first value is interpreted as the class, and the rest as its scores"
                )
            return lambda it: (it[0], None if self.drops_scores and width == 2 else it[1:])
        if could_be_classes(last_cells) and not self.drops_scores:
            self.note_guess(
                "their last value is interpreted as the class, and the rest as its scores"
            )
            return lambda it: (it[-1], it[:-1])

        self.note_guess(f"their {width} values are interpreted as class scores")
        return lambda it: (None, it)

    def infer_from_single_value(self, values: Sequence[Any]) -> FieldExtractor:
        """Chooses the extractor for responses with a single cell."""
        if isinstance(values[0], list | dict):
            return lambda it: (it[0], None)

        kind = self.declared_outputs.get("kind")
        is_score = kind == "regression" or (
            "score" in self.declared_outputs and "class" not in self.declared_outputs
        )
        if is_score or not could_be_classes(values):
            return lambda it: (None, it[0]) if parse_numbers(it[0]) else (it[0], None)

        seen_classes = {normalize_class(it) for it in values}
        class_by_index = {str(k): v for k, v in enumerate(self.classes)}
        if (
            kind == "classification"
            and seen_classes <= class_by_index.keys()
            and not seen_classes <= set(self.classes)
        ):
            # XGBoost's `multi:softmax` returns the class index.
            return lambda it: (class_by_index.get(normalize_class(it[0]), it[0]), None)
        return lambda it: (it[0], None)
