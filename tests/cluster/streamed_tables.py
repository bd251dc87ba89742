"""The scenarios of streamed_tables.rs. Usage: streamed_tables.py CLUSTER FOLDER SCENARIO"""

import gzip
import math
import os
import random
import signal
import sys

sys.dont_write_bytecode = True
from streaming import (
    GeneratedObject,
    cluster,
    folder,
    logs,
    server,
    start_cluster,
    status,
    submit,
    wait_for_end,
    wait_for_step,
    wait_until,
    weights,
    weights_after_resizes,
    worker_children,
)

HEADER = b"label,shop,a,b,c,d\n"
CLASSIFIER = "predictor_type = 'binary_classifier'"


def sorted_rows(count):
    """Returns CSV lines that are sorted by label. The best possible accuracy is 84%."""
    rng = random.Random(count)
    rows = []
    for index in range(count):
        label = 2 * index // count
        numbers = ",".join(str(rng.gauss(label, 1)) for _ in range(4))
        rows.append(f"{label},{rng.choice(['north', 'south', 'online'])},{numbers}\n".encode())
    return rows


def start_with_tables(train_rows, workers=4):
    """Starts hosts without caches, and returns the size of the tables."""
    start_cluster(workers=workers, settings="[worker]\nstream_cache_size = '0B'")
    files = {"train/rows.csv": HEADER + b"".join(sorted_rows(train_rows))}
    for part in range(3):
        files[f"test/{part}.csv.gz"] = gzip.compress(HEADER + b"".join(sorted_rows(1000 + part)))

    server.objects |= {key: GeneratedObject.from_bytes(it) for key, it in files.items()}
    return sum(map(len, files.values()))


def write_job(algorithm, hyperparameters, streams_test=True):
    (folder / "job.toml").write_text(f"""
        name = "job"
        algorithm = "{algorithm}"
        hyperparameters = {{ {hyperparameters} }}
        channels.train = {{ uri = "s3://generated/train", stream = true }}
        channels.test = {{ uri = "s3://generated/test", stream = {str(streams_test).lower()} }}
    """)


def train(name, ranks, *settings):
    return weights(name, submit(name, f"resources.ranks={ranks}", *settings))


def last_metric(name, metric):
    return float(logs(name).rsplit(f"{metric} ", 1)[1].split()[0])


def algorithms():
    table_bytes = start_with_tables(60_000)
    accuracy = "test:binary_classification_accuracy"
    cases = [
        ("linear-learner", f"{CLASSIFIER}, epochs = 1", accuracy),
        ("factorization-machines", f"{CLASSIFIER}, num_factors = 2, epochs = 1", accuracy),
        ("kmeans", "k = 2, epochs = 1", "test:msd"),
        ("pca", "num_components = 2", "test:explained_variance"),
        ("pca", "num_components = 2, algorithm_mode = 'randomized'", "test:explained_variance"),
        ("knn", "k = 5, sample_size = 500, predictor_type = 'classifier'", "test:accuracy"),
        ("randomcutforest", "num_trees = 50, shingle_size = 2", "test:auc"),
    ]
    for number, (algorithm, hyperparameters, metric) in enumerate(cases):
        write_job(algorithm, hyperparameters, algorithm not in ("knn", "randomcutforest"))
        # A new version keeps the ranks from reusing the previous job's statistics.
        server.objects["train/rows.csv"].version += 1
        server.sent_bytes = 0
        expected = train(f"four-{number}", 4)
        assert table_bytes <= server.sent_bytes <= 1.5 * table_bytes, (algorithm, server.sent_bytes)
        assert "60000 rows of 7 features, streamed from 1 file" in logs(f"four-{number}")
        assert train(f"one-{number}", 1) == expected, algorithm

        train(f"whole-{number}", 1, "channels.train.stream=false", "channels.test.stream=false")
        streamed, whole = (last_metric(f"{it}-{number}", metric) for it in ("four", "whole"))
        assert math.isclose(streamed, whole, rel_tol=0.01), (algorithm, streamed, whole)


def recovery():
    start_with_tables(20_000)
    write_job("factorization-machines", f"{CLASSIFIER}, num_factors = 2, epochs = 100")
    expected = train("alone", 1)

    job = submit("killed", "resources.ranks=4")
    wait_for_step(job, 1)
    killed, *survivors = worker_children()
    os.kill(killed, signal.SIGKILL)
    wait_until("a new rank", lambda: set(worker_children()) - {killed, *survivors})
    assert set(survivors) < set(worker_children())
    assert weights("killed", job) == expected

    train("resized", 2, "stop.max_steps=1500")
    cluster.run("resume", "resized", "-f", "--set=resources.ranks=3", "--set=stop.max_steps=9999")
    assert status("resized")["model"]["sha256"] == expected

    train("changed", 1, "stop.max_steps=10")
    other_rows = HEADER + b"".join(sorted_rows(20_001))
    server.objects["train/rows.csv"] = GeneratedObject(len(other_rows), other_rows, version=2)
    cluster.try_run("resume", "changed", "-f", "--set=stop.max_steps=20")
    result = wait_for_end("changed")
    assert result["phase"] == "failed" and "data" in result["reason"], result


def elastic():
    start_with_tables(20_000, workers=2)
    write_job("factorization-machines", f"{CLASSIFIER}, num_factors = 2, epochs = 300")
    expected = train("alone", 1)
    assert weights_after_resizes() == expected


def relocated_centres():
    """The sample misses some of the rare points, so k-means moves centres to rows of a batch."""
    start_with_tables(2)
    rows = (f"{0 if index % 9000 else index},1.000000000\n" for index in range(90_000))
    server.objects["train/rows.csv"] = GeneratedObject.from_bytes("".join(rows).encode())
    write_job("kmeans", "k = 10, epochs = 3")
    server.objects["points/rows.csv"] = GeneratedObject.from_bytes(b"0,1.0\n9000,1.0\n" * 50)
    test_channel = "channels.test.uri=s3://generated/points"
    assert train("three", 3, test_channel) == train("one", 1, test_channel)
    assert "k is 10, but a sample has only" in logs("three")


with cluster:
    globals()[sys.argv[3]]()
