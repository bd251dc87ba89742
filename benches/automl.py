"""`cluster train` beside FLAML and AutoGluon on ten real tables: in turns, with the same time and cores.

    pip install 'autogluon.tabular[lightgbm,catboost,xgboost,fastai]' 'flaml[automl]' rdata pyarrow
    python benches/automl.py CLUSTER FOLDER [--seconds 60] [--seed 0] [--only TABLE] [--tool TOOL]

Each tool has its defaults, and is told the metric. It trains on three quarters of the rows, and this
script scores its predictions for the rest: by AUC, by accuracy for more than two classes, or by R².
The peers' time begins after their imports, and Cohort's is that of the whole command. Results are kept in
FOLDER, so a second run does only what is missing. The exit status is 1 if a target is missed.
"""

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import automl_tables
import numpy
import pandas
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
    (case.folder / "report.json").write_text(json.dumps(report))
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


TOOLS = {"cohort": cohort, "flaml": flaml, "autogluon": autogluon}


def summarize(results: dict[str, dict[str, list[float]]], seconds: int) -> bool:
    print("\n| table | " + " | ".join(TOOLS) + " | behind the best |\n" + "|---" * 5 + "|")
    ranks, behind = [], []
    for table, own in results.items():
        scores = [own[it][0] for it in TOOLS]
        ranks.append(rankdata([-it for it in scores]))
        behind.append(1 - scores[0] / max(scores))
        print(f"| {table} | " + " | ".join(f"{it:.4f}" for it in scores) + f" | {behind[-1]:.1%} |")
    means = numpy.mean(ranks, axis=0)
    times = [[own[it][1] for own in results.values()] for it in TOOLS]
    spreads = (f"{statistics.median(it):.0f} ({min(it):.0f}–{max(it):.0f})" for it in times)
    print("| mean rank | " + " | ".join(f"{it:.2f}" for it in means) + " | |")
    print("| seconds | " + " | ".join(spreads) + " | |")
    return bool(
        means[0] < min(means[1:])
        and max(behind) <= BEHIND_MAX
        and max(times[0]) <= TIME_MAX * seconds
    )


def main() -> None:
    tables = automl_tables.MEASURED | automl_tables.DISTINCT | automl_tables.OTHERS
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--seed", type=int, default=0, help="of the division of the rows")
    parser.add_argument("--only", choices=tables, action="append")
    parser.add_argument("--tool", choices=TOOLS, help="measure only this one, in this process")
    arguments, results = parser.parse_args(), dict[str, dict[str, list[float]]]()
    for table in arguments.only or automl_tables.MEASURED:
        case = Case(arguments, table)
        for tool in [arguments.tool] if arguments.tool else TOOLS:
            path = case.folder / f"{tool}-{case.seconds}s.json"
            if not path.exists() and arguments.tool:
                with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
                    path.write_text(json.dumps(TOOLS[tool](case)))
                print(f"{table}, {tool}: {path.read_text()}", flush=True)
            elif not path.exists():
                own = [
                    arguments.cluster,
                    arguments.folder,
                    f"--seconds={case.seconds}",
                    f"--seed={arguments.seed}",
                ]
                subprocess.run(
                    [sys.executable, __file__, *own, "--only", table, "--tool", tool], check=True
                )
            results.setdefault(table, {})[tool] = json.loads(path.read_text())
    sys.exit(not arguments.tool and not summarize(results, arguments.seconds))


if __name__ == "__main__":
    main()
