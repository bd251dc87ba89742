"""Measures how often `cluster train` deploys noise, and how often its intervals hold on fresh data.

Setup: pip install -r python/cohort/algorithms/automl/requirements.txt
Usage: PYTHONPATH=python python benches/algorithms/automl_checks.py CLUSTER [--tables 100] [--seed 0] [--trials 1]

Each generated table goes through the `automl` job twice, as in `cluster train`: once to draft the flow, and once to
train with it. The job runs in a fork of this process, so no cluster is needed. CLUSTER only serves as the table reader.
"""

import argparse
import json
import multiprocessing
import os
import pickle
import runpy
import sys
import tempfile
import tomllib
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy
import pandas
from sklearn import metrics

from cohort.algorithms.automl import verdict
from cohort.algorithms.automl.ensemble import Ensemble
from cohort.algorithms.flow.serve import Served

NOISE_KINDS = ("copies", "oversampled", "groups", "named groups", "rare", "categories", "doubled")
SIGNAL_KINDS = ("plain", "copies", "groups", "split groups", "rare", "categories", "weights")
PROBLEMS = ("binary", "multiclass", "regression")
SIZES = (200, 400, 800, 1500, 3000)
FRESH_ROWS = 20_000
RESAMPLES = 500
# The default of a table's pipeline.
MIN_GAIN = 0.01


@dataclass
class Population:
    """A distribution of rows, from which both the table and the fresh data are drawn."""

    kind: str
    problem: str
    has_signal: bool
    seed: int

    def __post_init__(self) -> None:
        rng = numpy.random.default_rng(self.seed)
        self.is_categorical = self.kind in ("categories", "doubled")
        self.has_groups = "groups" in self.kind
        self.width = int(rng.integers(2, 4) if self.is_categorical else rng.integers(3, 9))
        self.class_count = 2 if self.problem == "binary" else int(rng.integers(3, 6))
        self.levels = rng.normal(size=(self.width, int(rng.integers(3, 8))))
        self.group_size = int(rng.integers(2, 9))
        self.noise = rng.uniform(0.5, 0.9)

        slopes = rng.uniform(0.5, 1, self.width) * rng.choice([-1, 1], self.width)
        self.slopes = slopes / numpy.linalg.norm(slopes)
        self.levels = (self.levels - self.levels.mean(1)[:, None]) / self.levels.std(1)[:, None]

        shares = rng.dirichlet([8] * self.class_count)
        if self.kind in ("rare", "oversampled"):
            shares[-1] = rng.uniform(0.04, 0.08) if self.has_signal else rng.uniform(0.01, 0.08)
        self.shares = shares / shares.sum()

    def draw(self, count: int, rng: numpy.random.Generator) -> pandas.DataFrame:
        """Returns independent rows or groups. The column `unit` numbers them."""
        units = numpy.arange(count) // (self.group_size if self.has_groups else 1)
        values = rng.normal(size=(count, self.width))[units]
        if self.has_groups:
            values += rng.normal(0, 0.05, values.shape)

        table = pandas.DataFrame((50 + 10 * values).round(4)).add_prefix("x")
        if self.is_categorical:
            codes = rng.integers(self.levels.shape[1], size=values.shape)
            values = self.levels[numpy.arange(self.width), codes]
            table = "level " + pandas.DataFrame(codes).add_prefix("x").astype(str)

        # Without signal, all rows of a group have one random target, which a model can memorize.
        latent = rng.normal(size=count)
        if not self.has_signal or self.kind == "split groups":
            latent = latent[units]
        if self.has_signal:
            latent = (values @ self.slopes + self.noise * latent) / numpy.hypot(1, self.noise)

        normal_sample = numpy.random.default_rng(0).normal(size=10_000)
        cuts = numpy.quantile(normal_sample, self.shares.cumsum()[:-1])
        classes = numpy.array(list("abcde"))[cuts.searchsorted(latent)]
        table["y"] = (100 + 20 * latent).round(3) if self.problem == "regression" else classes
        if self.kind == "weights":
            table["w"] = rng.lognormal(0, 0.7, count).round(3) + 0.01
        if self.has_groups:
            # Without a telling name, only the measurements show that the column is an entity.
            name = "ref" if self.kind == "groups" else "patient_id"
            table[name] = [f"P{it:05}" for it in units]
        return table.assign(unit=units)

    def table(self, count: int) -> pandas.DataFrame:
        rng = numpy.random.default_rng([self.seed, 1])
        table = self.draw(count, rng)
        repeats = numpy.ones(count, int)
        if self.kind == "copies":
            repeats = rng.integers(1, rng.integers(3, 7), count)
        elif self.kind == "doubled":
            repeats += 1
        elif self.kind == "oversampled":
            is_extreme = (
                table["y"] > 125 if self.problem == "regression" else table["y"] == table["y"].max()
            )
            repeats += int(rng.integers(3, 10)) * is_extreme.to_numpy()

        table = table.loc[table.index.repeat(repeats)].sample(frac=1, random_state=self.seed)
        return table.assign(row=rng.integers(1, 4, len(table)).cumsum())

    def settings(self) -> dict[str, str]:
        flags = {"split groups": {"split_group": "patient_id"}, "weights": {"weight": "w"}}
        return flags.get(self.kind, {})


