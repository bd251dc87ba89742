"""Compares `cluster train` with FLAML and AutoGluon on fifteen real tabular datasets, with equal time budgets and
cores.

Setup: pip install 'autogluon.tabular[lightgbm,catboost,xgboost,fastai]' 'flaml[automl]' rdata pyarrow
Usage: python benches/speed/automl.py CLUSTER FOLDER [--seconds 60] [--only TABLE] [--only-tool TOOL] [--cores N]

Each table loses its copies, and is split three times. Each tool uses its defaults, is given the metric, and trains
on three quarters of the rows. This script scores its predictions for the rest by AUC (binary), accuracy (multiclass)
or R² (regression), and `automl_ties.py` decides which differences count. The peers' time excludes their imports,
while Cohort's covers the whole command.

Each finished run is kept in FOLDER or `--keep`, so a rerun computes only what is missing. Another CLUSTER repeats
only Cohort's runs. Exits with 1 if a target is missed.
"""

import argparse
import contextlib
import functools
import hashlib
import itertools
import json
import os
import queue
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import automl_tables
import automl_ties
import numpy
import pandas
from sklearn import metrics

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results

CORES = len(os.sched_getaffinity(0))
# Targets: Cohort's relative gap to the best score, and its run time as a multiple of the budget.
MAX_SCORE_GAP = 0.02
MAX_TIME_RATIO = 1.2
BOOTSTRAP_SAMPLES = 200
SPLITS = range(automl_tables.SPLIT_COUNT)


class Case:
    def __init__(self, arguments: argparse.Namespace, table: str, split: int) -> None:
        self.table = table
        self.split = split
        self.program = str(arguments.cluster.resolve())
        self.seconds = arguments.seconds
        self.folder, self.target = automl_tables.fetch(arguments.folder.resolve(), table, split)
        self.train, self.rows = (
            pandas.read_csv(self.folder / it) for it in ("train.csv", "test.csv")
        )
        self.truth = self.rows.pop(self.target).to_numpy()
        # A target with fewer than 30 distinct values means classification.
        self.classes = sorted(set(self.train[self.target]))
        if len(self.classes) >= 30:
            self.classes = []
        self.metric = (
            "r2" if not self.classes else "roc_auc" if len(self.classes) == 2 else "accuracy"
        )

    def score(self, predictions: Any, rows: Any = slice(None)) -> float:
        """Scores regression outputs, or class probabilities in sorted class order."""
        truth = self.truth[rows]
        predictions = predictions[rows]
        if self.metric == "r2":
            return float(metrics.r2_score(truth, predictions))
        if self.metric == "roc_auc":
            return float(metrics.roc_auc_score(truth == self.classes[1], predictions[:, 1]))
        return float((numpy.array(self.classes)[predictions.argmax(axis=1)] == truth).mean())


def run_cohort(case: Case) -> tuple[Any, float]:
    def run_cli(*args: object) -> str:
        command = [case.program, *map(str, args)]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout

    # With `--test`, Cohort trains on the same rows as the baselines. The test set does not affect the model.
    started_at = time.monotonic()
    test = case.folder / "test.csv"
    options = [
        "--target",
        case.target,
        "--test",
        test,
        "--time",
        f"{case.seconds}s",
        "--name",
        "bench",
    ]
    report = json.loads(run_cli("train", case.folder / "train.csv", *options, "--json"))
    seconds = time.monotonic() - started_at

    case.rows.to_csv("rows.csv", index=False)
    response = json.loads(run_cli("predict", "bench", "--input", "rows.csv"))
    field = "probabilities" if case.classes else "score"
    predictions = numpy.array([it[field] for it in response["predictions"]])
    score = case.score(predictions)
    if abs(score - report["test"][report["metric"]]) > 1e-4:
        sys.exit(f"the saved model scores {score}, but its report says {report['test']}")
    return predictions, seconds


def run_flaml(case: Case) -> tuple[Any, float]:
    from flaml import AutoML

    started_at = time.monotonic()
    model = AutoML()
    task = "classification" if case.classes else "regression"
    fit_options = {
        "task": task,
        "metric": case.metric,
        "time_budget": case.seconds,
        "n_jobs": CORES,
    }
    model.fit(dataframe=case.train, label=case.target, verbose=0, **fit_options)
    seconds = time.monotonic() - started_at
    return (model.predict_proba if case.classes else model.predict)(case.rows), seconds


