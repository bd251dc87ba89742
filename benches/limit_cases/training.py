"""Training, and the data of built-in algorithms."""

import functools
import json
import os
from pathlib import Path
from typing import Any

from .rig import Cluster, Refused
from .samples import (
    MIB,
    ONE_STEP,
    TINY,
    deploy,
    invoke,
    language_model,
    many_files,
    packed,
    png,
    train,
    words,
)
from .table import MOST, holds, keeps, refusal, refuses, row, section, tested, untried

section("Training")


def text(c: Cluster) -> Path:
    return c.file("a b c d\n" * 999, "a.txt")


def lanes(c: Cluster, count: int) -> None:
    more = f"stop.max_steps = 1\nbatch = {{ global = {count}, lanes = {count} }}"
    train(c, "transformer", text(c), more, **TINY, sequence_length=2)


def manifest(c: Cluster, count: int) -> None:
    name = train(c, "transformer", text(c), ONE_STEP, **TINY)
    os.truncate(next((c.store / "jobs" / name).rglob("manifest*")), count)
    c.cli("checkpoint verify", name)


def metrics(c: Cluster, count: int) -> int:
    name = c.python(f"""import os
print({json.dumps(dict.fromkeys(words(count), 1))!r}, file=open(os.environ["CLUSTER_METRICS_FILE"], "a"))
open(os.environ["CLUSTER_MODEL_DIR"] + "/weights", "w").write("1")""")
    return len(c.record("model", f"{name}:1")["spec"]["files"]["fact"]["metrics"])


def lora(c: Cluster, rank: int) -> str:
    more = f"{ONE_STEP}\nmodel.from = '{language_model(c)}'"
    return train(c, "transformer", text(c), more, lora_rank=rank)


def adapt(c: Cluster, names: list[str]) -> None:
    source = adapter(c)
    c.cli(
        "adapt", language_model(c), f"--name={c.name()}", *(f"--add={it}={source}" for it in names)
    )


adapter = functools.cache(lambda c: lora(c, 1))
row("batch.lanes")
refuses("1,024", MOST, lanes)
row("ranks that exchange")
GROUPS = (
    "collective/src/tests/connections.rs",
    "ranks_that_differ_in_their_streams_do_not_form_a_group",
)
tested("480", *GROUPS)
tested("960", *GROUPS)
row("manifest of a checkpoint")
refuses("64 MiB", "{n}", manifest, at="passes")
row("metrics of a checkpoint")
keeps("256", metrics)
row("LoRA adapters")
refuses("256", "can have {n}", lambda c, n: adapt(c, words(n)), at="untried", is_slow=True)
refuses("1,024", "{n}", lora)
refuses("64", "1 to {n}", lambda c, n: adapt(c, ["a" * n]))
row("exported ONNX")
untried("2 GiB", "the model and its export would need 4 GiB of disk")

section("Data of built-in algorithms")


def check(c: Cluster, path: Path) -> None:
    """A few rows that cannot be used are only reported."""
    if "cannot be used" in (report := c.cli("data check", path)):
        raise Refused(report)


def picture(c: Cluster, content: bytes, size: int = 0, depth: int = 1) -> None:
    file = c.file(content, "in/" + "a/" * depth + "a.png", size)
    check(c, file.parents[depth])


