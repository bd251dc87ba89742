#!/usr/bin/env python3
"""Compares the Bayesian search of Cohort with the samplers of Optuna: the median regret after 30 and after 100 trials.

Usage: benches/tuning.py PROPOSE --cache FOLDER [--seeds 20] [--functions NAME...] [--samplers NAME...]
PROPOSE is target/debug/examples/propose, after `cargo build --workspace --example propose`. Run it with a Python that
has optuna, cmaes, scipy and torch. Optuna needs a quarter of an hour, so its results are kept in FOLDER.
Exits with 1 if a sampler of Optuna has a smaller median.
"""

import argparse
import concurrent.futures
import functools
import importlib.metadata
import json
import math
import os
import pathlib
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

TRIALS = 100

HARTMANN_A: list[list[float]] = [
    [10, 3, 17, 3.5, 1.7, 8],
    [0.05, 10, 17, 0.1, 8, 14],
    [3, 3.5, 1.7, 10, 17, 8],
    [17, 8, 0.05, 10, 0.1, 14],
]
HARTMANN_P = [
    [1312, 1696, 5569, 124, 8283, 5886],
    [2329, 4135, 8307, 3736, 1004, 9991],
    [2348, 1451, 3522, 2883, 3047, 6650],
    [4047, 8828, 8732, 5743, 1091, 381],
]


def branin(x: float, y: float) -> float:
    valley = y - 5.1 / (4 * math.pi**2) * x * x + 5 / math.pi * x - 6
    return valley**2 + 10 * (1 - 1 / (8 * math.pi)) * math.cos(x) + 10


def hartmann6(**point: float) -> float:
    return -sum(
        weight * math.exp(-sum(a[i] * (point[f"x{i}"] - p[i] / 1e4) ** 2 for i in range(6)))
        for weight, a, p in zip([1, 1.2, 3, 3.2], HARTMANN_A, HARTMANN_P, strict=True)
    )


def mixed(first: str, second: str, third: str, rate: float, decay: float) -> float:
    """Func-3C of Ru et al., "Bayesian optimisation over multiple continuous and categorical inputs" (2020), with
    its two numbers on logarithmic axes."""
    x, y = math.log10(rate) + 3, math.log10(decay) + 4
    rosenbrock = (100 * (y - x * x) ** 2 + (x - 1) ** 2) / 300
    camel = ((4 - 2.1 * x * x + x**4 / 3) * x * x + x * y + (4 * y * y - 4) * y * y) / 10
    beale = ((1.5 - x + x * y) ** 2 + (2.25 - x + x * y**2) ** 2 + (2.625 - x + x * y**3) ** 2) / 50
    part = {"a": rosenbrock, "b": camel}
    last = {"a": 5 * camel, "b": 2 * rosenbrock, "c": 2 * beale, "d": 3 * beale}
    return part.get(first, beale) + part.get(second, beale) + last[third]


def levy(**point: float) -> float:
    w = [1 + (value - 1) / 4 for _, value in sorted(point.items())]
    inner = sum((it - 1) ** 2 * (1 + 10 * math.sin(math.pi * it + 1) ** 2) for it in w[:-1])
    return (
        math.sin(math.pi * w[0]) ** 2
        + inner
        + (w[-1] - 1) ** 2 * (1 + math.sin(2 * math.pi * w[-1]) ** 2)
    )


def styblinski_tang(**point: float) -> float:
    return sum(x**4 - 16 * x * x + 5 * x for x in point.values()) / 2


# The function, its minimum, and its ranges: a list of categories, or (low, high, scale).
FUNCTIONS: dict[str, tuple[Callable[..., float], float, dict[str, Any]]] = {
    "branin": (branin, 0.39788735772973816, {"x": (-5, 10, "linear"), "y": (0, 15, "linear")}),
    "hartmann6": (hartmann6, -3.3223680114155147, {f"x{i}": (0, 1, "linear") for i in range(6)}),
    "mixed": (
        mixed,
        -0.7 * 1.0316284534898774,
        {
            "first": list("abc"),
            "second": list("abcde"),
            "third": list("abcd"),
            "rate": (1e-5, 1e-1, "log"),
            "decay": (1e-6, 1e-2, "log"),
        },
    ),
    # The constants of the sampler were chosen without these.
    "levy5": (levy, 0, {f"x{i}": (-10, 10, "linear") for i in range(5)}),
    "styblinski-tang4": (
        styblinski_tang,
        -4 * 39.16616570377142,
        {f"x{i}": (-5, 5, "linear") for i in range(4)},
    ),
}


