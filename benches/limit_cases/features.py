"""Checks the documented limits of the feature store, its queries and its lookups.

`row` selects a row of docs/reference/limits.md. Each check after it quotes a limit from that row, and
`rejects_above` also takes the expected error text. See `table.py` for options such as `at`, `step` and `config`.
"""

import functools
import http.client
import json
import time
from typing import Any

from .rig import LimitsCluster, RejectedError
from .samples import MIB, block_store_folder, handler_endpoint, invoke, numbered_names, size
from .table import (
    AT_MOST_MESSAGE,
    assert_rejected,
    check_limit,
    rejects_above,
    rejects_when_full,
    row,
    section,
    truncates_to,
)

section("The feature store")
TEXT_FEATURE = {"name": "text", "type": "string"}


def create_group(cluster: LimitsCluster, *features: dict[str, Any], **extra_fields: Any) -> str:
    keys = [{"name": "id", "type": "string"}, {"name": "at", "type": "string"}]
    spec = {
        "identifier": "id",
        "event_time": "at",
        "features": [*keys, *(features or [TEXT_FEATURE])],
    }
    return cluster.apply(
        "feature-group", spec | {"online": True, **extra_fields}, extra_fields.get("title", "")[:9]
    )


def feature_record(
    id: str = "1", text: str = "", at: str = "2024-01-01T00:00:00Z"
) -> dict[str, str]:
    return {"id": id, "at": at, "text": text}


def put(cluster: LimitsCluster, name: str, *records: dict[str, str], **extra_fields: Any) -> Any:
    return json.loads(
        cluster.http("PUT", f"/features/{name}/records", {"put": records, **extra_fields})
    )


def read_records(cluster: LimitsCluster, name: str, ids: list[str]) -> str:
    return cluster.http("POST", f"/features/{name}/read", {"ids": ids})


def create_group_with_long_name(cluster: LimitsCluster, count: int) -> None:
    cluster.cli(
        "features create --id id --time at --feature id:string --feature at:float", "a" * count
    )


