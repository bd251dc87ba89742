#!/usr/bin/env python3
"""Compares `cluster tune` with Optuna's samplers by regret, the best trial's distance from the optimum.

Needs optuna, scipy and torch, plus cmaes for `--samplers CmaEs`. Optuna's results are cached in the `--cache`
folder. Exits with 1 if any Optuna sampler has a lower median regret.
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

import tuning_functions
from tuning_functions import FUNCTIONS

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import results


def optuna_values(sampler: str, function: str, trials: int, seed: int) -> list[float]:
    import optuna

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    objective, _, ranges = FUNCTIONS[function]

    def suggest(trial: Any, name: str, domain: Any) -> Any:
        if isinstance(domain, list):
            return trial.suggest_categorical(name, domain)
        return trial.suggest_float(name, domain[0], domain[1], log=domain[2] == "log")

    study = optuna.create_study(sampler=getattr(optuna.samplers, f"{sampler}Sampler")(seed=seed))
    study.optimize(
        lambda trial: objective(
            **{name: suggest(trial, name, domain) for name, domain in ranges.items()}
        ),
        trials,
    )
    return [trial.value for trial in study.trials]


def cached_optuna_values(folder: pathlib.Path, *search: Any) -> Any:
    version = importlib.metadata.version("optuna")
    path = folder / f"optuna-{version}" / f"{'-'.join(map(str, search))}.json"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.with_suffix(".part").write_text(json.dumps(optuna_values(*search)))
        path.with_suffix(".part").rename(path)
    return json.loads(path.read_text())


def cohort_values(binary: str, function: str, trials: int, seed: int) -> list[float]:
    command = [binary, "--json", "tune", "--local", f"--trials={trials}", f"--seed={seed}"]
    command += ["--minimize=loss", r"--metric=loss=loss (\S+)"]
    trial_command = [sys.executable, "-S", tuning_functions.__file__, function]
    # Each entry of `FUNCTIONS` is (objective, minimum, parameter ranges).
    for name, domain in FUNCTIONS[function][2].items():
        text = ",".join(domain) if isinstance(domain, list) else "{2}:{0}..{1}".format(*domain)
        command.append(f"--param={name}={text}")
        trial_command.append(f"{name}={{{name}}}")

    with tempfile.TemporaryDirectory() as folder:
        output = subprocess.check_output([*command, "--", *trial_command], cwd=folder)
    values = [float(it["value"]) for it in json.loads(output.splitlines()[-1])["trials"]]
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
        f"Optuna's {it}": functools.partial(cached_optuna_values, args.cache, it)
        for it in args.samplers
    }

    optuna_wins = 0
    with concurrent.futures.ProcessPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        for function in args.functions:
            regrets = {}
            for name, search in searches.items():
                runs = pool.map(functools.partial(search, function, args.trials), range(args.seeds))
                regrets[name] = statistics.median(map(min, runs)) - FUNCTIONS[function][1]
            results.scores(function, "regret", regrets)
            optuna_wins += regrets["Cohort"] > min(regrets.values())

    results.figure("functions on which Optuna is ahead", optuna_wins, at_most=0)
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
