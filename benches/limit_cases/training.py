"""Checks the documented limits of training and of the built-in algorithms' data.

`row` selects a row of docs/reference/limits.md. Each check after it quotes a limit from that row, and
`rejects_above` also takes the expected error text. See `table.py` for options such as `at`, `step` and `config`.
"""

import functools
import json
import os
from pathlib import Path
from typing import Any

from harness.generated_s3 import GeneratedObject, GeneratedS3

from .rig import LimitsCluster, RejectedError
from .samples import (
    MIB,
    ONE_STEP,
    TINY_TRANSFORMER,
    black_png,
    create_many_files,
    deploy,
    gzip_repeated,
    invoke,
    language_model,
    numbered_names,
    train,
)
from .table import (
    AT_MOST_MESSAGE,
    assert_rejected,
    check_limit,
    covered_by_test,
    rejects_above,
    row,
    section,
    skip_limit,
    truncates_to,
)

section("Training")


def sample_text_file(cluster: LimitsCluster) -> Path:
    return cluster.file("a b c d\n" * 999, "a.txt")


def train_with_lanes(cluster: LimitsCluster, count: int) -> None:
    # A lane is a fixed share of each step's microbatches.
    extra_toml = f"stop.max_steps = 1\nbatch = {{ global = {count}, lanes = {count} }}"
    train(
        cluster,
        "transformer",
        sample_text_file(cluster),
        extra_toml,
        **TINY_TRANSFORMER,
        sequence_length=2,
    )


def verify_large_manifest(cluster: LimitsCluster, count: int) -> None:
    name = train(cluster, "transformer", sample_text_file(cluster), ONE_STEP, **TINY_TRANSFORMER)
    os.truncate(next((cluster.store / "jobs" / name).rglob("manifest*")), count)
    cluster.cli("checkpoint verify", name)


def metrics(cluster: LimitsCluster, count: int) -> int:
    name = cluster.python(f"""import os
print({json.dumps(dict.fromkeys(numbered_names(count), 1))!r}, file=open(os.environ["CLUSTER_METRICS_FILE"], "a"))
open(os.environ["CLUSTER_MODEL_DIR"] + "/weights", "w").write("1")""")
    return len(cluster.record("model", f"{name}:1")["spec"]["files"]["fact"]["metrics"])


def train_lora(cluster: LimitsCluster, rank: int) -> str:
    extra_toml = f"{ONE_STEP}\nmodel.from = '{language_model(cluster)}'"
    return train(cluster, "transformer", sample_text_file(cluster), extra_toml, lora_rank=rank)


def add_adapters(cluster: LimitsCluster, names: list[str]) -> None:
    source = cached_adapter(cluster)
    cluster.cli(
        "adapt",
        language_model(cluster),
        f"--name={cluster.name()}",
        *(f"--add={it}={source}" for it in names),
    )


cached_adapter = functools.cache(lambda cluster: train_lora(cluster, 1))
row("batch.lanes")
rejects_above("1,024", AT_MOST_MESSAGE, train_with_lanes)
row("ranks that exchange")
GROUP_FORMATION_TEST = (
    "collective/src/tests/connections.rs",
    "rejects_mismatched_or_invalid_stream_counts",
)
covered_by_test("480", *GROUP_FORMATION_TEST)
covered_by_test("960", *GROUP_FORMATION_TEST)
row("manifest of a checkpoint")
rejects_above("128 MiB", "{n}", verify_large_manifest, at="passes")
skip_limit("1 GiB", "it takes a checkpoint of about four million tensor pieces")
covered_by_test(
    "405 billion parameters on 1,024 ranks",
    "checkpoint/src/format/manifest/compressed/tests.rs",
    "a_manifest_for_405b_on_1024_ranks_is_within_the_limits",
)
row("metrics of a checkpoint")
truncates_to("256", metrics)
row("LoRA adapters")
rejects_above(
    "256",
    "can have at most {n}",
    lambda cluster, n: add_adapters(cluster, numbered_names(n)),
    at="untried",
    is_slow=True,
)
rejects_above("1,024", "{n}", train_lora)
rejects_above("64", "1 to {n}", lambda cluster, n: add_adapters(cluster, ["a" * n]))
row("exported ONNX")
skip_limit("2 GiB", "the model and its export would need 4 GiB of disk")

section("Data of built-in algorithms")


def check_data(cluster: LimitsCluster, path: Path) -> None:
    """Runs "cluster data check" and raises if any row is unusable. If only a few rows are unusable, the command
    lists them without failing.
    """
    if "cannot be used" in (report := cluster.cli("data check", path)):
        raise RejectedError(report)


