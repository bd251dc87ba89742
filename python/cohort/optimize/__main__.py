"""Optimises the model in the current folder and writes it to `--to`, or fails with the reason."""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import math
import os
import shutil
import sys
import traceback
from pathlib import Path
from typing import Any

from ..serving import optimized
from ..serving.formats import JSON, NPY
from ..serving.script import Unusable
from . import OptimizationError, data, first_line
from .built_in import BuiltInClassifier
from .compare import compare, compute_quality, parse_response
from .measure import measure
from .subjects import HandlerModel, OptimizationTarget, RandomInputModel, Response

# Fewer requests than this are not enough to verify a model.
MIN_REQUESTS = 20
RANDOM_REQUESTS = 50
# A quarter of the requests, up to this number, are used for int8 calibration.
MAX_CALIBRATION_REQUESTS = 100
# The batch size of the throughput test, and its minimum speedup, which allows for noise.
BATCH_SIZE = 32
MIN_BATCH_SPEEDUP = 0.9


def parse_arguments() -> argparse.Namespace:
    """Parses the arguments, which the coordinator has already validated and filled with defaults."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--to", type=Path, required=True)
    parser.add_argument("--archive", type=Path, help="where the result is moved in the end")
    parser.add_argument("--data", type=Path)
    parser.add_argument("--shapes", type=json.loads)
    parser.add_argument("--header", choices=["yes", "no"])
    parser.add_argument("--rows", type=int, required=True)
    for name in ("label", "content-type", "accept"):
        parser.add_argument(f"--{name}")
    for name in ("tolerance", "agreement", "accuracy-loss", "speedup"):
        parser.add_argument(f"--{name}", type=float, required=True)
    for name in ("int8", "built-in"):
        parser.add_argument(f"--{name}", action="store_true")
    return parser.parse_args()


def report(metrics: dict[str, float]) -> None:
    finite_metrics = {name: value for name, value in metrics.items() if math.isfinite(value)}
    with open(os.environ.get("CLUSTER_METRICS_FILE", os.devnull), "a") as file:
        print(json.dumps({"step": 0, **finite_metrics}), file=file)


def describe_response(response: Response) -> str:
    # A response is (status, body, content type).
    text = response[1].decode(errors="replace").strip()
    if response[0] != 200:
        return f"{response[0]} ({text.splitlines()[-1][:300] if text else 'no text'})"
    return "other bytes" if response[2] == NPY else f"`{' '.join(text.split())[:60]}`"


def collect_original_responses(
    target: OptimizationTarget, requests: list[data.Request]
) -> list[Response]:
    responses = []
    # False selects the original model, and True the optimised one.
    with target.open_invoker(False) as invoke:
        for request in requests:
            responses += invoke([request])
            if responses[-1][0] != 200:
                advice = "; check --label, --header and --content-type" * bool(request.content_type)
                raise OptimizationError(
                    f"the original model responds to {request.where} with {describe_response(responses[-1])}{advice}"
                )
    return responses


def verify_responses(
    target: OptimizationTarget,
    requests: list[data.Request],
    original_responses: list[Response],
    args: argparse.Namespace,
) -> str | None:
    """Returns a message if the optimised model disagrees with the original or is less accurate."""
    with target.open_invoker(True) as invoke:
        responses = [invoke([request])[0] for request in requests]
    target.check_use()

    original_bodies, optimized_bodies = (
        [parse_response(*it[1:]) for it in model_responses]
        for model_responses in (original_responses, responses)
    )
    parsed_responses = [
        [
            {"head": [it[0], it[2]], "body": body}
            for it, body in zip(model_responses, bodies, strict=True)
        ]
        for model_responses, bodies in (
            (original_responses, original_bodies),
            (responses, optimized_bodies),
        )
    ]
    comparison = compare(parsed_responses[0], parsed_responses[1], args.tolerance)
    request_count = len(requests)
    agreement = 1 - len(comparison.others) / request_count
    report({"rows": request_count, "agreement": agreement, "difference": comparison.difference})
    agreement_text = (
        f"{request_count - len(comparison.others)} of {request_count} responses are identical"
    )
    print(f"{agreement_text}; numbers differ by up to {comparison.difference:.2g} of their range")

    problem = None
    if args.label is not None:
        name, (old, new) = compute_quality(
            original_bodies, optimized_bodies, [request.label for request in requests]
        )
        report({f"original_{name}": old, name: new})
        print(f"{name}: {old:.4g} before, {new:.4g} after")
        loss = old - new if name == "accuracy" else (new - old) / (old or 1) - args.tolerance
        if loss > args.accuracy_loss + 1e-9:
            problem = (
                f"its {name} is {new:.4g} and that of the original is {old:.4g}, expected a loss of at "
                f"most {args.accuracy_loss:g} (--accuracy-loss)"
            )

    if agreement < args.agreement - 1e-9:
        index = comparison.others[0]
        problem = (
            f"only {agreement_text}, expected {args.agreement:.1%} (--agreement) within {args.tolerance:g} "
            f"(--tolerance); {requests[index].where} gets {describe_response(responses[index])} instead of "
            f"{describe_response(original_responses[index])}"
        )
    return problem


def verify_speedup(
    target: OptimizationTarget, requests: list[data.Request], args: argparse.Namespace
) -> str | None:
    """Benchmarks both models, and returns a message if the optimised model is not fast enough."""
    invokers: Any = [
        functools.partial(target.open_invoker, is_optimized) for is_optimized in (False, True)
    ]
    timings = measure(invokers, [[request] for request in requests])
    old, new = (1e3 * seconds for seconds in timings.medians)
    report({"original_latency_ms": old, "latency_ms": new, "speedup": timings.speedup})
    report(
        {
            "original_p99_ms": 1e3 * timings.p99_latencies[0],
            "p99_ms": 1e3 * timings.p99_latencies[1],
        }
    )
    speed_text = f"{new:.3g} ms instead of {old:.3g} ms: {timings.speedup:.2f} times as fast"
    print(f"a request takes {speed_text}")
    if timings.speedup < args.speedup:
        return f"a request takes {speed_text}, expected at least {args.speedup:g} (--speedup)"

    if (batch_size := min(BATCH_SIZE, target.batch, len(requests))) > 1:
        batches = [
            requests[index : index + batch_size]
            for index in range(0, len(requests) - batch_size + 1, batch_size)
        ]
        timings = measure(invokers, batches)
        old, new = (batch_size / seconds for seconds in timings.medians)
        report({"original_requests_per_second": old, "requests_per_second": new})
        speed_text = f"with {batch_size} concurrent requests, it handles {new:.0f} per second instead of {old:.0f}"
        print(speed_text)
        if timings.speedup < min(MIN_BATCH_SPEEDUP, args.speedup):
            return f"{speed_text}; `--speedup 0` accepts that"
    return None


def optimize(args: argparse.Namespace, stack: contextlib.ExitStack) -> None:
    root = Path.cwd()
    output_dir = args.to.absolute()
    if (root / optimized.OPTIMIZED_FOLDER).exists():
        raise OptimizationError(
            "the model is already optimised: specify the version it was created from"
        )

    if args.data:
        header = args.header and args.header == "yes"
        array_type = JSON if args.built_in else NPY
        read_options = data.ReadOptions(args.label, header, args.content_type, array_type)
        requests = data.sample_requests(args.data, read_options, args.rows)
    else:
        requests = RandomInputModel.requests(RANDOM_REQUESTS)
    if len(requests) < MIN_REQUESTS:
        raise OptimizationError(
            f"the data has {len(requests)} requests, expected at least {MIN_REQUESTS}"
        )

    # Copy the model before the user's script can modify it. An archived model omits `.cluster`, because its
    # container image supplies the packages.
    ignore = shutil.ignore_patterns("__pycache__", *[".cluster"] * bool(args.archive))
    shutil.copytree(root, output_dir, symlinks=True, ignore=ignore, dirs_exist_ok=True)
    (output_dir / optimized.OPTIMIZED_FOLDER).mkdir()

    check_tolerance = max(0.01, 5 * args.tolerance) * bool(args.archive)
    target: OptimizationTarget
    if args.built_in:
        target = BuiltInClassifier(root, args.accept or "", stack)
    elif args.data:
        target = HandlerModel(root, args.accept or "", check_tolerance)
    else:
        target = RandomInputModel(root, args.shapes, check_tolerance)

    calibration_count = min(MAX_CALIBRATION_REQUESTS, len(requests) // 4) * args.int8
    print(f"sending {len(requests)} requests to the original model", flush=True)
    original_responses = collect_original_responses(target, requests)[calibration_count:]
    calibration = requests[:calibration_count]
    requests = requests[calibration_count:]
    target.convert(calibration + requests, calibration, output_dir / optimized.OPTIMIZED_FOLDER)

    # Always run both checks, so the user sees what a wider tolerance would gain.
    problems = [
        verify_responses(target, requests, original_responses, args),
        verify_speedup(target, requests, args),
    ]
    for criterion, problem in zip(("as accurate", "faster"), problems, strict=True):
        if problem:
            raise OptimizationError(f"it is not {criterion}: {problem}")

    if args.archive:
        # Fill the archive folder last, because its contents are published even if the command is stopped.
        shutil.rmtree(args.archive)
        shutil.move(output_dir, args.archive)
        output_dir.mkdir()


def main() -> None:
    args = parse_arguments()
    reason = None
    try:
        with contextlib.ExitStack() as stack:
            optimize(args, stack)
    except (OptimizationError, Unusable) as failure:
        reason = " ".join(str(failure).split())
    except Exception as error:  # noqa: BLE001
        traceback.print_exc()
        reason = f"{type(error).__name__}: {first_line(error)}"

    sys.stdout.flush()
    if reason:
        print(reason, file=sys.stderr, flush=True)
        # Skip exit handlers: the reason must be the last line of output.
        os._exit(1)


if __name__ == "__main__":
    main()
