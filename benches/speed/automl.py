"""Compares `cluster train` with FLAML and AutoGluon on ten real tabular datasets, with equal time budgets and
cores.

Setup: pip install 'autogluon.tabular[lightgbm,catboost,xgboost,fastai]' 'flaml[automl]' rdata pyarrow
Usage: python benches/speed/automl.py CLUSTER FOLDER [--seconds 60] [--seed 0] [--only TABLE] [--cores N]

The tools take turns. Each uses its defaults, is given the metric, and trains on three quarters of the rows. This
script scores its predictions for the rest by AUC (binary), accuracy (multiclass) or R² (regression). The baselines'
time excludes their imports, while Cohort's covers the whole command. Results are cached in FOLDER or `--keep`, so a
rerun computes only what is missing. Exits with 1 if a target is missed.
"""

import argparse
import contextlib
import json
import os
import queue
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import automl_tables
import numpy
import pandas
from scipy.stats import rankdata
from sklearn import metrics

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results

CORES = len(os.sched_getaffinity(0))
# Targets: Cohort's relative gap to the best score, and its run time as a multiple of the budget.
MAX_SCORE_GAP = 0.02
MAX_TIME_RATIO = 1.2


class Case:
    def __init__(self, arguments: argparse.Namespace, table: str) -> None:
        self.program = str(arguments.cluster.resolve())
        self.seconds = arguments.seconds
        self.folder, self.target = automl_tables.fetch(
            arguments.folder.resolve(), table, arguments.seed
        )
        self.train, self.rows = (
            pandas.read_csv(self.folder / it) for it in ("train.csv", "test.csv")
        )
        self.truth = self.rows.pop(self.target)
        # A target with fewer than 30 distinct values means classification.
        self.classes = sorted(set(self.truth)) if self.truth.nunique() < 30 else []
        self.metric = (
            "r2" if not self.classes else "roc_auc" if len(self.classes) == 2 else "accuracy"
        )

    def score(self, predictions: Any) -> float:
        """Scores regression outputs, or class probabilities in sorted class order."""
        if self.metric == "r2":
            return float(metrics.r2_score(self.truth, predictions))
        if self.metric == "roc_auc":
            return float(metrics.roc_auc_score(self.truth == self.classes[1], predictions[:, 1]))
        return float((numpy.array(self.classes)[predictions.argmax(axis=1)] == self.truth).mean())


def run_cohort(case: Case) -> tuple[float, float]:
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
    predictions = json.loads(run_cli("predict", "bench", "--input", "rows.csv"))["predictions"]
    score = case.score(
        numpy.array([it["probabilities" if case.classes else "score"] for it in predictions])
    )
    if abs(score - report["test"][report["metric"]]) > 1e-4:
        sys.exit(f"the saved model scores {score}, but its report says {report['test']}")
    return score, seconds


def run_flaml(case: Case) -> tuple[float, float]:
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
    return case.score((model.predict_proba if case.classes else model.predict)(case.rows)), seconds


def run_autogluon(case: Case) -> tuple[float, float]:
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
        return case.score(model.predict(case.rows)), seconds
    return case.score(model.predict_proba(case.rows)[case.classes].to_numpy()), seconds


TOOLS = {"Cohort": run_cohort, "FLAML": run_flaml, "AutoGluon": run_autogluon}
METRIC_LABELS = {"roc_auc": "AUC", "accuracy": "accuracy", "r2": "R²"}


def result_path(arguments: argparse.Namespace, table: str, tool: str) -> Path:
    name = f"{table}-{arguments.seed}-{tool}-{arguments.seconds}s-{arguments.cores}.json"
    return Path(arguments.keep or arguments.folder, name).resolve()