def pixels(c: Cluster, count: int) -> None:
    check(c, many_files(c.folder / c.name(), count // (4 * MIB) + 1, png(2048, 2048), ".png"))


def files(c: Cluster, count: int) -> None:
    """Many links to one folder."""
    folder, target = c.file("").parent, many_files(c.folder / c.name(), 1000) / "0"
    for number in range(count // 1000):
        (folder / str(number)).symlink_to(target)
    check(c, folder)


def labels(c: Cluster, names: list[str]) -> None:
    check(c, c.file("label,p0\n" + "".join(f"{it},1\n" for it in names), "a.csv"))


def long_table(c: Cluster, count: int) -> None:
    rows = b'{"label": "a", "pixels": [1]}\n' * 9999
    check(c, c.file(packed(rows, b" " * (MIB - 1) + b"\n", count // MIB), "a.jsonl.gz"))


def tokenizer(c: Cluster, count: int) -> None:
    c.cli("data pack -o a.pack --tokenizer", c.file("{", "tokenizer.json", count), text(c))


@functools.cache
def chat_model(c: Cluster) -> str:
    c.cli("export --format=safetensors -o chat", language_model(c))
    template = "{% for it in messages %}{{ it.role }}:{{ it.content }};{% endfor %}"
    template += "{% if add_generation_prompt %}assistant:{% endif %}"
    (c.work / "chat/chat_template.jinja").write_text(template)
    c.cli("import chat --name=chat")
    return "chat"


def conversation(c: Cluster, responses: int, length: int = 0) -> None:
    turn = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
    data = c.file(json.dumps({"messages": turn * responses}), "a.jsonl")
    more = f"{ONE_STEP}\nmodel.from = '{chat_model(c)}'"
    train(c, "transformer", data, more, example_length=length)


row("decoded pixels")
refuses("4 GiB", "{n} bytes", pixels, at="untried", is_slow=True)
row("files in a folder")
refuses("4,000,000", "more than {n} files", files, at="untried", is_slow=True)
refuses("64", "more than {n} folders", lambda c, n: picture(c, png(1, 1), depth=n), at="passes")
row("values of one image")
refuses(
    "4,194,304",
    "1 to {n}",
    lambda c, n: check(c, c.file(f"# 1x{n}x1\na,1\n", "a.csv")),
    at="passes",
)
row("image file")
refuses("64 MiB", "{n}", lambda c, n: picture(c, png(1, 1), n), at="passes")
refuses("16,384", "{n}", lambda c, n: picture(c, png(n, 1)), at="passes")
refuses(
    "256 MiB",
    "256 MiB",
    lambda c, n: picture(c, png(8192, n // 32768, 6, False)),
    at="passes",
    step=32768,
)
row("file of JSON lines")
refuses("16 GiB", "longer than {n}", long_table, at="untried", is_slow=True)
row("levels of a schema")
tested(
    "200", "store/dialect/tests/tables/damaged.rs", "a_schema_of_parquet_is_nested_at_most_200_deep"
)
row("digits after the point")
tested(
    "1,000",
    "store/dialect/tests/tables/damaged.rs",
    "values_of_parquet_that_cannot_be_shown_are_named",
)
row("classes")
refuses("65,536", "more than {n} labels", lambda c, n: labels(c, words(n)))
refuses("256", MOST, lambda c, n: labels(c, ["a", "b" * n]))
row("tokenizer.json")
refuses("128 MiB", "{n}", tokenizer, at="passes")
row("a conversation")
refuses("1,000", MOST, conversation, at="passes")
holds("example_length", lambda c, _: refusal("example_length", lambda: conversation(c, 9, 16)))


def table(c: Cluster, rows: int, features: int) -> Path:
    """Sparse rows."""
    lines = (f"{n % 2} {1 + n % (features - 1)}:{n + 1} {features}:1\n" for n in range(rows))
    return c.file("".join(lines), "a.libsvm")


def wide(algorithm: str, setting: str, **more: Any) -> Any:
    """One row more than fits beside 2^20 features."""
    return lambda c, n: train(
        c, algorithm, table(c, 99, MIB - 1), feature_dim=MIB, **{setting: n // MIB + 1}, **more
    )


def forest(c: Cluster, rows: int, features: int, **settings: Any) -> None:
    train(
        c,
        "randomcutforest",
        c.file((",".join("1" * features) + "\n") * rows, "a.csv"),
        **settings,
    )


def deepar(c: Cluster, length: int = 1, **settings: Any) -> str:
    series = json.dumps({"start": "2024-01-01", "target": [1, 2] * 1100, "cat": [0]})
    usual: dict[str, Any] = {
        "time_freq": "H",
        "epochs": 1,
        "num_batches_per_epoch": 1,
        "mini_batch_size": 1,
    }
    usual |= {"num_cells": 1, "num_layers": 1, "context_length": 1, "prediction_length": length}
    return train(c, "forecasting-deepar", c.file(series, "a.json"), **usual | settings)


forecaster = functools.cache(lambda c: deploy(c, deepar(c, 100)))


def forecast(c: Cluster, series: int, paths: int, output: str = "mean") -> None:
    instances = [{"start": "2024-01-01", "target": [1, 2], "cat": [0]}] * series
    settings = {"num_samples": paths, "output_types": [output]}
    invoke(c, forecaster(c), {"instances": instances, "configuration": settings})


row("centres of K-Means")
KNN = {"predictor_type": "classifier"}
for attempt in (
    wide("kmeans", "k"),
    wide("pca", "num_components"),
    wide("knn", "dimension_reduction_target", dimension_reduction_type="sign", **KNN),
):
    refuses("67,108,864", "64", attempt, at="untried")
row("Random Cut Forest")
refuses("100,000", MOST, lambda c, n: forest(c, n // 11, 11, shingle_size=n // 11), at="untried")
refuses(
    "134,217,728",
    "{n}",
    lambda c, n: forest(c, 256, n // (1000 * 256) + 1, num_trees=1000),
    at="untried",
)
row("DeepAR: weights")
refuses(
    "16,777,216",
    "{n}",
    lambda c, n: deepar(c, cardinality=f"[{n // 1000}]", embedding_dimension=1000),
    at="untried",
)
refuses("1,048,576", MOST, lambda c, n: deepar(c, n // 1024, num_cells=1024), at="untried")
row("a request to DeepAR")
refuses("10,000", "1 to {n}", lambda c, n: forecast(c, 1, n))
refuses("200,000,000", MOST, lambda c, n: forecast(c, n // 10**6 + 1, 10_000), at="untried")
refuses(
    "50,000,000", "and {n}", lambda c, n: forecast(c, n // 10**6, 10_000, "samples"), at="untried"
)


def sentences(c: Cluster, content: str, **settings: Any) -> str:
    usual: dict[str, Any] = {"epochs": 1, "vector_dim": 1, "min_count": 0, "buckets": 1}
    return train(c, "blazingtext", c.file(content, "a.txt"), **usual | settings)


LABELLED = "__label__a x y\n__label__b y z\n"
vectors = functools.cache(
    lambda c: deploy(
        c, sentences(c, "a b c\n" * 99, mode="cbow", vector_dim=1000, evaluation=False)
    )
)


def vocabulary(c: Cluster, count: int) -> None:
    sentences(c, "\n".join(f"{n:0100} a" for n in range(count // 100 + 1)), mode="cbow")


row("labels of BlazingText")
refuses(
    "100,000",
    "2 to {n}",
    lambda c, n: sentences(c, " x\n".join(words(n, "__label__"))),
    at="untried",
)
refuses("16,777,216", "{n}", lambda c, n: sentences(c, LABELLED, buckets=n), at="untried")
refuses("48 MiB", "at most 48", vocabulary, at="untried")
row("vectors of BlazingText")
refuses(
    "8 GiB",
    "at most 8:",
    lambda c, n: sentences(c, " ".join(words(n // 16384 + 1)), mode="cbow", vector_dim=2048),
    at="untried",
)
refuses("4 MiB", "4 MiB", lambda c, n: sentences(c, LABELLED + "__label__a".ljust(n - 2) + "x\n"))
refuses(
    "10,000,000",
    "{n}",
    lambda c, n: invoke(c, vectors(c), {"instances": ["a"] * (n // 1000)}),
    step=1000,
)


def exact(c: Cluster, features: int) -> None:
    name = train(c, "pca", table(c, 9, features - 1), feature_dim=features, num_components=1)
    if "approximated" in (log := c.cli("job", name) + c.cli("logs", name)):
        raise Refused(log)


def ask(c: Cluster, model: str, rows: int) -> None:
    invoke(c, deploy(c, model), b"0 1:1\n" * rows, content_type="text/libsvm")


row("components of PCA")
refuses(
    "4,096", "{n}", lambda c, n: train(c, "pca", table(c, 9, n), num_components=n), at="untried"
)
refuses("4,096", "over {n} features", exact, at="untried")
row("a request to PCA")
refuses(
    "67,108,864",
    "at most",
    lambda c, n: ask(c, train(c, "pca", table(c, 300, 256), num_components=256), n // 256 + 1),
    at="untried",
)
row("sample of k-NN")
refuses(
    "4 GiB",
    "exceeds 4 GiB",
    lambda c, n: train(
        c, "knn", table(c, 1025, MIB - 1), feature_dim=MIB, sample_size=n // (4 * MIB) + 1, **KNN
    ),
    at="untried",
)
refuses(
    "67,108,864",
    "at most 6710",
    lambda c, n: ask(c, train(c, "knn", table(c, 10_001, 2), k=10_000, **KNN), n // 10_000 + 1),
    at="untried",
)