def check_image(cluster: LimitsCluster, content: bytes, size: int = 0, depth: int = 1) -> None:
    file = cluster.file(content, "in/" + "a/" * depth + "a.png", size)
    check_data(cluster, file.parents[depth])


def check_many_pixels(cluster: LimitsCluster, count: int) -> None:
    check_data(
        cluster,
        create_many_files(
            cluster.folder / cluster.name(), count // (4 * MIB) + 1, black_png(2048, 2048), ".png"
        ),
    )


def check_many_files(cluster: LimitsCluster, count: int) -> None:
    """Simulates `count` files with many symlinks to one folder."""
    folder, target = (
        cluster.file("").parent,
        create_many_files(cluster.folder / cluster.name(), 1000) / "0",
    )
    for number in range(count // 1000):
        (folder / str(number)).symlink_to(target)
    check_data(cluster, folder)


def check_labels(cluster: LimitsCluster, names: list[str]) -> None:
    check_data(cluster, cluster.file("label,p0\n" + "".join(f"{it},1\n" for it in names), "a.csv"))


def check_long_table(cluster: LimitsCluster, count: int) -> None:
    rows = b'{"label": "a", "pixels": [1]}\n' * 9999
    check_data(
        cluster,
        cluster.file(gzip_repeated(rows, b" " * (MIB - 1) + b"\n", count // MIB), "a.jsonl.gz"),
    )


def pack_with_large_tokenizer(cluster: LimitsCluster, count: int) -> None:
    cluster.cli(
        "data pack -o a.pack --tokenizer",
        cluster.file("{", "tokenizer.json", count),
        sample_text_file(cluster),
    )


@functools.cache
def chat_model(cluster: LimitsCluster) -> str:
    cluster.cli("export --format=safetensors -o chat", language_model(cluster))
    template = "{% for it in messages %}{{ it.role }}:{{ it.content }};{% endfor %}"
    template += "{% if add_generation_prompt %}assistant:{% endif %}"
    (cluster.work / "chat/chat_template.jinja").write_text(template)
    cluster.cli("import chat --name=chat")
    return "chat"


def train_on_conversation(cluster: LimitsCluster, responses: int, length: int = 0) -> None:
    turn = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
    data = cluster.file(json.dumps({"messages": turn * responses}), "a.jsonl")
    extra_toml = f"{ONE_STEP}\nmodel.from = '{chat_model(cluster)}'"
    train(cluster, "transformer", data, extra_toml, example_length=length)


def stream_many_objects(cluster: LimitsCluster, count: int) -> None:
    server = GeneratedS3()
    keys = (f"many/{number:07}" for number in range(count))
    server.objects = dict.fromkeys(keys, GeneratedObject(1))
    config = cluster.file(server.cluster_settings())

    try:
        options = f"--local --config={config} --data=in=s3://generated/many --stream=in"
        cluster.cli(f"--dir={cluster.name()} run {options} --sagemaker --pipe=in -- true")
    finally:
        server.shutdown()


def mix_channels(cluster: LimitsCluster, count: int) -> None:
    text = sample_text_file(cluster)
    names = ["train", *(f"train-{number}" for number in range(1, count))]
    lines = ["name = 'mixture'", "algorithm = 'transformer'", "stop.max_steps = 1"]
    lines += [f"channels.{name} = {{ uri = '{text}', weight = 1 }}" for name in names]
    cluster.cli("data check", cluster.file("\n".join(lines), "job.toml"))


row("decoded pixels")
rejects_above("4 GiB", "{n} bytes", check_many_pixels, at="untried", is_slow=True)
row("objects of a channel")
rejects_above("4,000,000", "more than {n} objects", stream_many_objects, is_slow=True)
row("channels in a mixture")
rejects_above("64", "at most {n}", mix_channels)
row("files in a folder")
rejects_above("4,000,000", "more than {n} files", check_many_files, at="untried", is_slow=True)
rejects_above(
    "64",
    "more than {n} folders",
    lambda cluster, n: check_image(cluster, black_png(1, 1), depth=n),
    at="passes",
)
row("values of one image")
rejects_above(
    "4,194,304",
    "1 to {n}",
    lambda cluster, n: check_data(cluster, cluster.file(f"# 1x{n}x1\na,1\n", "a.csv")),
    at="passes",
)
row("image file")
rejects_above(
    "64 MiB", "{n}", lambda cluster, n: check_image(cluster, black_png(1, 1), n), at="passes"
)
rejects_above(
    "16,384", "{n}", lambda cluster, n: check_image(cluster, black_png(n, 1)), at="passes"
)
rejects_above(
    "256 MiB",
    "256 MiB",
    lambda cluster, n: check_image(cluster, black_png(8192, n // 32768, 6, False)),
    at="passes",
    step=32768,
)
row("file of JSON lines")
rejects_above("16 GiB", "longer than {n}", check_long_table, at="untried", is_slow=True)
row("levels of a schema")
covered_by_test(
    "200", "store/table-reader/tests/tables/damaged.rs", "parquet_schema_depth_is_limited_to_200"
)
row("digits after the point")
covered_by_test(
    "1,000",
    "store/table-reader/tests/tables/damaged.rs",
    "unformattable_parquet_values_are_reported",
)
row("classes")
rejects_above(
    "65,536", "more than {n} labels", lambda cluster, n: check_labels(cluster, numbered_names(n))
)
rejects_above("256", AT_MOST_MESSAGE, lambda cluster, n: check_labels(cluster, ["a", "b" * n]))
row("tokenizer.json")
rejects_above("128 MiB", "{n}", pack_with_large_tokenizer, at="passes")
row("a conversation")
rejects_above("1,000", AT_MOST_MESSAGE, train_on_conversation, at="passes")
check_limit(
    "example_length",
    lambda cluster, _: assert_rejected(
        "example_length", lambda: train_on_conversation(cluster, 9, 16)
    ),
)


def sparse_table(cluster: LimitsCluster, rows: int, features: int) -> Path:
    """Writes a LIBSVM file of sparse rows."""
    lines = (f"{n % 2} {1 + n % (features - 1)}:{n + 1} {features}:1\n" for n in range(rows))
    return cluster.file("".join(lines), "a.libsvm")


def oversized_matrix_case(algorithm: str, setting: str, **settings: Any) -> Any:
    """Returns a case whose matrix of 2^20 features has one row more than the limit allows."""
    return lambda cluster, n: train(
        cluster,
        algorithm,
        sparse_table(cluster, 99, MIB - 1),
        feature_dim=MIB,
        **{setting: n // MIB + 1},
        **settings,
    )


def train_random_cut_forest(
    cluster: LimitsCluster, rows: int, features: int, **settings: Any
) -> None:
    train(
        cluster,
        "randomcutforest",
        cluster.file((",".join("1" * features) + "\n") * rows, "a.csv"),
        **settings,
    )


def train_deepar(cluster: LimitsCluster, length: int = 1, **settings: Any) -> str:
    series = json.dumps({"start": "2024-01-01", "target": [1, 2] * 1100, "cat": [0]})
    defaults: dict[str, Any] = {
        "time_freq": "H",
        "epochs": 1,
        "num_batches_per_epoch": 1,
        "mini_batch_size": 1,
    }
    defaults |= {"num_cells": 1, "num_layers": 1, "context_length": 1, "prediction_length": length}
    return train(
        cluster, "forecasting-deepar", cluster.file(series, "a.json"), **defaults | settings
    )


forecast_endpoint = functools.cache(lambda cluster: deploy(cluster, train_deepar(cluster, 100)))


def request_forecast(cluster: LimitsCluster, series: int, paths: int, output: str = "mean") -> None:
    instances = [{"start": "2024-01-01", "target": [1, 2], "cat": [0]}] * series
    settings = {"num_samples": paths, "output_types": [output]}
    invoke(cluster, forecast_endpoint(cluster), {"instances": instances, "configuration": settings})


row("centres of K-Means")
KNN_SETTINGS = {"predictor_type": "classifier"}
for attempt in (
    oversized_matrix_case("kmeans", "k"),
    oversized_matrix_case("pca", "num_components"),
    oversized_matrix_case(
        "knn", "dimension_reduction_target", dimension_reduction_type="sign", **KNN_SETTINGS
    ),
):
    rejects_above("67,108,864", "64", attempt, at="untried")
row("Random Cut Forest")
rejects_above(
    "100,000",
    AT_MOST_MESSAGE,
    lambda cluster, n: train_random_cut_forest(cluster, n // 11, 11, shingle_size=n // 11),
    at="untried",
)
rejects_above(
    "134,217,728",
    "{n}",
    lambda cluster, n: train_random_cut_forest(cluster, 256, n // (1000 * 256) + 1, num_trees=1000),
    at="untried",
)
row("DeepAR: weights")
rejects_above(
    "16,777,216",
    "{n}",
    lambda cluster, n: train_deepar(
        cluster, cardinality=f"[{n // 1000}]", embedding_dimension=1000
    ),
    at="untried",
)
rejects_above(
    "1,048,576",
    AT_MOST_MESSAGE,
    lambda cluster, n: train_deepar(cluster, n // 1024, num_cells=1024),
    at="untried",
)
row("a request to DeepAR")
rejects_above("10,000", "1 to {n}", lambda cluster, n: request_forecast(cluster, 1, n))
rejects_above(
    "200,000,000",
    AT_MOST_MESSAGE,
    lambda cluster, n: request_forecast(cluster, n // 10**6 + 1, 10_000),
    at="untried",
)
rejects_above(
    "50,000,000",
    "and {n}",
    lambda cluster, n: request_forecast(cluster, n // 10**6, 10_000, "samples"),
    at="untried",
)


def train_blazingtext(cluster: LimitsCluster, content: str, **settings: Any) -> str:
    defaults: dict[str, Any] = {"epochs": 1, "vector_dim": 1, "min_count": 0, "buckets": 1}
    return train(cluster, "blazingtext", cluster.file(content, "a.txt"), **defaults | settings)


LABELLED_SENTENCES = "__label__a x y\n__label__b y z\n"
word_vector_endpoint = functools.cache(
    lambda cluster: deploy(
        cluster,
        train_blazingtext(cluster, "a b c\n" * 99, mode="cbow", vector_dim=1000, evaluation=False),
    )
)


def train_large_vocabulary(cluster: LimitsCluster, count: int) -> None:
    train_blazingtext(
        cluster, "\n".join(f"{n:0100} a" for n in range(count // 100 + 1)), mode="cbow"
    )


row("labels of BlazingText")
rejects_above(
    "100,000",
    "2 to {n}",
    lambda cluster, n: train_blazingtext(cluster, " x\n".join(numbered_names(n, "__label__"))),
    at="untried",
)
rejects_above(
    "16,777,216",
    "{n}",
    lambda cluster, n: train_blazingtext(cluster, LABELLED_SENTENCES, buckets=n),
    at="untried",
)
rejects_above("48 MiB", "at most 48", train_large_vocabulary, at="untried")
row("vectors of BlazingText")
rejects_above(
    "8 GiB",
    "at most 8:",
    lambda cluster, n: train_blazingtext(
        cluster, " ".join(numbered_names(n // 16384 + 1)), mode="cbow", vector_dim=2048
    ),
    at="untried",
)
rejects_above(
    "4 MiB",
    "4 MiB",
    lambda cluster, n: train_blazingtext(
        cluster, LABELLED_SENTENCES + "__label__a".ljust(n - 2) + "x\n"
    ),
)
rejects_above(
    "10,000,000",
    "{n}",
    lambda cluster, n: invoke(
        cluster, word_vector_endpoint(cluster), {"instances": ["a"] * (n // 1000)}
    ),
    step=1000,
)


def require_exact_pca(cluster: LimitsCluster, features: int) -> None:
    name = train(
        cluster,
        "pca",
        sparse_table(cluster, 9, features - 1),
        feature_dim=features,
        num_components=1,
    )
    if "approximated" in (log := cluster.cli("job", name) + cluster.cli("logs", name)):
        raise RejectedError(log)


def predict_rows(cluster: LimitsCluster, model: str, rows: int) -> None:
    invoke(cluster, deploy(cluster, model), b"0 1:1\n" * rows, content_type="text/libsvm")


row("components of PCA")
rejects_above(
    "4,096",
    "{n}",
    lambda cluster, n: train(cluster, "pca", sparse_table(cluster, 9, n), num_components=n),
    at="untried",
)
rejects_above("4,096", "over {n} features", require_exact_pca, at="untried")
row("a request to PCA")
rejects_above(
    "67,108,864",
    "at most",
    lambda cluster, n: predict_rows(
        cluster,
        train(cluster, "pca", sparse_table(cluster, 300, 256), num_components=256),
        n // 256 + 1,
    ),
    at="untried",
)
row("sample of k-NN")
rejects_above(
    "4 GiB",
    "exceeds 4 GiB",
    lambda cluster, n: train(
        cluster,
        "knn",
        sparse_table(cluster, 1025, MIB - 1),
        feature_dim=MIB,
        sample_size=n // (4 * MIB) + 1,
        **KNN_SETTINGS,
    ),
    at="untried",
)
rejects_above(
    "67,108,864",
    "at most 6710",
    lambda cluster, n: predict_rows(
        cluster,
        train(cluster, "knn", sparse_table(cluster, 10_001, 2), k=10_000, **KNN_SETTINGS),
        n // 10_000 + 1,
    ),
    at="untried",
)
