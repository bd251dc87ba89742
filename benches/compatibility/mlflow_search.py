#!/usr/bin/env python3
"""Sends random searches to the cluster and to `mlflow server` on SQLite, and compares the results.

Usage: benches/compatibility/mlflow_search.py CLUSTER [--mlflow PATH] [--runs 120] [--searches 1500] [--seed 1]

Both servers get the same experiments and runs, with ties, NaN, missing values and strings that look like numbers.
They must return the same results in the same order, or both reject the search. The cluster's results are read in
small pages.
"""

import argparse
import json
import os
import random
import sys
import tempfile
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import tracking_servers
from harness.tracking_servers import Json, Server

SAMPLE_STRINGS = [
    "adam",
    "Adam",
    "sgd",
    "0.001",
    "1e-3",
    "10",
    "9",
    "1.10",
    "1.1",
    "",
    "a_b",
    "a%b",
    "nan",
]
SAMPLE_STRINGS += ["größe", "True", "a b", "x" * 300 + "1", "x" * 300 + "2"]
LIKE_PATTERNS = [
    "%",
    "a%",
    "%a%",
    "_dam",
    "A%M",
    "%0%",
    "1e%",
    "%.1_",
    "a_b",
    "%ö%",
    "",
    "%x2",
    "s%d",
]
NUMBERS = [0, 0.5, 0.5, 0.5, -1, 1e-3, 3, 1e15]
METRIC_FIELDS = ["metrics.loss", "metric.`val/acc`", 'metrics."val/acc"', "metrics.none"]
STRING_FIELDS = ["params.p", "param.`a b`", "tags.t", "tag.x.y", "tags.`x.y`", "params.none"]
ATTRIBUTE_FIELDS = ["run_name", "attributes.status", "attr.user_id", "tags.mlflow.runName"]
TIME_FIELDS = ["start_time", "attributes.created", "end_time"]
STATUSES = ["RUNNING", "SCHEDULED", "FINISHED", "FAILED", "KILLED"]
INVALID_FILTERS = [
    *("metrics.loss > '1'", "params.p = 1", "params.p > 'a'", "loss < 1", "metrics.loss LIKE 'a'"),
    *("tags.t IN ('a')", "run_id IN ()", "status IN ('FAILED')", "datasets.size = 'a'", "tags.t"),
    *("metrics.loss IS NULL", "tags.t = 'a' OR tags.t = 'b'", "(tags.t = 'a')", "tags.t = 'a"),
]


def random_key_values(rng: random.Random, keys: list[str], values: list[object]) -> list[Json]:
    return [{"key": key, "value": rng.choice(values)} for key in keys if rng.random() < 0.8]


def populate_server(server: Server, runs: int, seed: int) -> tuple[list[str], list[str]]:
    """Creates random experiments and runs, and returns the ids of both."""
    rng = random.Random(seed)

    def call(route: str, **body: object) -> Json:
        return server.call_all(route, [body], 1)[0]

    experiments = [
        call(
            "experiments/create", name=name, tags=random_key_values(rng, ["t"], [*SAMPLE_STRINGS])
        )["experiment_id"]
        for name in ["2", "1", *SAMPLE_STRINGS[:9]]
    ]

    run_ids = []
    # Use distinct start times, because ties are broken by ids, which differ between the servers.
    for start in rng.sample(range(runs), runs):
        experiment = rng.choice(experiments[:3])
        name = rng.choice(SAMPLE_STRINGS) or "-"
        user = rng.choice(["adam", "eve"])
        response = call(
            "runs/create", experiment_id=experiment, start_time=start, run_name=name, user_id=user
        )
        run_ids.append(run := response["run"]["info"]["run_id"])

        metrics = random_key_values(
            rng, ["loss", "val/acc"] * 2, [*NUMBERS, "NaN", "Infinity", "-Infinity"]
        )
        call(
            "runs/log-batch",
            run_id=run,
            metrics=[
                it | {"timestamp": timestamp, "step": rng.randrange(2)}
                for timestamp, it in enumerate(metrics)
            ],
            params=random_key_values(rng, ["p", "a b"], [*SAMPLE_STRINGS]),
            tags=random_key_values(rng, ["t", "x.y"], [*SAMPLE_STRINGS]),
        )

        for name in rng.sample(SAMPLE_STRINGS[:4], rng.randrange(3)):
            dataset = {"name": name, "digest": name[::-1], "source_type": "local", "source": "{}"}
            tags = random_key_values(rng, ["mlflow.data.context"], [*SAMPLE_STRINGS[:3]])
            call("runs/log-inputs", run_id=run, datasets=[{"dataset": dataset, "tags": tags}])

        if rng.random() < 0.7:
            call(
                "runs/update",
                run_id=run,
                status=rng.choice(STATUSES),
                end_time=rng.randrange(1, 9),
            )
        if rng.random() < 0.15:
            call("runs/delete", run_id=run)

    call("experiments/delete", experiment_id=experiments[2])
    return experiments, run_ids