def run_job(base: Path, settings: dict[str, str]) -> None:
    """Runs the job in a fork, which also saves the predictions for the test rows."""

    def run() -> None:
        judge = verdict.judge

        def save_and_judge(training: Any, result: Any) -> Any:
            test = training.rows.test
            rows = test.features, test.labels, result.test, test.all_weights()
            (base / "test.pickle").write_bytes(pickle.dumps(rows))
            return judge(training, result)

        verdict.judge = save_and_judge
        os.environ["SAGEMAKER_BASE_DIR"] = str(base)
        os.environ["CLUSTER_METRICS_FILE"] = str(base / "metrics.jsonl")
        sys.stdout = (base / "log.txt").open("w")
        runpy.run_module("cohort.algorithms.automl")

    (base / "input/config/hyperparameters.json").write_text(json.dumps(settings))
    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    process.join()
    if process.exitcode:
        raise RuntimeError(f"the job has failed with the settings {list(settings)}")


def train(base: Path, table: pandas.DataFrame, settings: dict[str, str]) -> dict[str, float]:
    """Returns the job's final metrics."""
    for folder in ("input/config", "input/data/train"):
        (base / folder).mkdir(parents=True)
    table.drop(columns="unit").to_csv(base / "input/data/train/table.csv", index=False)

    run_job(base, settings | {"target": "y", "draft_only": "true"})
    flow = tomllib.loads((base / "output/data/flow.toml").read_text())
    run_job(base, settings | {"flow": json.dumps(flow), "split_group": ""})
    return dict(json.loads((base / "metrics.jsonl").read_text().splitlines()[-1]))


def score(problem: str, labels: Any, predictions: Any, weights: Any) -> float:
    """Computes the default metric with scikit-learn."""
    if problem == "regression":
        return float(metrics.r2_score(labels, predictions, sample_weight=weights))
    if problem == "binary":
        return float(metrics.roc_auc_score(labels, predictions[:, 1], sample_weight=weights))
    return float(metrics.accuracy_score(labels, predictions.argmax(1), sample_weight=weights))


def score_on_fresh_data(population: Population, folder: Path) -> float:
    fresh = population.draw(FRESH_ROWS, numpy.random.default_rng([population.seed, 2]))
    for name in {"ref", "patient_id"} & set(fresh):
        fresh[name] = "new " + fresh[name]

    flow = Served()
    request = fresh.drop(columns=["y", "unit", "w"], errors="ignore").to_csv(index=False)
    rows = flow.decode(request.encode(), "text/csv", flow.load(folder))
    model, encoder = Ensemble.read(folder)
    predictions = model.predictor(folder)(encoder.encode_rows(rows))

    labels = pandas.Index(model.classes).get_indexer(fresh["y"]) if model.classes else fresh["y"]
    return score(population.problem, labels, predictions, fresh.get("w"))


