#!/usr/bin/env python3
"""Sends random searches to the cluster and to `mlflow server` with SQLite, and compares the answers.

Usage: benches/mlflow_search.py CLUSTER [--mlflow PATH] [--runs 120] [--searches 1500] [--seed 1]

Both get the same experiments and runs, with ties, NaN, absent values and texts that look like numbers. They must find the
same in the same order, or both refuse the search. The cluster's answers are read in small pages.
"""

import argparse
import json
import os
import random
import sys
import tempfile
from collections import Counter
from pathlib import Path

import tracking
from tracking import Json, Server

TEXTS = ["adam", "Adam", "sgd", "0.001", "1e-3", "10", "9", "1.10", "1.1", "", "a_b", "a%b", "nan"]
TEXTS += ["größe", "True", "a b", "x" * 300 + "1", "x" * 300 + "2"]
PATTERNS = ["%", "a%", "%a%", "_dam", "A%M", "%0%", "1e%", "%.1_", "a_b", "%ö%", "", "%x2", "s%d"]
NUMBERS = [0, 0.5, 0.5, 0.5, -1, 1e-3, 3, 1e15]
METRICS = ["metrics.loss", "metric.`val/acc`", 'metrics."val/acc"', "metrics.none"]
STRINGS = ["params.p", "param.`a b`", "tags.t", "tag.x.y", "tags.`x.y`", "params.none"]
ATTRIBUTES = ["run_name", "attributes.status", "attr.user_id", "tags.mlflow.runName"]
TIMES = ["start_time", "attributes.created", "end_time"]
STATUSES = ["RUNNING", "SCHEDULED", "FINISHED", "FAILED", "KILLED"]
WRONG = [
    *("metrics.loss > '1'", "params.p = 1", "params.p > 'a'", "loss < 1", "metrics.loss LIKE 'a'"),
    *("tags.t IN ('a')", "run_id IN ()", "status IN ('FAILED')", "datasets.size = 'a'", "tags.t"),
    *("metrics.loss IS NULL", "tags.t = 'a' OR tags.t = 'b'", "(tags.t = 'a')", "tags.t = 'a"),
]


def pairs(dice: random.Random, keys: list[str], values: list[object]) -> list[Json]:
    return [{"key": key, "value": dice.choice(values)} for key in keys if dice.random() < 0.8]


def fill(server: Server, runs: int, seed: int) -> tuple[list[str], list[str]]:
    """The ids of the experiments and of the runs."""
    dice = random.Random(seed)

    def call(route: str, **body: object) -> Json:
        return server.call_all(route, [body], 1)[0]

    experiments = [
        call("experiments/create", name=name, tags=pairs(dice, ["t"], [*TEXTS]))["experiment_id"]
        for name in ["2", "1", *TEXTS[:9]]
    ]
    ids = []
    # Ids decide between equal start times, and they differ between the servers.
    for start in dice.sample(range(runs), runs):
        experiment, name = dice.choice(experiments[:3]), dice.choice(TEXTS) or "-"
        user = dice.choice(["adam", "eve"])
        created = call(
            "runs/create", experiment_id=experiment, start_time=start, run_name=name, user_id=user
        )
        ids.append(run := created["run"]["info"]["run_id"])
        metrics = pairs(dice, ["loss", "val/acc"] * 2, [*NUMBERS, "NaN", "Infinity", "-Infinity"])
        call(
            "runs/log-batch",
            run_id=run,
            metrics=[
                it | {"timestamp": at, "step": dice.randrange(2)} for at, it in enumerate(metrics)
            ],
            params=pairs(dice, ["p", "a b"], [*TEXTS]),
            tags=pairs(dice, ["t", "x.y"], [*TEXTS]),
        )
        for name in dice.sample(TEXTS[:4], dice.randrange(3)):
            dataset = {"name": name, "digest": name[::-1], "source_type": "local", "source": "{}"}
            tags = pairs(dice, ["mlflow.data.context"], [*TEXTS[:3]])
            call("runs/log-inputs", run_id=run, datasets=[{"dataset": dataset, "tags": tags}])
        if dice.random() < 0.7:
            call(
                "runs/update",
                run_id=run,
                status=dice.choice(STATUSES),
                end_time=dice.randrange(1, 9),
            )
        if dice.random() < 0.15:
            call("runs/delete", run_id=run)
    call("experiments/delete", experiment_id=experiments[2])
    return experiments, ids


