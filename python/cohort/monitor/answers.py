"""Finds the class and the scores in answers: where the user or the model says, or by a guess."""

import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from ..files import shown
from . import payloads
from .job import Job, Json
from .tables import Cell

LABEL_KEYS = ("predicted_label", "label", "prediction", "class")
SCORE_KEYS = ("probabilities", "scores", "probability", "score")
# So many answers decide what all of their form mean.
SAMPLE = 500
# From an answer to its class and its scores. It may lack either.
Reader = Callable[[Any], tuple[Any, Any]]


@dataclass
class Prediction:
    # A class, or the only value of the answer.
    label: Cell
    scores: list[float]
    # False if `label` is a score or a quantity.
    is_class: bool = True


def numbers(value: Any) -> list[float]:
    """Empty unless all values are numbers."""
    try:
        found = [float(str(it)) for _, it in payloads.leaves(payloads.unquoted(value), "")]
    except ValueError:
        return []
    return found if all(map(math.isfinite, found)) else []


def class_of(value: Any) -> str:
    """Programs write the same class as 1 or 1.0, and as true or True."""
    text = str(payloads.cell(value)).strip()
    whole, point, fraction = text.partition(".")
    if point and whole.lstrip("-").isdecimal() and not fraction.removesuffix("e+00").strip("0"):
        return whole
    return text.lower() if text.lower() in ("true", "false") else text


def cells_of(answer: Any) -> list[Any]:
    return [payloads.unquoted(it) for it in (answer if isinstance(answer, list) else [answer])]


def form_of(answer: Any) -> Hashable:
    return tuple(answer) if isinstance(answer, dict) else len(cells_of(answer))


def could_be_classes(values: Iterable[Any]) -> bool:
    return all(not isinstance(it, list | dict) and sum(numbers(it)) % 1 == 0 for it in values)


def are_probabilities(rows: Iterable[Any]) -> bool:
    # With room for answers that are rounded to two places.
    lists = [numbers(it) for it in rows]
    return all(it and min(it) >= 0 and abs(sum(it) - 1) <= 0.005 * len(it) for it in lists)


