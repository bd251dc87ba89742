"""Decides what is fitted next. It has no clock: each call is told the seconds that are left.

A quick first fit shows what the table costs, and so the learning rate and how many folds each
candidate gets. If that is not all of them, the last part of the time fits the chosen candidates on the others.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Any

import numpy

from . import space
from .target import FOLDS

# The fold that holds nothing out.
ALL_ROWS = -2
TRIALS = 200
# The learning rate of the first fit, and the range of the later ones.
QUICK, RATES = 0.1, (0.02, 0.1)
# The time is planned for so many candidates that cost what LightGBM does.
PLANNED = 20
HELD_ROWS = 3000
# Without a limit of time, a trial depends only on those that began so many before it.
LAG = 8
# Besides the first ones, only the best so many candidates keep their models.
KEPT = 16
# Linear models, networks and forests get no table with more cells.
DENSE_CELLS_MAX = 200_000_000


@dataclass
class Task:
    # -1 for the quick first fit.
    trial: int
    family: str
    settings: space.Settings
    fold: int
    seconds: float
    rounds: int = 0


@dataclass
class Fit:
    model: Any
    # Its outputs for the rows that it has held out, and for those of the test.
    held: Any
    test: Any
    rounds: int
    seconds: float


@dataclass
class Candidate:
    trial: int
    family: str
    settings: space.Settings
    fits: dict[int, Fit] = field(default_factory=dict)
    # Known when it has all its folds.
    loss: float | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    seconds: float = 0.0
    has_failed: bool = False

    @property
    def name(self) -> str:
        return f"{self.family}-{self.trial + 1}"

    def held(self, folds: int) -> Any:
        return numpy.vstack([self.fits[it].held for it in range(folds)])

    def saved(self) -> list[Fit]:
        """A model of all rows replaces those of the folds."""
        return [
            self.fits[it] for it in ([ALL_ROWS] if ALL_ROWS in self.fits else sorted(self.fits))
        ]

    def tested(self) -> Any:
        return numpy.mean([it.test for it in self.saved()], axis=0, dtype=float)


def folds_of(labels: Any, has_classes: bool, method: str, ranks: Any, seed: int) -> Any:
    """For each row the fold that holds it out. `ranks`: of its time or its group."""
    random, found = numpy.random.default_rng(seed), numpy.empty(len(labels), dtype=int)
    if method == "time":
        # One fold with the latest rows, as in the test.
        cut = min(numpy.quantile(ranks, 0.8, method="lower"), ranks.max() - 1)
        found[:] = numpy.where(ranks > cut, 0, -1)
    elif method == "group":
        found[:] = (random.permutation(ranks.max() + 2) % FOLDS)[ranks]
    else:
        order = random.permutation(len(labels))
        order = order[labels[order].argsort(kind="stable")] if has_classes else order
        found[order] = numpy.arange(len(labels)) % FOLDS
    # Each fold must train on each class.
    for label in numpy.unique(labels) if has_classes else ():
        own = numpy.flatnonzero(labels == label)
        if (found[own] == found[own[0]]).all():
            found[own[0]] = -1
    is_held = found >= 0
    found[is_held] = numpy.unique(found[is_held], return_inverse=True)[1]
    return found


@dataclass
class Search:
    # All that there are, and those on which candidates are compared.
    folds: int
    compared: int
    # Whether the chosen candidates are fitted again on all rows, instead of on more folds.
    refits: bool
    trials: int
    seed: int
    # Of the table in the form for networks, by the number of pieces.
    dense_cells: Any
    is_timed: bool
    rate: float = 0.05
    # The seconds of the first fit at that rate; None until it has ended.
    cost: float | None = None
    # The most seconds of one fit, and those that are kept for the chosen candidates.
    most: float = math.inf
    reserve: float = 0.0
    candidates: list[Candidate] = field(default_factory=list)
    queue: list[Task] = field(default_factory=list)

    def pilot(self, left: float) -> Task:
        family, settings = space.propose(0, [], self.seed)
        return Task(-1, family, settings | {"learning_rate": QUICK}, 0, left / 10)

    def plan(self, seconds: float, held: int, left: float, lanes: int) -> None:
        """`seconds`, `held`: the time of the pilot, and the rows that it has held out."""
        fits = left * lanes / (PLANNED * seconds)
        self.rate = round(float(numpy.clip(QUICK * min(self.folds, 4) / fits, *RATES)), 3)
        self.rate = max(self.rate, round(min(0.05, QUICK * self.folds / fits), 3))
        self.cost = seconds * QUICK / self.rate
        usual = fits * self.rate / QUICK
        # Rather half the candidates than a comparison on few rows.
        self.compared = int(
            numpy.clip(round(max(usual, min(2 * usual, HELD_ROWS / held))), 1, self.folds)
        )
        self.reserve = left * 0.4 * (1 if self.refits else 1 - self.compared / self.folds)
        self.most = (left - self.reserve) * min(1, lanes / self.compared / 4)

    def ranked(self, before: float = math.inf) -> list[Candidate]:
        done = (it for it in self.candidates if it.loss is not None and it.trial < before)
        return sorted(done, key=lambda it: (it.loss, it.trial))

    def next(self, left: float, lanes: int) -> Task | None:
        """The next fit of a candidate, if one can begin now."""
        while not self.queue and len(self.candidates) < self.trials:
            trial = len(self.candidates)
            before = math.inf if self.is_timed else trial - LAG
            is_open = (
                it.loss is None and not it.has_failed for it in self.candidates if it.trial < before
            )
            if trial >= len(space.FIRST) and not self.is_timed and any(is_open):
                return None
            # The fits that run now end first.
            seconds = min(
                self.most, (left - self.reserve) / (0.5 + math.ceil(self.compared / lanes))
            )
            if trial and seconds < min(self.most, self.cost or 0) / 2:
                return None
            ranked = [(it.family, it.settings) for it in self.ranked(before)]
            family, settings = space.propose(trial, ranked, self.seed)
            if family in space.RATES:
                # A library must learn faster if it cannot have its usual rounds.
                haste = max(1, space.COSTS[family] * (self.cost or 0) / seconds) if trial else 1
                rate = self.rate * space.RATES[family] * haste
                settings["learning_rate"] = round(min(rate, 3 * QUICK), 3)
            self.candidates.append(Candidate(trial, family, settings))
            cells = 0 if family in space.RATES else self.dense_cells(settings.get("pieces", 0))
            if cells > DENSE_CELLS_MAX:
                self.candidates[-1].has_failed = True
                continue
            self.queue = [Task(trial, family, settings, it, seconds) for it in range(self.compared)]
        if not self.queue:
            return None
        # The later folds of the first trial always get some time, or there would be no model.
        task = self.queue.pop(0)
        return replace(task, seconds=min(task.seconds, max(left, 0 if task.trial else 0.1)))

    def record(self, task: Task, fit: Fit | None) -> Candidate | None:
        """`fit`: None if it has failed. Returns the candidate if that was its last fold."""
        candidate = self.candidates[task.trial]
        if candidate.has_failed or (fit is None and candidate.loss is not None):
            return None
        if fit is None:
            candidate.has_failed, candidate.fits = True, {}
            self.queue = [it for it in self.queue if it.trial != task.trial]
            return None
        candidate.fits[task.fold] = fit
        candidate.seconds += float(fit.seconds)
        return (
            candidate if candidate.loss is None and len(candidate.fits) == self.compared else None
        )

    def kept(self) -> list[Candidate]:
        """The candidates that may be chosen. The others lose their models."""
        found = []
        for place, candidate in enumerate(self.ranked()):
            if place < KEPT or candidate.trial < len(space.FIRST):
                found.append(candidate)
            else:
                candidate.fits = {}
        return [it for it in found if it.fits]

    def complete(self, chosen: list[tuple[Candidate, float]]) -> None:
        """Plans the remaining fits of the chosen candidates. The more weight, the sooner."""
        planned = []
        for candidate, weight in chosen:
            fits, task = (
                candidate.fits.values(),
                Task(candidate.trial, candidate.family, candidate.settings, 0, 0),
            )
            task.seconds = max(float(it.seconds) for it in fits)
            if self.refits:
                # With a quarter more rows, somewhat more rounds are best.
                task.fold, task.rounds = ALL_ROWS, math.ceil(1.1 * max(it.rounds for it in fits))
                planned.append((-weight, task))
            for fold in range(self.compared, self.folds):
                planned.append((fold**2 * task.seconds / weight, replace(task, fold=fold)))
        tasks = (task for _, task in sorted(planned, key=lambda it: it[0]))
        self.queue = [it for it in tasks if it.fold not in self.candidates[it.trial].fits]

    def next_of_chosen(self, left: float) -> Task | None:
        while self.queue:
            task = self.queue.pop(0)
            if task.seconds * (1.5 if self.refits else 1.05) < left:
                task.seconds = left if self.refits else min(left, self.most)
                return task
        return None