def text_clause(dice: random.Random, field: str, texts: list[str]) -> str:
    quote, sign = dice.choice("'\""), dice.choice(["=", "!=", "LIKE", "like", "ILIKE"])
    return f"{field} {sign} {quote}{dice.choice(texts if '=' in sign else PATTERNS)}{quote}"


def clause(dice: random.Random, ids: list[str]) -> str:
    sign, among = dice.choice(["=", "!=", "<", "<=", ">", ">="]), dice.choice(["IN", "not in"])
    dataset = f"datasets.{dice.choice(['name', 'digest', 'context'])}"
    choices = {
        f"{dice.choice(METRICS)} {sign} {dice.choice(NUMBERS)}": 8,
        f"{dice.choice(TIMES)}{sign}{dice.choice([0, 4, 4.5, 60])}": 3,
        text_clause(dice, dice.choice(STRINGS), TEXTS): 8,
        text_clause(dice, dice.choice(ATTRIBUTES), [*TEXTS, *STATUSES]): 4,
        text_clause(dice, dataset, TEXTS[:4]): 2,
        f"{dice.choice(STRINGS)} {dice.choice(['IS NULL', 'is not null'])}": 2,
        f"{dataset} {among} {tuple(dice.sample(TEXTS[:4], 2))}": 1,
        f"run_id {among} {tuple(dice.sample(ids, len(ids) // 3))}": 1,
        dice.choice(WRONG): 1,
    }
    return dice.choices(list(choices), list(choices.values()))[0]


def search(dice: random.Random, experiments: list[str], ids: list[str]) -> tuple[str, Json]:
    view = dice.choice(["ACTIVE_ONLY", "DELETED_ONLY", "ALL", "ALL"])

    def orders(fields: list[str]) -> list[str]:
        chosen = dice.sample(fields, dice.randrange(3))
        return [field + dice.choice(["", " ASC", " desc"]) for field in chosen]

    if dice.random() < 0.1:
        texts = [text_clause(dice, field, TEXTS) for field in ("name", "tags.t")]
        text = dice.choice([*texts, "tags.t IS NULL", "creation_time > 0", "name > 'a'", ""])
        order = orders(["name", "experiment_id"])
        return "experiments", {"filter": text, "order_by": order, "view_type": view}
    return "runs", {
        "experiment_ids": dice.sample(experiments[:3], dice.randint(1, 3)),
        "filter": " and ".join(clause(dice, ids) for _ in range(dice.choice([0, 1, 1, 1, 2, 3]))),
        "order_by": orders([*METRICS[:2], *STRINGS[:3], *ATTRIBUTES[:3], "start_time", "end_time"]),
        "run_view_type": view,
    }


def found(server: Server, kind: str, body: Json, size: int) -> list[object] | str:
    """The names of the experiments or the start times of the runs, from all pages; or the code of an error."""
    names: list[object] = []
    body = body | {"max_results": size}
    while True:
        [(_, _, text)] = server.send([(f"{kind}/search", json.dumps(body).encode())], 1)
        answer = json.loads(text)
        if "error_code" in answer:
            return str(answer["error_code"])
        names += [it.get("name") or it["info"].get("start_time", 0) for it in answer.get(kind, [])]
        if not (token := answer.get("next_page_token")):
            return names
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
    args, counts = parser.parse_args(), Counter[str]()
    with (
        tempfile.TemporaryDirectory() as name,
        tracking.mlflow(args.mlflow, Path(name)) as peer,
        tracking.cluster(args.cluster, Path(name)) as own,
    ):
        peer_ids, own_ids = fill(peer, args.runs, args.seed), fill(own, args.runs, args.seed)
        for number in range(args.searches):
            seed = f"{args.seed} {number}"
            expected = found(peer, *search(random.Random(seed), *peer_ids), 1000)
            kind, body = search(random.Random(seed), *own_ids)
            answer = found(own, kind, body, [3, 10, 40, 1000][number % 4])
            if answer != expected:
                counts["differ"] += 1
                print(f"{json.dumps(body)[:600]}\n  mlflow:  {expected}\n  cluster: {answer}")
            else:
                counts["refused" if isinstance(answer, str) else "same" if answer else "empty"] += 1
    print(dict(counts))
    sys.exit(counts["differ"] > 0)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