def run_autogluon(case: Case) -> tuple[Any, float]:
    # Import these up front, so that AutoGluon does not spend its time budget on them.
    import catboost  # noqa: F401
    import fastai.tabular.all  # noqa: F401
    import lightgbm  # noqa: F401
    import xgboost  # noqa: F401
    from autogluon.tabular import TabularPredictor

    started_at = time.monotonic()
    model = TabularPredictor(case.target, eval_metric=case.metric, verbosity=1)
    model.fit(case.train, time_limit=case.seconds, num_cpus=CORES)
    seconds = time.monotonic() - started_at

    print("AutoGluon has fitted", ", ".join(model.model_names()), file=sys.stderr)
    if not case.classes:
        return model.predict(case.rows), seconds
    return model.predict_proba(case.rows)[case.classes], seconds


TOOLS = {"Cohort": run_cohort, "FLAML": run_flaml, "AutoGluon": run_autogluon}
PEERS = ("AutoGluon", "FLAML")
OUTCOME_LABELS = {
    automl_ties.WIN: "better than",
    automl_ties.TIE: "tied with",
    automl_ties.LOSS: "worse than",
}
METRIC_LABELS = {"roc_auc": "AUC", "accuracy": "accuracy", "r2": "R²"}


@functools.cache
def program_digest(program: Path) -> str:
    with program.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()[:8]


def result_path(arguments: argparse.Namespace, table: str, split: int, tool: str) -> Path:
    version = f"-{program_digest(arguments.cluster)}" if tool == "Cohort" else ""
    name = f"{table}-split{split}-{tool}{version}-{arguments.seconds}s-{arguments.cores}.npz"
    return Path(arguments.keep or arguments.folder, name).resolve()


def missing_runs(arguments: argparse.Namespace, tools: list[str]) -> list[tuple[str, int, str]]:
    runs = itertools.product(arguments.only or automl_tables.COMPARED_TABLES, SPLITS, tools)
    return [run for run in runs if not result_path(arguments, *run).exists()]


def run_tool(arguments: argparse.Namespace) -> None:
    """Runs one tool on one split in this process, and keeps its predictions."""
    case = Case(arguments, arguments.table, arguments.split)
    path = result_path(arguments, case.table, case.split, arguments.tool)
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        outputs, seconds = TOOLS[arguments.tool](case)

    predictions = numpy.asarray(outputs, dtype=float)
    path.parent.mkdir(parents=True, exist_ok=True)
    # An interrupted run must not leave a file that looks finished.
    partial_path = path.with_suffix(".partial.npz")
    numpy.savez(partial_path, predictions=predictions, seconds=seconds)
    partial_path.rename(path)
    print(f"{path.stem}: {case.score(predictions):.4f} in {seconds:.0f} s", flush=True)


def measure(arguments: argparse.Namespace, runs: list[tuple[str, int, str]]) -> None:
    """Runs each tool in its own process, with as many in parallel as the cores allow."""
    cores = sorted(os.sched_getaffinity(0))
    free_cpu_sets = queue.Queue[str]()
    for end in range(arguments.cores, len(cores) + 1, arguments.cores):
        free_cpu_sets.put(",".join(map(str, cores[end - arguments.cores : end])))

    def run_pinned(table: str, split: int, tool: str, *options: str) -> None:
        cpu_set = free_cpu_sets.get()
        try:
            args = [*sys.argv, "--table", table, "--split", str(split), "--tool", tool, *options]
            subprocess.run(["taskset", "-c", cpu_set, sys.executable, *args], check=True)
        finally:
            free_cpu_sets.put(cpu_set)

    # Write the splits now, so that parallel runs do not write the same files.
    for table, split, _ in runs:
        automl_tables.fetch(arguments.folder.resolve(), table, split)
    if any(tool == "Cohort" for _, _, tool in runs):
        # Warm up, because the first search on a host installs packages.
        with tempfile.TemporaryDirectory() as folder:
            run_pinned(runs[0][0], 0, "Cohort", f"--keep={folder}")

    with ThreadPoolExecutor(free_cpu_sets.qsize()) as pool:
        list(pool.map(lambda run: run_pinned(*run), runs))


@dataclass
class TableResult:
    metric: str
    # Per tool: the mean score over the splits, the rank, and the longest run.
    scores: dict[str, float]
    ranks: dict[str, float]
    seconds: dict[str, float]
    # Cohort's outcome against each peer.
    outcomes: dict[str, int]