def measure(arguments: argparse.Namespace, tables: list[str]) -> None:
    """Runs each tool in its own process, with as many in parallel as the cores allow."""
    cores = sorted(os.sched_getaffinity(0))
    free_cpu_sets = queue.Queue[str]()
    for end in range(arguments.cores, len(cores) + 1, arguments.cores):
        free_cpu_sets.put(",".join(map(str, cores[end - arguments.cores : end])))

    def run_pinned(table: str, tool: str, *options: str) -> None:
        cpu_set = free_cpu_sets.get()
        try:
            args = [*sys.argv, "--table", table, "--tool", tool, *options]
            subprocess.run(["taskset", "-c", cpu_set, sys.executable, *args], check=True)
        finally:
            free_cpu_sets.put(cpu_set)

    missing_runs = [
        (table_name, tool_name)
        for table_name in tables
        for tool_name in TOOLS
        if not result_path(arguments, table_name, tool_name).exists()
    ]
    if missing_runs:
        # Warm up, because the first search on a host installs packages.
        with tempfile.TemporaryDirectory() as folder:
            run_pinned(tables[0], "Cohort", f"--keep={folder}")

    with ThreadPoolExecutor(free_cpu_sets.qsize()) as pool:
        list(pool.map(lambda pair: run_pinned(*pair), missing_runs))


def summarize(arguments: argparse.Namespace, metric_by_table: dict[str, str]) -> None:
    measurements = numpy.array(
        [
            [
                json.loads(result_path(arguments, table_name, tool_name).read_text())
                for tool_name in TOOLS
            ]
            for table_name in metric_by_table
        ]
    )
    # The axes are table, tool (Cohort first), and (score, seconds).
    scores = measurements[..., 0]
    seconds = measurements[..., 1]
    for table, row in zip(metric_by_table, scores.tolist(), strict=True):
        results.scores(
            table, METRIC_LABELS[metric_by_table[table]], dict(zip(TOOLS, row, strict=True))
        )

    ranks = rankdata(-scores, axis=1).mean(axis=0)
    for name, unit, row in ("mean rank", "", ranks), ("longest run", "s", seconds.max(axis=0)):
        results.scores(name, unit, dict(zip(TOOLS, row.round(2).tolist(), strict=True)))

    gap_percent = 100 * (1 - scores[:, 0] / scores.max(axis=1))
    name = f"most behind the best, on {[*metric_by_table][gap_percent.argmax()]}"
    results.figure(name, gap_percent.max(), "%", at_most=100 * MAX_SCORE_GAP)
    results.figure("lead in the mean rank", ranks[1:].min() - ranks[0], at_least=0)
    budget_percent = 100 * seconds[:, 0].max() / arguments.seconds
    results.figure(
        f"longest run, of {arguments.seconds} s", budget_percent, "%", at_most=100 * MAX_TIME_RATIO
    )


def main() -> None:
    tables = (
        automl_tables.BENCHMARK_TABLES
        | automl_tables.DEDUPLICATED_TABLES
        | automl_tables.TUNING_TABLES
    )
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--keep", type=Path, help="another folder for the results")
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--cores", type=int, default=CORES, help="of each tool")
    parser.add_argument("--seed", type=int, default=0, help="of the division of the rows")
    parser.add_argument("--only", choices=tables, action="append")
    parser.add_argument("--tool", choices=TOOLS, help="run only this one, in this process")
    parser.add_argument("--table", choices=tables, help="for --tool")
    arguments = parser.parse_args()

    if arguments.tool:
        case = Case(arguments, arguments.table)
        path = result_path(arguments, arguments.table, arguments.tool)
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            path.write_text(json.dumps(TOOLS[arguments.tool](case)))
        print(f"{arguments.table}, {arguments.tool}: {path.read_text()}", flush=True)
        return

    if not 1 <= arguments.cores <= CORES:
        parser.error(f"--cores is {arguments.cores}, expected 1 to {CORES}")
    metric_by_table = {
        it: Case(arguments, it).metric for it in arguments.only or automl_tables.BENCHMARK_TABLES
    }
    measure(arguments, [*metric_by_table])
    summarize(arguments, metric_by_table)
    results.finish()


if __name__ == "__main__":
    main()