def optuna_values(sampler: str, function: str, seed: int) -> list[float]:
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
        TRIALS,
    )
    return [trial.value for trial in study.trials]


def cached(folder: pathlib.Path, sampler: str, function: str, seed: int) -> Any:
    path = (
        folder
        / f"optuna-{importlib.metadata.version('optuna')}"
        / f"{sampler}-{function}-{seed}.json"
    )
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.with_suffix(".part").write_text(json.dumps(optuna_values(sampler, function, seed)))
        path.with_suffix(".part").rename(path)
    return json.loads(path.read_text())


def search(program: str, space: dict[str, Any], seed: int, trials: Sequence[Any] = ()) -> Any:
    """Starts a search that prints a point, reads its loss, and so on."""
    process = subprocess.Popen(
        [program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
    )
    print(
        json.dumps({"method": "bayesian", "seed": seed, "spaces": [space], "trials": trials}),
        file=process.stdin,
    )
    return process


def cohort_values(program: str, function: str, seed: int) -> list[float]:
    compute, _, ranges = FUNCTIONS[function]
    space = {
        name: of if isinstance(of, list) else "{2}:{0}..{1}".format(*of)
        for name, of in ranges.items()
    }
    values: list[float] = []
    with search(program, space, seed) as process:
        for _ in range(TRIALS):
            if values:
                print(values[-1], file=process.stdin)
            point = json.loads(process.stdout.readline()).items()
            values.append(
                compute(
                    **{
                        name: it if isinstance(ranges[name], list) else float(it)
                        for name, it in point
                    }
                )
            )
    return values


def proposal_seconds(program: str, trials: int, parameters: int) -> float:
    """With the start of the program, and the reading of the trials."""
    dice, names = random.Random(0), [f"x{i}" for i in range(parameters)]
    points = [{name: dice.random() for name in names} for _ in range(trials)]
    earlier = [
        {
            "space": 0,
            "values": {name: str(x) for name, x in it.items()},
            "outcome": {"loss": levy(**it)},
            "is_transferred": False,
        }
        for it in points
    ]
    start = time.monotonic()
    with search(program, dict.fromkeys(names, "0..1"), 0, earlier) as process:
        assert len(json.loads(process.stdout.readline())) == parameters
        return time.monotonic() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("propose", type=os.path.abspath)
    parser.add_argument("--cache", type=pathlib.Path, required=True)
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument(
        "--functions", nargs="+", default=["branin", "hartmann6", "mixed"], choices=FUNCTIONS
    )
    parser.add_argument(
        "--samplers", nargs="+", default=["GP", "TPE", "CmaEs"], help="those of Optuna"
    )
    args = parser.parse_args()
    os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1")
    print(
        f"| function | trials | Cohort | {' | '.join(args.samplers)} |\n{'|---' * (3 + len(args.samplers))}|"
    )
    seeds, is_worse = range(args.seeds), False
    for function in args.functions:
        with concurrent.futures.ThreadPoolExecutor(os.cpu_count()) as pool:
            runs = [list(pool.map(functools.partial(cohort_values, args.propose, function), seeds))]
        runs += [
            [cached(args.cache, sampler, function, seed) for seed in seeds]
            for sampler in args.samplers
        ]
        for trials in (30, TRIALS):
            medians = [
                statistics.median(min(run[:trials]) - FUNCTIONS[function][1] for run in of)
                for of in runs
            ]
            print(
                f"| {function} | {trials} | {' | '.join(f'{median:.2g}' for median in medians)} |",
                flush=True,
            )
            is_worse |= medians[0] > min(medians)
    # The Gaussian process is slowest just before TPE takes over.
    for trials in (149, 1000, 10000):
        times = (
            f"{proposal_seconds(args.propose, trials, count):.2f} s with {count} parameters"
            for count in (6, 30)
        )
        print(f"a proposal after {trials} trials: {', '.join(times)}")
    sys.exit(is_worse)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