def evaluate(arguments: argparse.Namespace, table: str) -> TableResult:
    rng = numpy.random.default_rng(0)
    splits_by_tool: dict[str, list[automl_ties.SplitScore]] = {tool: [] for tool in TOOLS}
    seconds = dict.fromkeys(TOOLS, 0.0)
    for split in SPLITS:
        case = Case(arguments, table, split)
        samples = rng.integers(len(case.truth), size=(BOOTSTRAP_SAMPLES, len(case.truth)))
        for tool, splits in splits_by_tool.items():
            with numpy.load(result_path(arguments, table, split, tool)) as run:
                predictions = run["predictions"]
                seconds[tool] = max(seconds[tool], float(run["seconds"]))
            resampled = [case.score(predictions, rows) for rows in samples]
            splits.append(automl_ties.SplitScore(case.score(predictions), resampled))

    scores = {
        tool: float(numpy.mean([it.score for it in splits]))
        for tool, splits in splits_by_tool.items()
    }
    outcomes = {
        peer: automl_ties.compare(splits_by_tool["Cohort"], splits_by_tool[peer]) for peer in PEERS
    }
    return TableResult(case.metric, scores, automl_ties.ranks(splits_by_tool), seconds, outcomes)


def mean_ranks(tables: list[TableResult]) -> dict[str, float]:
    return {tool: round(sum(it.ranks[tool] for it in tables) / len(tables), 2) for tool in TOOLS}


def summarize(arguments: argparse.Namespace) -> None:
    by_name = {
        it: evaluate(arguments, it) for it in arguments.only or automl_tables.COMPARED_TABLES
    }
    tables = list(by_name.values())
    for name, table in by_name.items():
        results.scores(name, METRIC_LABELS[table.metric], table.scores)

    ranks = mean_ranks(tables)
    results.scores("mean rank", "", ranks)
    if fresh_tables := [it for name, it in by_name.items() if name in automl_tables.FRESH_TABLES]:
        results.scores("mean rank on the fresh tables", "", mean_ranks(fresh_tables))
    seconds = {tool: round(max(it.seconds[tool] for it in tables), 2) for tool in TOOLS}
    results.scores("longest run", "s", seconds)

    for peer, (outcome, label) in itertools.product(PEERS, OUTCOME_LABELS.items()):
        names = [name for name, it in by_name.items() if it.outcomes[peer] == outcome]
        note = "" if outcome == automl_ties.TIE else ", ".join(names)
        results.figure(f"{label} {peer}", len(names), f"of {len(tables)}", note=note)

    gaps = {name: 1 - it.scores["Cohort"] / max(it.scores.values()) for name, it in by_name.items()}
    worst = max(gaps, key=gaps.__getitem__)
    results.figure(
        f"most behind the best, on {worst}", 100 * gaps[worst], "%", at_most=100 * MAX_SCORE_GAP
    )
    lead = min(ranks[peer] for peer in PEERS) - ranks["Cohort"]
    results.figure("lead in the mean rank", lead, at_least=0)
    budget_percent = 100 * seconds["Cohort"] / arguments.seconds
    results.figure(
        f"longest run, of {arguments.seconds} s", budget_percent, "%", at_most=100 * MAX_TIME_RATIO
    )


def main() -> None:
    tables = automl_tables.ALL_TABLES
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--keep", type=Path, help="another folder for the results")
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--cores", type=int, default=CORES, help="of each tool")
    parser.add_argument("--only", choices=tables, action="append")
    parser.add_argument("--only-tool", choices=TOOLS, action="append")
    parser.add_argument("--tool", choices=TOOLS, help="run only this one, in this process")
    parser.add_argument("--table", choices=tables, help="for --tool")
    parser.add_argument("--split", type=int, choices=SPLITS, default=0, help="for --tool")
    arguments = parser.parse_args()

    if arguments.tool:
        run_tool(arguments)
        return

    if not 1 <= arguments.cores <= CORES:
        parser.error(f"--cores is {arguments.cores}, expected 1 to {CORES}")
    measure(arguments, missing_runs(arguments, arguments.only_tool or list(TOOLS)))
    if remaining := missing_runs(arguments, list(TOOLS)):
        print(f"{len(remaining)} runs of the other tools remain")
        return

    summarize(arguments)
    results.finish()


if __name__ == "__main__":
    main()
