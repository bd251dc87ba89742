#!/usr/bin/env python3
"""Compares `cluster tune` with the samplers of Optuna: how far the best trial is from the optimum.

Run it with a Python that has optuna, scipy and torch, and cmaes for `--samplers CmaEs`. Optuna's results
are kept in the folder `--cache`. Exits with 1 if one of its samplers has a smaller median.
"""

import argparse
import concurrent.futures
import functools
import importlib.metadata
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
from typing import Any

import results
import tuning_functions
from tuning_functions import FUNCTIONS


def optuna_values(sampler: str, function: str, trials: int, seed: int) -> list[float]:
    import optuna

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    compute, _, ranges = FUNCTIONS[function]

    def suggest(trial: Any, name: str, of: Any) -> Any:
        if isinstance(of, list):
            return trial.suggest_categorical(name, of)
        return trial.suggest_float(name, of[0], of[1], log=of[2] == "log")

    study = optuna.create_study(sampler=getattr(optuna.samplers, f"{sampler}Sampler")(seed=seed))
    study.optimize(
        lambda trial: compute(**{name: suggest(trial, name, of) for name, of in ranges.items()}),
        trials,
    )
    return [trial.value for trial in study.trials]


def cached(folder: pathlib.Path, *search: Any) -> Any:
    version = importlib.metadata.version("optuna")
    path = folder / f"optuna-{version}" / f"{'-'.join(map(str, search))}.json"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.with_suffix(".part").write_text(json.dumps(optuna_values(*search)))
        path.with_suffix(".part").rename(path)
    return json.loads(path.read_text())


def cohort_values(program: str, function: str, trials: int, seed: int) -> list[float]:
    words = [program, "--json", "tune", "--local", f"--trials={trials}", f"--seed={seed}"]
    words += ["--minimize=loss", r"--metric=loss=loss (\S+)"]
    trial = [sys.executable, "-S", tuning_functions.__file__, function]
    for name, of in FUNCTIONS[function][2].items():
        text = ",".join(of) if isinstance(of, list) else "{2}:{0}..{1}".format(*of)
        words.append(f"--param={name}={text}")
        trial.append(f"{name}={{{name}}}")
    with tempfile.TemporaryDirectory() as folder:
        printed = subprocess.check_output([*words, "--", *trial], cwd=folder)
    values = [float(it["value"]) for it in json.loads(printed.splitlines()[-1])["trials"]]
    assert len(values) == trials, values
    return values


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.abspath, help="the path of the program")
    parser.add_argument("--cache", type=pathlib.Path, required=True)
    parser.add_argument("--trials", type=int, default=30)
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument("--functions", nargs="+", default=[*FUNCTIONS], choices=FUNCTIONS)
    parser.add_argument("--samplers", nargs="+", default=["GP", "TPE"], help="those of Optuna")
    args = parser.parse_args()
    os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1")
    searches: dict[str, Any] = {"Cohort": functools.partial(cohort_values, args.cluster)}
    searches |= {
        f"Optuna's {it}": functools.partial(cached, args.cache, it) for it in args.samplers
    }
    behind = 0
    with concurrent.futures.ProcessPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        for function in args.functions:
            regrets = {}
            for name, search in searches.items():
                runs = pool.map(functools.partial(search, function, args.trials), range(args.seeds))
                regrets[name] = statistics.median(map(min, runs)) - FUNCTIONS[function][1]
            results.scores(function, "regret", regrets)
            behind += regrets["Cohort"] > min(regrets.values())
    results.figure("functions on which Optuna is ahead", behind, at_most=0)
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