def random_string_clause(rng: random.Random, field: str, texts: list[str]) -> str:
    quote = rng.choice("'\"")
    operator = rng.choice(["=", "!=", "LIKE", "like", "ILIKE"])
    return f"{field} {operator} {quote}{rng.choice(texts if '=' in operator else LIKE_PATTERNS)}{quote}"


def random_clause(rng: random.Random, run_ids: list[str]) -> str:
    operator = rng.choice(["=", "!=", "<", "<=", ">", ">="])
    membership_operator = rng.choice(["IN", "not in"])
    dataset = f"datasets.{rng.choice(['name', 'digest', 'context'])}"
    clause_weights = {
        f"{rng.choice(METRIC_FIELDS)} {operator} {rng.choice(NUMBERS)}": 8,
        f"{rng.choice(TIME_FIELDS)}{operator}{rng.choice([0, 4, 4.5, 60])}": 3,
        random_string_clause(rng, rng.choice(STRING_FIELDS), SAMPLE_STRINGS): 8,
        random_string_clause(rng, rng.choice(ATTRIBUTE_FIELDS), [*SAMPLE_STRINGS, *STATUSES]): 4,
        random_string_clause(rng, dataset, SAMPLE_STRINGS[:4]): 2,
        f"{rng.choice(STRING_FIELDS)} {rng.choice(['IS NULL', 'is not null'])}": 2,
        f"{dataset} {membership_operator} {tuple(rng.sample(SAMPLE_STRINGS[:4], 2))}": 1,
        f"run_id {membership_operator} {tuple(rng.sample(run_ids, len(run_ids) // 3))}": 1,
        rng.choice(INVALID_FILTERS): 1,
    }
    return rng.choices(list(clause_weights), list(clause_weights.values()))[0]


def random_search(
    rng: random.Random, experiments: list[str], run_ids: list[str]
) -> tuple[str, Json]:
    view = rng.choice(["ACTIVE_ONLY", "DELETED_ONLY", "ALL", "ALL"])

    def random_order_by(fields: list[str]) -> list[str]:
        sort_fields = rng.sample(fields, rng.randrange(3))
        return [field + rng.choice(["", " ASC", " desc"]) for field in sort_fields]

    if rng.random() < 0.1:
        texts = [random_string_clause(rng, field, SAMPLE_STRINGS) for field in ("name", "tags.t")]
        text = rng.choice([*texts, "tags.t IS NULL", "creation_time > 0", "name > 'a'", ""])
        order = random_order_by(["name", "experiment_id"])
        return "experiments", {"filter": text, "order_by": order, "view_type": view}

    return "runs", {
        "experiment_ids": rng.sample(experiments[:3], rng.randint(1, 3)),
        "filter": " and ".join(
            random_clause(rng, run_ids) for _ in range(rng.choice([0, 1, 1, 1, 2, 3]))
        ),
        "order_by": random_order_by(
            [
                *METRIC_FIELDS[:2],
                *STRING_FIELDS[:3],
                *ATTRIBUTE_FIELDS[:3],
                "start_time",
                "end_time",
            ]
        ),
        "run_view_type": view,
    }


def run_search(server: Server, kind: str, body: Json, page_size: int) -> list[object] | str:
    """Returns the matching experiment names or run start times from all pages, or an error code."""
    matches: list[object] = []
    body = body | {"max_results": page_size}
    while True:
        [(_, _, text)] = server.send([(f"{kind}/search", json.dumps(body).encode())], 1)
        response = json.loads(text)
        if "error_code" in response:
            return str(response["error_code"])
        matches += [
            it.get("name") or it["info"].get("start_time", 0) for it in response.get(kind, [])
        ]
        if not (token := response.get("next_page_token")):
            return matches
        body["page_token"] = token


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cluster", type=os.path.abspath, help="the path of the program")
    parser.add_argument("--mlflow", default="mlflow", help="MLflow's command")
    parser.add_argument("--runs", type=int, default=120)
    parser.add_argument("--searches", type=int, default=1500)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    counts = Counter[str]()

    with (
        tempfile.TemporaryDirectory() as temp_dir,
        tracking_servers.mlflow(args.mlflow, Path(temp_dir)) as mlflow_server,
        tracking_servers.cluster(args.cluster, Path(temp_dir)) as cohort_server,
    ):
        mlflow_ids = populate_server(mlflow_server, args.runs, args.seed)
        cohort_ids = populate_server(cohort_server, args.runs, args.seed)
        for number in range(args.searches):
            seed = f"{args.seed} {number}"
            expected = run_search(
                mlflow_server, *random_search(random.Random(seed), *mlflow_ids), 1000
            )
            kind, body = random_search(random.Random(seed), *cohort_ids)
            # Cycle through several page sizes.
            actual = run_search(cohort_server, kind, body, [3, 10, 40, 1000][number % 4])
            if actual != expected:
                counts["differ"] += 1
                print(f"{json.dumps(body)[:600]}\n  mlflow:  {expected}\n  cluster: {actual}")
            else:
                counts["refused" if isinstance(actual, str) else "same" if actual else "empty"] += 1

    print(dict(counts))
    sys.exit(counts["differ"] > 0)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
