"""Schedules the model search. There is no clock here: callers pass in the remaining seconds.

A quick pilot fit measures the training cost, which sets the learning rate and the number of folds per candidate. If
candidates are compared on only some folds, the end of the time budget goes to fitting the selected ones on the
rest.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Any

import numpy

from . import space
from .clusters import merge_clusters
from .target import FOLD_COUNT

# The fold index that means training on all rows.
ALL_ROWS = -2
# The fold indices of a candidate's fits on the shards of a large table count down from here.
FIRST_REFIT = -3
# The fold of rows that are too close to the validation rows to be trained on, except in a fit on all rows.
SET_ASIDE = -(2**20)
# With a split by time, this share of the training rows is for validation.
LATE_FRACTION = 0.2
DEFAULT_TRIALS = 200
PILOT_LEARNING_RATE = 0.1
LEARNING_RATE_RANGE = (0.02, 0.1)
# The time budget assumes this many candidates, each as expensive as LightGBM.
PLANNED_CANDIDATES = 20
TARGET_VALIDATION_ROWS = 3000
# Without a time limit, a trial's settings ignore the results of this many trials just before it, which may still be
# running. The search then does not depend on timing.
TRIAL_LAG = 8
# Apart from the initial candidates, only this many of the best retain their models.
MAX_RETAINED_CANDIDATES = 16
# Linear models, networks and forests are skipped if their input would be larger.
MAX_DENSE_CELLS = 200_000_000


@dataclass
class Task:
    # -1 for the pilot fit.
    trial: int
    family: str
    settings: space.Settings
    fold: int
    seconds: float
    rounds: int = 0
    # If set, the model is fitted on these shards of a large table, instead of the rows in memory.
    shards: list[int] = field(default_factory=list)


@dataclass
class FitResult:
    model: Any
    # The model's outputs for the held-out rows and for the test rows.
    held: Any
    test: Any
    rounds: int
    seconds: float


@dataclass
class Candidate:
    trial: int
    family: str
    settings: space.Settings
    fits: dict[int, FitResult] = field(default_factory=dict)
    # Set once all comparison folds have finished.
    loss: float | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    seconds: float = 0.0
    has_failed: bool = False
    # For a large table: the shards of each planned final fit.
    refit_shards: list[list[int]] = field(default_factory=list)

    @property
    def name(self) -> str:
        return f"{self.family}-{self.trial + 1}"

    def held(self, folds: int) -> Any:
        return numpy.vstack([self.fits[it].held for it in range(folds)])

    def refits(self) -> list[tuple[list[int], FitResult]]:
        """Returns the finished final fits on a large table, each with its shards."""
        return [
            (shards, self.fits[FIRST_REFIT - index])
            for index, shards in enumerate(self.refit_shards)
            if FIRST_REFIT - index in self.fits
        ]

    def saved(self) -> list[FitResult]:
        """Returns the fits on shards or on all rows if there are any, or else the per-fold fits."""
        if refits := self.refits():
            return [fit for _, fit in refits]
        return [
            self.fits[it] for it in ([ALL_ROWS] if ALL_ROWS in self.fits else sorted(self.fits))
        ]

    def tested(self) -> Any:
        return numpy.mean([it.test for it in self.saved()], axis=0, dtype=float)


def deal_into_folds(labels: numpy.ndarray, has_classes: bool, rng: numpy.random.Generator) -> Any:
    order = rng.permutation(len(labels))
    order = order[labels[order].argsort(kind="stable")] if has_classes else order
    folds = numpy.empty(len(labels), dtype=int)
    folds[order] = numpy.arange(len(labels)) % FOLD_COUNT
    return folds


def hold_out_new_groups(
    is_late: numpy.ndarray, groups: numpy.ndarray, rng: numpy.random.Generator
) -> Any:
    """Returns one fold of the late rows of some groups, chosen as the flow's `split` step chooses the test."""
    _, groups = numpy.unique(groups, return_inverse=True)
    late_rows = numpy.bincount(groups, is_late)
    early_rows = numpy.bincount(groups, ~is_late)
    order = rng.permutation(len(late_rows))
    order = order[(early_rows / (early_rows + late_rows))[order].argsort(kind="stable")]

    held_before = late_rows[order].cumsum() - late_rows[order]
    train_after = early_rows.sum() - early_rows[order].cumsum()
    is_needed = held_before < LATE_FRACTION * (held_before + train_after + early_rows[order])
    is_new = numpy.isin(groups, order[is_needed & (late_rows[order] > 0) & (train_after > 0)])
    return numpy.where(is_new != is_late, SET_ASIDE, numpy.where(is_late, 0, -1))