def check_read_size(cluster: LimitsCluster, limit: int) -> None:
    put(cluster, name := create_group(cluster), feature_record(text="x" * (MIB // 4 - 200)))
    assert limit - MIB < len(read_records(cluster, name, ["1"] * (limit // MIB * 4))) <= limit
    assert_rejected(
        f"more than {limit}", lambda: read_records(cluster, name, ["1"] * (limit // MIB * 4 + 1))
    )


row("feature groups")
rejects_when_full("200", "{n} feature groups", lambda cluster, _: create_group(cluster), config="")
rejects_above(
    "2,500",
    AT_MOST_MESSAGE,
    lambda cluster, n: create_group(
        cluster, *(TEXT_FEATURE | {"name": it} for it in numbered_names(n - 2))
    ),
)
row("name of a group")
rejects_above("64", "1 to {n}", create_group_with_long_name)
rejects_above(
    "255", "1 to {n}", lambda cluster, n: create_group(cluster, TEXT_FEATURE | {"name": "a" * n})
)
rejects_above(
    "1,024", AT_MOST_MESSAGE, lambda cluster, n: create_group(cluster, description="a" * n)
)
rejects_above(
    "1,024",
    AT_MOST_MESSAGE,
    lambda cluster, n: create_group(cluster, TEXT_FEATURE | {"parameters": {"a": "a" * n}}),
)
row("parameters of a feature")
rejects_above(
    "25",
    AT_MOST_MESSAGE,
    lambda cluster, n: create_group(
        cluster, TEXT_FEATURE | {"parameters": dict.fromkeys(numbered_names(n), "")}
    ),
)
rejects_above(
    "8,192",
    "1 to {n}",
    lambda cluster, n: create_group(
        cluster, TEXT_FEATURE | {"type": "float", "collection": {"vector": n}}
    ),
)
row("record as JSON")
rejects_above(
    "350 KiB",
    AT_MOST_MESSAGE,
    lambda cluster, n: put(
        cluster, create_group(cluster), feature_record(text="x" * (n - size(feature_record())))
    ),
)
rejects_above(
    "2 KiB",
    "1 to {n}",
    lambda cluster, n: put(cluster, create_group(cluster), feature_record("x" * n)),
)
row("request")
rejects_above(
    "3 MiB",
    "413",
    lambda cluster, n: cluster.http(
        "PUT",
        f"/features/{create_group(cluster)}/records",
        json.dumps({"put": [feature_record()]}).ljust(n).encode(),
    ),
)
row("read")
rejects_above(
    "1,000",
    AT_MOST_MESSAGE,
    lambda cluster, n: read_records(cluster, create_group(cluster), numbered_names(n)),
)
check_limit("32 MiB", check_read_size)
row("event time")
rejects_above(
    "9999",
    "9999",
    lambda cluster, n: put(
        cluster, create_group(cluster), feature_record(at=f"{n:04}-01-01T00:00:00Z")
    ),
)
rejects_above(
    "years 1",
    "9999",
    lambda cluster, n: put(
        cluster, create_group(cluster), feature_record(at=f"{n:04}-12-31T00:00:00Z")
    ),
    step=-1,
)


def write_with_keys(cluster: LimitsCluster, name: str, keys: range) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", cluster.port)
    for key in keys:
        body = json.dumps({"put": [feature_record("2")], "key": str(key)})
        connection.request(
            "PUT", f"/features/{name}/records", body, {"authorization": f"Bearer {cluster.token}"}
        )
        if (response := connection.getresponse()).status != 200:
            raise RejectedError(response.read().decode())
        response.read()


def check_idempotency_key_expiry(
    cluster: LimitsCluster, approach_limit: Any, exceed_limit: Any
) -> None:
    """Replays an old write to see whether its idempotency key is still remembered. Once the key is forgotten, the
    write is applied again and reported as historic, meaning older than the stored event.
    """

    def is_key_remembered() -> bool:
        put(cluster, name, feature_record("3"))
        cluster.http("POST", f"/features/{name}/flush")
        return not put(cluster, name, feature_record(), key="first")["historic"]

    put(
        cluster,
        name := create_group(cluster, offline="s3://bucket/offline"),
        feature_record(),
        key="first",
    )
    put(cluster, name, feature_record(at="2025-01-01T00:00:00Z"))

    approach_limit(name)
    assert is_key_remembered()

    exceed_limit(name)
    assert not is_key_remembered()


def check_idempotency_key_count(cluster: LimitsCluster, limit: int) -> None:
    def fill(name: str) -> None:
        cluster.map_parallel(
            range(32), lambda first: write_with_keys(cluster, name, range(first, limit - 1, 32))
        )

    check_idempotency_key_expiry(
        cluster, fill, lambda name: write_with_keys(cluster, name, range(limit, limit + 1))
    )


def create_unflushable_group(cluster: LimitsCluster) -> str:
    block_store_folder(cluster, "buckets/bucket/offline")
    return create_group(cluster, offline="s3://bucket/offline")


def check_pending_bytes(cluster: LimitsCluster, limit: int) -> None:
    name = create_unflushable_group(cluster)
    records = [feature_record(it, "x" * (MIB // 4)) for it in numbered_names(8)]
    for _ in range(limit // (2 * MIB)):
        put(cluster, name, *records)
    assert_rejected("wait", lambda: put(cluster, name, *records))


def check_pending_writes(cluster: LimitsCluster, limit: int) -> None:
    write_with_keys(cluster, name := create_unflushable_group(cluster), range(limit))
    assert_rejected("wait", lambda: put(cluster, name, feature_record()))


row("keys of writes")
check_limit(
    "10 minutes",
    lambda cluster, n: check_idempotency_key_expiry(
        cluster, lambda _: time.sleep(n - 30), lambda _: time.sleep(31)
    ),
    waits=True,
)
check_limit("100,000", check_idempotency_key_count, is_slow=True)
row("writes of a group")
check_limit("256 MiB", check_pending_bytes, is_slow=True, gib=2)
check_limit("20,000", check_pending_writes, is_slow=True)

section("Queries and lookups of features")


@functools.cache
def sample_table(cluster: LimitsCluster) -> str:
    put(
        cluster,
        name := create_group(cluster, offline="s3://bucket/offline"),
        *map(feature_record, numbered_names(1000)),
    )
    put(cluster, name, feature_record())
    return name


def start_athena_query(cluster: LimitsCluster, query: str) -> Any:
    output = {"OutputLocation": "s3://bucket/results"}
    execution = cluster.aws("athena").start_query_execution(
        QueryString=query, ResultConfiguration=output
    )
    return {"QueryExecutionId": execution["QueryExecutionId"]}


def first_result_page(cluster: LimitsCluster, query: str) -> list[str]:
    execution = start_athena_query(cluster, query)
    client = cluster.aws("athena")
    cluster.wait_until(
        lambda: (
            client.get_query_execution(**execution)["QueryExecution"]["Status"]["State"]
            not in ("QUEUED", "RUNNING")
        )
    )

    rows = client.get_query_results(**execution)["ResultSet"]["Rows"]
    return [it["Data"][0]["VarCharValue"] for it in rows]


def check_page_size(cluster: LimitsCluster, limit: int) -> None:
    total_bytes = sum(
        map(
            len,
            first_result_page(
                cluster, f"SELECT rpad(id, {limit // 1000 + 9}, 'x') FROM {sample_table(cluster)}"
            ),
        )
    )
    assert limit * 0.9 < total_bytes <= limit, total_bytes


def count_printed_rows(cluster: LimitsCluster, _: int) -> int:
    lines = cluster.cli(
        "features sql", f"SELECT 'row' || id AS id FROM {sample_table(cluster)}"
    ).split()
    # The sample ids are "w0" to "w999", and "1".
    return sum(it.startswith(("roww", "row1")) for it in lines)


row("query")
rejects_above("256 KiB", "{n}", lambda cluster, n: start_athena_query(cluster, "SELECT 1".ljust(n)))
truncates_to("1,000", count_printed_rows)
row("page of Athena")
truncates_to(
    "1,000",
    lambda cluster, n: len(first_result_page(cluster, f"SELECT id FROM {sample_table(cluster)}")),
)
check_limit("4 MiB", check_page_size)


def invoke_with_lookup(cluster: LimitsCluster, rows: int, text: int = 1) -> None:
    put(cluster, name := create_group(cluster), feature_record(text="x" * text))
    invoke(
        cluster,
        handler_endpoint(cluster, f"--features={name}"),
        {"instances": [{"id": "1"}] * rows},
    )


def deploy_with_groups(cluster: LimitsCluster, count: int) -> None:
    handler_endpoint(
        cluster,
        *(
            f"--features={create_group(cluster, TEXT_FEATURE | {'name': it})}"
            for it in numbered_names(count)
        ),
    )


def batch_get(cluster: LimitsCluster, count: int) -> None:
    identifiers = {
        "FeatureGroupName": sample_table(cluster),
        "RecordIdentifiersValueAsString": numbered_names(count),
    }
    cluster.aws("sagemaker-featurestore-runtime").batch_get_record(Identifiers=[identifiers])


def batch_write(cluster: LimitsCluster, count: int) -> None:
    values = [
        {"FeatureName": key, "ValueAsString": it} for key, it in feature_record(text="a").items()
    ]
    entry = {"FeatureGroupName": sample_table(cluster), "Record": values}
    cluster.aws("sagemaker-featurestore-runtime").batch_write_record(Entries=[entry] * count)


row("feature groups of an endpoint")
rejects_above("20", AT_MOST_MESSAGE, deploy_with_groups)
row("request whose features")
rejects_above("1,000", "more than {n} rows", invoke_with_lookup)
rejects_above(
    "25 MiB",
    "more than {n} bytes",
    lambda cluster, n: invoke_with_lookup(cluster, 100, n // 100),
    at="untried",
)
check_limit(
    "serve.body_max",
    lambda cluster, _: assert_rejected(
        "serve.body_max", lambda: invoke_with_lookup(cluster, 100, 8 * MIB // 100)
    ),
)
row("BatchGetRecord")
rejects_above("100", "{n}", batch_get)
rejects_above("25", "{n}", batch_write)
