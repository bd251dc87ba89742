"""Runs the search on prepared rows, and saves the ensemble."""

from __future__ import annotations

import math
import sys
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy

from ...files import Refusal, counted
from ..job import STOPPED, Job
from ..peers import Peers
from . import checkpoint, measures, mixing
from .ensemble import MEMBERS, Ensemble, Member
from .features import Dense
from .lanes import ENDED, Data, Lanes
from .prepared import Prepared
from .search import QUICK, TRIALS, Candidate, Fit, Search, Task, folds_of

CHECKPOINT_SECONDS = 120
# For the importances: the most rows in all, and for one column.
SHUFFLED_ROWS, SHUFFLED_EACH = 8000, 400
SHUFFLED_CELLS = 2_000_000


@dataclass
class Result:
    model: Ensemble
    # The predictions for the rows of `train` with the indices `held`, each by models that have not seen it.
    held: Any
    validation: Any
    test: Any
    # `validation`, `test`, `baseline`, `importances`, `trials` and `candidates`.
    report: dict[str, Any]


class Training:
    def __init__(self, job: Job, rows: Prepared, started: float) -> None:
        """`started`: by `time.monotonic`, when the job's time began."""
        self.job, self.rows, self.started, self.metric = job, rows, started, rows.target.metric
        labels, has_classes = rows.train.labels, bool(rows.classes)
        self.model = model = Ensemble(
            Dense.fit(rows.train.features, rows.features.sizes), [], rows.classes
        )
        self.shares = numpy.bincount(labels) / len(labels) if has_classes else None
        if not has_classes:
            model.mean, model.deviation = float(labels.mean()), float(labels.std()) or 1.0
            labels = (labels - model.mean) / model.deviation
        folds = folds_of(labels, has_classes, rows.method, rows.ranks, job.seed)
        if folds.max() < 0 or (folds == 0).all():
            raise Refusal(
                f"the rows for training have only one {rows.method}, expected several: split by another column"
            )
        classes, count = len(rows.classes or ()), int(folds.max()) + 1
        self.data = Data(
            rows.train.features, labels, classes, folds, rows.test.features, model.dense, job.seed
        )
        trials, self.limit = job.settings["trials"], job.settings["time"]
        self.search = Search(
            count,
            count,
            rows.method == "time",
            trials or TRIALS,
            job.seed,
            lambda pieces: len(labels) * model.dense.width(pieces),
            bool(self.limit),
        )
        self.identity = f"{zlib.crc32(rows.train.features.tobytes())} {zlib.crc32(labels.tobytes())} {zlib.crc32(rows.test.features.tobytes())} {job.seed} {job.settings}"
        self.saved, self.failure = time.monotonic(), ""
        # The fits whose process has ended.
        self.lost = 0

    def left(self) -> float:
        """The seconds for fits. The rest is for the report and for storing the model."""
        used = time.monotonic() - self.started
        return 0.96 * self.limit - 1 - used if self.limit else math.inf

    def held(self, folds: int) -> Any:
        return numpy.hstack([numpy.flatnonzero(self.data.folds == it) for it in range(folds)])

    def measure(self, labels: Any, outputs: Any) -> dict[str, float]:
        return measures.measure(self.model, labels, self.model.finished(outputs), self.shares)

    def choose(self, candidates: list[Candidate], folds: int) -> list[tuple[Candidate, float]]:
        labels = self.data.labels[self.held(folds)]
        weights = mixing.weights([it.held(folds) for it in candidates], labels, self.metric)
        pairs = (it for it in zip(candidates, weights, strict=True) if it[1])
        return sorted(pairs, key=lambda it: -it[1])

    def record(self, task: Task, fit: Fit | str) -> None:
        search, metric = self.search, self.metric
        if isinstance(fit, str):
            self.failure, self.lost = fit, self.lost + (fit == ENDED)
            self.job.say(f"trial {task.trial + 1} ({task.family}) has failed: {fit}")
        if not (candidate := search.record(task, None if isinstance(fit, str) else fit)):
            return
        held, outputs = self.held(search.compared), candidate.held(search.compared)
        candidate.loss = mixing.loss_of(metric, self.data.labels[held], outputs.shape[1])(outputs)
        candidate.metrics = self.measure(self.rows.train.labels[held], outputs)
        search.kept()
        scores = [it.metrics[metric] for it in search.ranked() if metric in it.metrics]
        line = f"trial {len(search.ranked())}: {candidate.name}"
        if metric in candidate.metrics:
            best = (min if metric in measures.MINIMIZED else max)(scores)
            line += f" {metric} {candidate.metrics[metric]:.4g}, best {best:.4g}"
            self.job.report(len(scores), {f"validation:{metric}": best}, "")
        self.job.say(f"{line} ({candidate.seconds:.1f} s)")

    def drive(self, lanes: Lanes, take: Callable[[], Task | None]) -> None:
        """Until there is nothing to take, or the time is up and there is a model."""
        while True:
            while lanes.idle and (task := take()):
                lanes.give(task)
            if not lanes.busy or (self.left() < 0 and self.search.ranked()):
                return
            finished = lanes.finished(0.1)
            is_stopping = self.job.is_stopping()
            for task, fit in [] if is_stopping else finished:
                self.record(task, fit)
            if is_stopping or time.monotonic() - self.saved > CHECKPOINT_SECONDS:
                self.saved = time.monotonic()
                checkpoint.save(
                    self.job.checkpoints, self.search, self.identity, self.saved - self.started
                )
            if is_stopping:
                self.job.say(
                    f"stopped after {counted(len(self.search.ranked()), 'trial')}, checkpoint saved"
                )
                sys.exit(STOPPED)

    def find(self, lanes: Lanes) -> tuple[list[tuple[Candidate, float]], int]:
        """The chosen candidates with their weights, and the folds that all of them have."""
        search = self.search
        if used := checkpoint.restore(self.job.checkpoints, search, self.identity):
            self.started -= used
            self.job.say(
                f"continuing from the checkpoint after {counted(len(search.ranked()), 'trial')}"
            )
        elif self.limit:
            lanes.give(search.pilot(max(1, self.left())))
            ((task, fit),) = lanes.finished(1e6)
            if isinstance(fit, str):
                raise Refusal(f"no model can be fitted: {fit}")
            search.plan(
                max(0.02, float(fit.seconds)), len(fit.held), max(1, self.left()), lanes.count
            )
            # If the time allows no lower rate, it was the first fit of the first trial.
            if search.rate >= QUICK and (first := search.next(max(1, self.left()), lanes.count)):
                search.candidates[0].settings = first.settings | task.settings
                self.record(first, fit)
        self.job.say(
            f"comparing models on {search.compared} of {counted(search.folds, 'fold')}, {lanes.count} at a time"
        )
        self.drive(lanes, lambda: search.next(self.left(), lanes.count))
        if not (candidates := search.kept()):
            raise Refusal(f"no model can be fitted: {self.failure}")
        chosen = self.choose(candidates, search.compared)
        search.complete(chosen)
        self.drive(lanes, lambda: search.next_of_chosen(self.left()))
        folds = search.compared
        while all(folds in it.fits for it, _ in chosen):
            folds += 1
        return self.choose(
            [it for it, _ in chosen], folds
        ) if folds > search.compared else chosen, folds

    def importances(self) -> list[tuple[str, float]]:
        """How far the predictions move if the values of a column are shuffled, as shares of 1."""
        origins, random = self.rows.origins, numpy.random.default_rng(0)
        predict, features = self.model.predictor(self.job.model, 1), self.rows.train.features
        count = max(20, min(SHUFFLED_EACH, SHUFFLED_ROWS // len(origins)))
        own, others = (features[random.integers(len(features), size=count)] for _ in range(2))
        start, usual = time.monotonic(), predict(own)
        if self.limit:
            affordable = (0.3 + 0.015 * self.limit) / (time.monotonic() - start) / len(origins)
            count = max(min(10, 1 + 2000 // len(origins)), int(count * min(1, affordable)))
        groups, parts = list(origins.values()), []
        size = max(1, SHUFFLED_CELLS // own[:count].size)
        for some in (groups[at : at + size] for at in range(0, len(groups), size)):
            changed = numpy.tile(own[:count], (len(some), 1, 1))
            for block, columns in zip(changed, some, strict=True):
                block[:, columns] = others[:count, columns]
            parts.append(predict(changed.reshape(-1, own.shape[1])))
        moved = numpy.concatenate(parts).reshape(len(origins), count, -1)
        amounts = abs(moved - usual[:count].reshape(count, -1)).mean(axis=(1, 2))
        shares = (amounts / (amounts.sum() or 1)).round(4).tolist()
        return sorted(zip(origins, shares, strict=True), key=lambda it: -it[1])

    def baseline(self) -> dict[str, Any]:
        labels, has_classes = self.rows.test.labels, bool(self.rows.classes)
        usual = numpy.median(self.rows.train.labels) if self.metric == "mae" else self.model.mean
        predictions = (
            numpy.tile(self.shares, (len(labels), 1))
            if has_classes
            else numpy.full(len(labels), usual)
        )
        name = (
            "the most frequent class"
            if has_classes
            else "the median"
            if self.metric == "mae"
            else "the mean"
        )
        plain = Ensemble(self.model.dense, [], self.model.classes)
        return {"name": name, "test": measures.measure(plain, labels, predictions, self.shares)}

    def tell_of_gaps(self) -> None:
        """Of a search that was poorer than asked for."""
        report, trials = self.rows.report, len(self.search.ranked())
        if self.lost:
            text = f"the search has lost {counted(self.lost, 'fit')}, perhaps for lack of memory: with more, the model may be better"
            self.job.say(f"warning: {text}")
            report["warnings"].append({"column": "", "kind": "trials", "message": text})
        elif self.limit and trials < min(3, self.search.trials):
            text = f"the time was enough for only {counted(trials, 'trial')}: with more, the model may be much better"
            self.job.say(f"note: {text}")
            report["notes"].append(text)

    def run(self) -> Result | None:
        """Saves the ensemble. Only the first instance has a result."""
        job, model, rows = self.job, self.model, self.rows
        peers = Peers(job.rank, job.count)
        # Also for the lanes, so that a stop is not taken for a failure of their trials.
        job.defer_stop()
        lanes = Lanes(self.data, peers, job.threads)
        try:
            if job.rank > 0:
                if peers.gather(None)[0] == STOPPED:
                    sys.exit(STOPPED)
                return None
            try:
                chosen, folds = self.find(lanes)
            except SystemExit:
                peers.gather(STOPPED)
                raise
            peers.gather(None)
        finally:
            lanes.close()
        self.tell_of_gaps()
        (job.model / MEMBERS).mkdir(exist_ok=True)
        for candidate, weight in chosen:
            model.members.append(
                Member(candidate.name, candidate.family, weight, len(candidate.saved()))
            )
            for at, fit in enumerate(candidate.saved()):
                (job.model / MEMBERS / f"{candidate.name}.{at}").write_bytes(fit.model.tobytes())
        held = self.held(folds)
        validation = model.finished(
            sum(weight * it.held(folds).astype(float) for it, weight in chosen)
        )
        test = model.finished(sum(weight * it.tested() for it, weight in chosen))
        if rows.classes:
            model.factors = measures.factors(
                self.metric, rows.train.labels[held], validation, self.shares
            )
        model.save(job.model, rows.features)
        (job.checkpoints / checkpoint.FILE).unlink(missing_ok=True)
        weights, ranked = {it.name: it.weight for it in model.members}, self.search.ranked()
        sign = 1 if self.metric in measures.MINIMIZED else -1
        report = {
            "validation": measures.measure(model, rows.train.labels[held], validation, self.shares),
            "test": measures.measure(model, rows.test.labels, test, self.shares),
            "baseline": self.baseline(),
            "importances": self.importances(),
            "positive": rows.classes[measures.positive(self.shares)]
            if rows.target.problem == "binary" and rows.classes
            else None,
            "trials": len(ranked),
            "candidates": [
                {
                    "name": it.name,
                    "family": it.family,
                    "settings": it.settings,
                    "validation": it.metrics,
                }
                | {"weight": weights.get(it.name, 0), "seconds": round(it.seconds, 2)}
                for it in sorted(ranked, key=lambda it: sign * it.metrics.get(self.metric, 0))
            ],
        }
        return Result(model, held, validation, test, report)
