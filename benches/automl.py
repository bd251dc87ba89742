"""`cluster train` beside FLAML and AutoGluon on ten real tables: in turns, with the same time and cores.

    pip install 'autogluon.tabular[lightgbm,catboost,xgboost,fastai]' 'flaml[automl]' rdata pyarrow
    python benches/automl.py CLUSTER FOLDER [--seconds 60] [--seed 0] [--only TABLE] [--cores N]

Each tool has its defaults, and is told the metric. It trains on three quarters of the rows, and this
script scores its predictions for the rest: by AUC, by accuracy for more than two classes, or by R².
The peers' time begins after their imports, and Cohort's is that of the whole command. Results are kept in
FOLDER, or in `--keep`, so a second run does only what is missing. The exit status is 1 if a target is missed.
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
import results
from scipy.stats import rankdata
from sklearn import metrics

CORES = len(os.sched_getaffinity(0))
# Cohort's score may be so far behind the best, and its command may take so many times its time.
BEHIND_MAX, TIME_MAX = 0.02, 1.2


class Case:
    def __init__(self, arguments: argparse.Namespace, table: str) -> None:
        self.program, self.seconds = str(arguments.cluster.resolve()), arguments.seconds
        self.folder, self.target = automl_tables.fetch(
            arguments.folder.resolve(), table, arguments.seed
        )
        self.train, self.rows = (
            pandas.read_csv(self.folder / it) for it in ("train.csv", "test.csv")
        )
        self.truth = self.rows.pop(self.target)
        self.classes = sorted(set(self.truth)) if self.truth.nunique() < 30 else []
        self.metric = (
            "r2" if not self.classes else "roc_auc" if len(self.classes) == 2 else "accuracy"
        )

    def score(self, predictions: Any) -> float:
        """`predictions`: amounts, or the probabilities of the classes in their sorted order."""
        if self.metric == "r2":
            return float(metrics.r2_score(self.truth, predictions))
        if self.metric == "roc_auc":
            return float(metrics.roc_auc_score(self.truth == self.classes[1], predictions[:, 1]))
        return float((numpy.array(self.classes)[predictions.argmax(axis=1)] == self.truth).mean())


def cohort(case: Case) -> tuple[float, float]:
    def run(*words: object) -> str:
        command = [case.program, *map(str, words)]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout

    # With `--test`, it trains on all the rows that the peers get. The test has no effect on the model.
    start, test = time.monotonic(), case.folder / "test.csv"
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
    report = json.loads(run("train", case.folder / "train.csv", *options, "--json"))
    seconds = time.monotonic() - start
    case.rows.to_csv("rows.csv", index=False)
    answers = json.loads(run("predict", "bench", "--input", "rows.csv"))["predictions"]
    score = case.score(
        numpy.array([it["probabilities" if case.classes else "score"] for it in answers])
    )
    if abs(score - report["test"][report["metric"]]) > 1e-4:
        sys.exit(f"the saved model scores {score}, but its report says {report['test']}")
    return score, seconds


def flaml(case: Case) -> tuple[float, float]:
    from flaml import AutoML

    start, model = time.monotonic(), AutoML()
    task = "classification" if case.classes else "regression"
    keys = {"task": task, "metric": case.metric, "time_budget": case.seconds, "n_jobs": CORES}
    model.fit(dataframe=case.train, label=case.target, verbose=0, **keys)
    seconds = time.monotonic() - start
    return case.score((model.predict_proba if case.classes else model.predict)(case.rows)), seconds


def autogluon(case: Case) -> tuple[float, float]:
    # It would import these within its time.
    import catboost  # noqa: F401
    import fastai.tabular.all  # noqa: F401
    import lightgbm  # noqa: F401
    import xgboost  # noqa: F401
    from autogluon.tabular import TabularPredictor

    start = time.monotonic()
    model = TabularPredictor(case.target, eval_metric=case.metric, verbosity=1)
    model.fit(case.train, time_limit=case.seconds, num_cpus=CORES)
    seconds = time.monotonic() - start
    print("AutoGluon has fitted", ", ".join(model.model_names()), file=sys.stderr)
    if not case.classes:
        return case.score(model.predict(case.rows)), seconds
    return case.score(model.predict_proba(case.rows)[case.classes].to_numpy()), seconds


TOOLS = {"Cohort": cohort, "FLAML": flaml, "AutoGluon": autogluon}
METRICS = {"roc_auc": "AUC", "accuracy": "accuracy", "r2": "R²"}


def kept(arguments: argparse.Namespace, table: str, tool: str) -> Path:
    name = f"{table}-{arguments.seed}-{tool}-{arguments.seconds}s-{arguments.cores}.json"
    return Path(arguments.keep or arguments.folder, name).resolve()


def measure(arguments: argparse.Namespace, tables: list[str]) -> None:
    """Each tool runs in a process of its own, and as many at once as the cores allow."""
    cores, free = sorted(os.sched_getaffinity(0)), queue.Queue[str]()
    for end in range(arguments.cores, len(cores) + 1, arguments.cores):
        free.put(",".join(map(str, cores[end - arguments.cores : end])))

    def run(table: str, tool: str, *options: str) -> None:
        own = free.get()
        try:
            words = [*sys.argv, "--table", table, "--tool", tool, *options]
            subprocess.run(["taskset", "-c", own, sys.executable, *words], check=True)
        finally:
            free.put(own)

    missing = [(a, b) for a in tables for b in TOOLS if not kept(arguments, a, b).exists()]
    if missing:
        # The first search of a host installs its packages.
        with tempfile.TemporaryDirectory() as folder:
            run(tables[0], "Cohort", f"--keep={folder}")
    with ThreadPoolExecutor(free.qsize()) as pool:
        list(pool.map(lambda pair: run(*pair), missing))


def summarize(arguments: argparse.Namespace, metric: dict[str, str]) -> None:
    found = numpy.array(
        [[json.loads(kept(arguments, a, b).read_text()) for b in TOOLS] for a in metric]
    )
    scores, seconds = found[..., 0], found[..., 1]
    for table, row in zip(metric, scores.tolist(), strict=True):
        results.scores(table, METRICS[metric[table]], dict(zip(TOOLS, row, strict=True)))
    ranks = rankdata(-scores, axis=1).mean(axis=0)
    for name, unit, row in ("mean rank", "", ranks), ("longest run", "s", seconds.max(axis=0)):
        results.scores(name, unit, dict(zip(TOOLS, row.round(2).tolist(), strict=True)))
    behind = 100 * (1 - scores[:, 0] / scores.max(axis=1))
    name = f"most behind the best, on {[*metric][behind.argmax()]}"
    results.figure(name, behind.max(), "%", at_most=100 * BEHIND_MAX)
    results.figure("lead in the mean rank", ranks[1:].min() - ranks[0], at_least=0)
    used = 100 * seconds[:, 0].max() / arguments.seconds
    results.figure(f"longest run, of {arguments.seconds} s", used, "%", at_most=100 * TIME_MAX)


def main() -> None:
    tables = automl_tables.MEASURED | automl_tables.DISTINCT | automl_tables.OTHERS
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
        path = kept(arguments, arguments.table, arguments.tool)
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            path.write_text(json.dumps(TOOLS[arguments.tool](case)))
        print(f"{arguments.table}, {arguments.tool}: {path.read_text()}", flush=True)
        return
    if not 1 <= arguments.cores <= CORES:
        parser.error(f"--cores is {arguments.cores}, expected 1 to {CORES}")
    metric = {it: Case(arguments, it).metric for it in arguments.only or automl_tables.MEASURED}
    measure(arguments, [*metric])
    summarize(arguments, metric)
    results.finish()


if __name__ == "__main__":
    main()
