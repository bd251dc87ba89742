"""The objective functions that `tuning.py` minimises.

As a script, evaluates one trial: `tuning_functions.py FUNCTION NAME=VALUE…`.
"""

import math
import sys
from collections.abc import Callable
from typing import Any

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
    x = math.log10(rate) + 3
    y = math.log10(decay) + 4
    rosenbrock = (100 * (y - x * x) ** 2 + (x - 1) ** 2) / 300
    camel = ((4 - 2.1 * x * x + x**4 / 3) * x * x + x * y + (4 * y * y - 4) * y * y) / 10
    beale = ((1.5 - x + x * y) ** 2 + (2.25 - x + x * y**2) ** 2 + (2.625 - x + x * y**3) ** 2) / 50

    category_terms = {"a": rosenbrock, "b": camel}
    third_terms = {"a": 5 * camel, "b": 2 * rosenbrock, "c": 2 * beale, "d": 3 * beale}
    return category_terms.get(first, beale) + category_terms.get(second, beale) + third_terms[third]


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


# Each entry is (objective, minimum, parameter ranges). A range is a list of categories, or (low, high, scale).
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
    # The following functions were held out when the sampler's constants were chosen.
    "levy5": (levy, 0, {f"x{i}": (-10, 10, "linear") for i in range(5)}),
    "styblinski-tang4": (
        styblinski_tang,
        -4 * 39.16616570377142,
        {f"x{i}": (-5, 5, "linear") for i in range(4)},
    ),
}


if __name__ == "__main__":
    objective, _, ranges = FUNCTIONS[sys.argv[1]]
    point = dict(argument.split("=") for argument in sys.argv[2:])
    print(
        "loss",
        objective(**{k: v if isinstance(ranges[k], list) else float(v) for k, v in point.items()}),
    )