def bootstrap_width(population: Population, table: pandas.DataFrame, base: Path) -> float:
    """Returns the width of a plain percentile bootstrap over the test's independent units, as the generator knows them."""
    features, labels, predictions, weights = pickle.loads((base / "test.pickle").read_bytes())
    units = numpy.arange(len(labels))
    if not population.is_categorical:
        keys = map(tuple, table[["x0", "x1"]].to_numpy("float32"))
        unit_by_key = dict(zip(keys, table["unit"], strict=True))
        units = numpy.array([unit_by_key[tuple(it)] for it in features[:, :2]])

    rng = numpy.random.default_rng(1)
    members = [numpy.flatnonzero(units == it) for it in numpy.unique(units)]
    scores = list[float]()
    while len(scores) < RESAMPLES:
        rows = numpy.hstack([members[it] for it in rng.integers(len(members), size=len(members))])
        if len(set(labels[rows])) > 1:
            scores.append(score(population.problem, labels[rows], predictions[rows], weights[rows]))
    return float(numpy.ptp(numpy.quantile(scores, [0.025, 0.975])))


def measure(index: int, has_signal: bool, seed: int, trials: int) -> dict[str, Any]:
    # The numbers of kinds, problems and sizes have no common factor, so all combinations occur.
    kinds = SIGNAL_KINDS if has_signal else NOISE_KINDS
    kind = kinds[index % len(kinds)]
    problem = PROBLEMS[index % len(PROBLEMS)]
    population = Population(kind, problem, has_signal, 1000 * seed + 2 * index + has_signal)
    # A signal is only clear with enough groups, or enough rows of the rare class.
    size = SIZES[index % len(SIZES)]
    needs_more_rows = has_signal and (population.has_groups or kind == "rare")
    table = population.table(max(size, 800) if needs_more_rows else size)

    with tempfile.TemporaryDirectory() as folder:
        base = Path(folder)
        settings = population.settings() | {"time": "0", "trials": str(trials)}
        job_metrics = train(base, table, settings)
        result = {"index": index, "kind": kind, "problem": problem, "rows": len(table)}
        result |= {
            name: round(job_metrics[name], 4) for name in ("score", "score_low", "score_high")
        }
        result["is_deployed"] = job_metrics["checked_gain"] >= MIN_GAIN
        result["passes_on_gain"] = job_metrics["gain"] >= MIN_GAIN
        if has_signal:
            low, high = job_metrics["score_low"], job_metrics["score_high"]
            result["fresh"] = fresh = score_on_fresh_data(population, base / "model")
            result["is_covered"] = low <= fresh <= high
            result["width_ratio"] = (high - low) / bootstrap_width(population, table, base)
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path)
    parser.add_argument("--tables", type=int, default=100, help="with and without signal, each")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--trials", type=int, default=1)
    arguments = parser.parse_args()
    os.environ |= {"COHORT_PROGRAM": str(arguments.cluster.resolve()), "COHORT_THREADS": "1"}

    summaries = []
    # The tables without signal come first, because a fork is safest before this process has run a model.
    for has_signal in (False, True):
        totals = Counter[str]()
        ratios = []
        for index in range(arguments.tables):
            result = measure(index, has_signal, arguments.seed, arguments.trials)
            print(json.dumps(result), flush=True)
            totals.update(name for name, it in result.items() if it is True)
            ratios += [result["width_ratio"]] if has_signal else []

        summary = f"{totals['is_deployed']} of {arguments.tables} deployed"
        if has_signal:
            summaries.append(
                f"with signal: {summary}, {totals['is_covered']} covered; width against the bootstrap: "
                f"mean {numpy.mean(ratios):.2f}, largest {max(ratios):.2f}"
            )
        else:
            summaries.append(
                f"without signal: {summary}; {totals['passes_on_gain']} by `gain` alone"
            )
    print(*summaries, sep="\n")


if __name__ == "__main__":
    main()