def assign_folds(
    labels: numpy.ndarray,
    has_classes: bool,
    method: str,
    ranks: numpy.ndarray,
    seed: int,
    copies: numpy.ndarray | None = None,
    groups: numpy.ndarray | None = None,
) -> Any:
    """Returns each row's validation fold, or a negative number for none.

    `ranks` holds each row's time rank or group index. Rows with the same number in `copies` stay together. `groups`
    matters for a split by time and group.
    """
    rng = numpy.random.default_rng(seed)
    if method == "time":
        # Use a single fold of the latest rows, mirroring the test split.
        cut = min(numpy.quantile(ranks, 1 - LATE_FRACTION, method="lower"), ranks.max() - 1)
        folds = numpy.where(ranks > cut, 0, -1)
        if groups is not None:
            folds = hold_out_new_groups(ranks > cut, groups, rng)
        if copies is not None:
            folds[(folds == 0) & numpy.isin(copies, copies[folds == -1])] = SET_ASIDE
    elif method == "group":
        ranks = ranks if copies is None else merge_clusters(ranks, copies)
        folds = (rng.permutation(ranks.max() + 2) % FOLD_COUNT)[ranks]
    elif copies is not None:
        _, first_rows, originals = numpy.unique(copies, return_index=True, return_inverse=True)
        folds = deal_into_folds(labels[first_rows], has_classes, rng)[originals]
    else:
        folds = deal_into_folds(labels, has_classes, rng)

    # Each fold must train on each class.
    for label in numpy.unique(labels) if has_classes else ():
        class_rows = numpy.flatnonzero(labels == label)
        class_folds = set(folds[class_rows].tolist()) - {SET_ASIDE}
        if len(class_folds) < 2 and -1 not in class_folds:
            first = class_rows[0]
            folds[first if copies is None else copies == copies[first]] = -1

    is_held_out = folds >= 0
    folds[is_held_out] = numpy.unique(folds[is_held_out], return_inverse=True)[1]
    return folds