@dataclass
class Meaning:
    """What the answers of one model mean."""

    job: Job
    # Where the user says that the class and the scores are.
    label: str | int | None = None
    probability: str | int | None = None
    # The classes, in the order of their scores.
    classes: Sequence[str] = ()
    # `answers` of the model's layout.
    stated: Json = field(default_factory=dict)
    # Baselines of attributions that earlier releases made explain the class of an answer such as
    # `1,0.9`.
    drops_scores: bool = False
    # The most scores in one answer.
    width: int = 0
    # Whether a class was given as the position of the highest score, for lack of its name.
    gives_positions: bool = False
    readers: dict[Hashable, Reader] = field(default_factory=dict)

    @staticmethod
    def of(job: Job, model: Json | None, config: Json | None = None) -> "Meaning":
        """`config` is the `predictor` of Clarify's configuration."""
        stated, config = (model or {}).get("answers") or {}, config or {}
        return Meaning(
            job,
            job.get("answer_class") or job.get("inference_attribute") or config.get("label"),
            job.get("answer_score")
            or job.get("probability_attribute")
            or config.get("probability"),
            [str(it) for it in config.get("label_headers", ())]
            or [class_of(it) for it in stated.get("classes") or ()],
            stated,
        )

    @property
    def is_told(self) -> bool:
        return self.label is not None or self.probability is not None

    @property
    def known(self) -> Json:
        """What a baseline keeps for the windows, in which the model is not asked."""
        return self.stated | ({"classes": self.classes} if self.classes else {})

    def learn(self, answers: Iterable[Any]) -> None:
        """Decides about each new form from many answers, because one alone can mean several things."""
        forms = defaultdict[Hashable, list[Any]](list)
        for answer in answers:
            if (form := form_of(answer)) not in self.readers and len(forms[form]) < SAMPLE:
                forms[form].append(answer)
        for form, sample in forms.items():
            if self.is_told:
                self.readers[form] = self.as_told
            elif isinstance(sample[0], dict):
                self.readers[form] = self.of_fields(sample)
            else:
                self.readers[form] = self.of_cells([cells_of(it) for it in sample])

    def read(self, answer: Any) -> Prediction:
        """Raises ValueError."""
        if (form := form_of(answer)) not in self.readers:
            self.learn([answer])
        is_whole = isinstance(answer, dict) or self.is_told
        label, given = self.readers[form](answer if is_whole else cells_of(answer))
        label, scores, classes = payloads.unquoted(label), numbers(given), list(self.classes)
        if isinstance(label, list) and len(label) == 1:
            (label,) = label
        if isinstance(label, list | dict):
            # The names of the scores, or the scores themselves.
            classes = list(label) if scores or isinstance(label, dict) else classes
            label, scores = None, scores or numbers(label)
        elif label is None and isinstance(given, dict) and len(given) == len(scores):
            classes = list(given)
        self.width = max(self.width, len(scores))
        if label is None and len(scores) > 1:
            best, is_named = scores.index(max(scores)), len(classes) == len(scores)
            label = classes[best] if is_named else best
            self.gives_positions |= not is_named
        if label is None and not scores:
            raise ValueError("the answer has no class and no score: give --class or --score")
        return Prediction(
            payloads.cell(scores[0] if label is None else label), scores, label is not None
        )

    def as_told(self, answer: Any) -> tuple[Any, Any]:
        label = None if self.label is None else payloads.pick(answer, self.label)
        scores = None if self.probability is None else payloads.pick(answer, self.probability)
        if self.label is not None and label is None:
            raise ValueError(f"the answer has no {shown(self.label)}")
        if self.probability is not None and not numbers(scores):
            raise ValueError(f"the answer has no number at {shown(self.probability)}")
        return label, scores

    def guess(self, text: str) -> None:
        self.job.note(
            f"The model does not say what its answers mean, so {text}. "
            "If that is wrong, give --class and --score."
        )

    def of_fields(self, sample: Sequence[Json]) -> Reader:
        fields = sample[0]
        label, score = (self.stated.get(it) for it in ("class", "score"))
        if label not in fields and score not in fields:
            label = next((key for key in LABEL_KEYS if key in fields), None)
            score = next((key for key in SCORE_KEYS if key in fields), None)
            if len(fields) == 1 and score is None:
                (key,) = fields
                inner = self.of_cells([[payloads.unquoted(it[key])] for it in sample])
                return lambda it: inner([payloads.unquoted(it[key])])
            if label is None and score is None and are_probabilities(sample):
                self.guess("their fields are taken as classes with their probabilities")
                return lambda it: (None, it)
            if len(fields) > 1 and (label or score):
                pairs = ((label, "class"), (score, "score"))
                self.guess(" and ".join(f"{shown(k)} is taken as the {v}" for k, v in pairs if k))
        return lambda it: (it.get(label), it.get(score))

    def of_cells(self, rows: Sequence[list[Any]]) -> Reader:
        kind, width = self.stated.get("kind"), len(rows[0])
        firsts, lasts = ([row[at] for row in rows] for at in (0, -1))
        if width == 1:
            return self.of_value(firsts)
        is_stated = kind == "classification" and len(self.classes) > 1
        is_named = is_stated and {class_of(it) for it in firsts} <= set(self.classes)
        if is_stated and width == len(self.classes) and not is_named:
            return lambda it: (None, it)
        if are_probabilities(rows):
            if not is_stated:
                self.guess(f"their {width} values are taken as the probabilities of the classes")
            return lambda it: (None, it)
        if could_be_classes(firsts):
            if not is_named:
                self.guess("their first value is taken as the class, and the rest as its scores")
            return lambda it: (it[0], None if self.drops_scores and width == 2 else it[1:])
        if could_be_classes(lasts) and not self.drops_scores:
            self.guess("their last value is taken as the class, and the rest as its scores")
            return lambda it: (it[-1], it[:-1])
        self.guess(f"their {width} values are taken as the scores of the classes")
        return lambda it: (None, it)

    def of_value(self, values: Sequence[Any]) -> Reader:
        """For answers with one cell."""
        if isinstance(values[0], list | dict):
            return lambda it: (it[0], None)
        kind = self.stated.get("kind")
        is_score = kind == "regression" or ("score" in self.stated and "class" not in self.stated)
        if is_score or not could_be_classes(values):
            return lambda it: (None, it[0]) if numbers(it[0]) else (it[0], None)
        seen, places = (
            {class_of(it) for it in values},
            {str(k): v for k, v in enumerate(self.classes)},
        )
        if kind == "classification" and seen <= places.keys() and not seen <= set(self.classes):
            # XGBoost's `multi:softmax` answers with the position of the class.
            return lambda it: (places.get(class_of(it[0]), it[0]), None)
        return lambda it: (it[0], None)