@dataclass
class Search:
    # The total number of folds, and the number used to compare candidates.
    folds: int
    compared: int
    # Whether the chosen candidates are fitted again on all rows, instead of on more folds.
    refits: bool
    trials: int
    seed: int
    # Returns the size of the dense feature matrix, given the number of segments used to encode each numeric column.
    dense_cells: Any
    is_timed: bool
    # The base learning rate for boosted trees.
    rate: float = 0.05
    # Estimated seconds per LightGBM fit at that learning rate. None until the pilot has finished.
    cost: float | None = None
    # The time limit of one fit, and the time reserved for the selected candidates' final fits.
    most: float = math.inf
    reserve: float = 0.0
    candidates: list[Candidate] = field(default_factory=list)
    queue: list[Task] = field(default_factory=list)

    def pilot_task(self, seconds_left: float) -> Task:
        family, settings = space.propose(0, [], self.seed)
        return Task(
            -1, family, settings | {"learning_rate": PILOT_LEARNING_RATE}, 0, seconds_left / 10
        )

    def plan(
        self, pilot_seconds: float, validation_rows: int, seconds_left: float, workers: int
    ) -> None:
        """Derives the learning rate, the fold count and the time limits from the pilot fit."""
        fits_per_candidate = seconds_left * workers / (PLANNED_CANDIDATES * pilot_seconds)
        self.rate = round(
            float(
                numpy.clip(
                    PILOT_LEARNING_RATE * min(self.folds, 4) / fits_per_candidate,
                    *LEARNING_RATE_RANGE,
                )
            ),
            3,
        )
        self.rate = max(
            self.rate, round(min(0.05, PILOT_LEARNING_RATE * self.folds / fits_per_candidate), 3)
        )
        self.cost = pilot_seconds * PILOT_LEARNING_RATE / self.rate

        affordable_folds = fits_per_candidate * self.rate / PILOT_LEARNING_RATE
        # If the validation rows are too few, use up to twice the affordable folds, even though fewer candidates can
        # then be tried.
        self.compared = int(
            numpy.clip(
                round(
                    max(
                        affordable_folds,
                        min(2 * affordable_folds, TARGET_VALIDATION_ROWS / validation_rows),
                    )
                ),
                1,
                self.folds,
            )
        )

        self.reserve = seconds_left * 0.4 * (1 if self.refits else 1 - self.compared / self.folds)
        self.most = (seconds_left - self.reserve) * min(1, workers / self.compared / 4)

    def ranked_candidates(self, before_trial: float = math.inf) -> list[Candidate]:
        finished_candidates = (
            it for it in self.candidates if it.loss is not None and it.trial < before_trial
        )
        return sorted(finished_candidates, key=lambda it: (it.loss, it.trial))

    def next(self, seconds_left: float, workers: int) -> Task | None:
        """Returns the next task, if one can start now."""
        while not self.queue and len(self.candidates) < self.trials:
            trial = len(self.candidates)
            before_trial = math.inf if self.is_timed else trial - TRIAL_LAG
            is_unfinished = (
                it.loss is None and not it.has_failed
                for it in self.candidates
                if it.trial < before_trial
            )
            if trial >= len(space.INITIAL_CANDIDATES) and not self.is_timed and any(is_unfinished):
                return None

            # Allow time for the running fits to finish first.
            seconds = min(
                self.most,
                (seconds_left - self.reserve) / (0.5 + math.ceil(self.compared / workers)),
            )
            if trial and seconds < min(self.most, self.cost or 0) / 2:
                return None

            ranked = [(it.family, it.settings) for it in self.ranked_candidates(before_trial)]
            family, settings = space.propose(trial, ranked, self.seed)
            if family in space.LEARNING_RATE_FACTORS:
                # Raise the learning rate if there is no time for the usual number of rounds.
                speedup = (
                    max(1, space.RELATIVE_COSTS[family] * (self.cost or 0) / seconds)
                    if trial
                    else 1
                )
                rate = self.rate * space.LEARNING_RATE_FACTORS[family] * speedup
                settings["learning_rate"] = round(min(rate, 3 * PILOT_LEARNING_RATE), 3)

            self.candidates.append(Candidate(trial, family, settings))
            cells = (
                0
                if family in space.LEARNING_RATE_FACTORS
                else self.dense_cells(settings.get("pieces", 0))
            )
            if cells > MAX_DENSE_CELLS:
                self.candidates[-1].has_failed = True
                continue
            self.queue = [Task(trial, family, settings, it, seconds) for it in range(self.compared)]

        if not self.queue:
            return None
        # The later folds of the first trial always get some time, or there would be no model.
        task = self.queue.pop(0)
        return replace(task, seconds=min(task.seconds, max(seconds_left, 0 if task.trial else 0.1)))

    def record(self, task: Task, fit: FitResult | None) -> Candidate | None:
        """Records a fit, or a failure if `fit` is None. Returns the candidate if this was its last comparison fold."""
        candidate = self.candidates[task.trial]
        if candidate.has_failed or (fit is None and candidate.loss is not None):
            return None
        if fit is None:
            candidate.has_failed = True
            candidate.fits = {}
            self.queue = [it for it in self.queue if it.trial != task.trial]
            return None

        candidate.fits[task.fold] = fit
        candidate.seconds += float(fit.seconds)
        return (
            candidate if candidate.loss is None and len(candidate.fits) == self.compared else None
        )

    def kept(self) -> list[Candidate]:
        """Returns the candidates eligible for the ensemble, and frees the other candidates' models."""
        survivors = []
        for rank, candidate in enumerate(self.ranked_candidates()):
            if rank < MAX_RETAINED_CANDIDATES or candidate.trial < len(space.INITIAL_CANDIDATES):
                survivors.append(candidate)
            else:
                candidate.fits = {}
        return [it for it in survivors if it.fits]

    def complete(self, members: list[tuple[Candidate, float]]) -> None:
        """Queues the remaining fits of the ensemble members, favoring those with more weight."""
        prioritized_tasks = []
        for candidate, weight in members:
            fits = candidate.fits.values()
            task = Task(candidate.trial, candidate.family, candidate.settings, 0, 0)
            task.seconds = max(float(it.seconds) for it in fits)
            if self.refits:
                # With 25% more rows, slightly more rounds work best.
                task.fold, task.rounds = ALL_ROWS, math.ceil(1.1 * max(it.rounds for it in fits))
                prioritized_tasks.append((-weight, task))
            for fold in range(self.compared, self.folds):
                prioritized_tasks.append(
                    (fold**2 * task.seconds / weight, replace(task, fold=fold))
                )

        tasks = (task for _, task in sorted(prioritized_tasks, key=lambda it: it[0]))
        self.queue = [it for it in tasks if it.fold not in self.candidates[it.trial].fits]

    def next_final_task(self, seconds_left: float) -> Task | None:
        while self.queue:
            task = self.queue.pop(0)
            if task.seconds * (1.5 if self.refits else 1.05) < seconds_left:
                task.seconds = seconds_left if self.refits else min(seconds_left, self.most)
                return task
        return None
