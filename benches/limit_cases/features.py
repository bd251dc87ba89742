"""The feature store, its queries and its lookups."""

import functools
import http.client
import json
import time
from typing import Any

from .rig import Cluster, Refused
from .samples import MIB, block, endpoint, invoke, size, words
from .table import MOST, fills, holds, keeps, refusal, refuses, row, section

section("The feature store")
TEXT = {"name": "text", "type": "string"}


def group(c: Cluster, *features: dict[str, Any], **more: Any) -> str:
    keys = [{"name": "id", "type": "string"}, {"name": "at", "type": "string"}]
    spec = {"identifier": "id", "event_time": "at", "features": [*keys, *(features or [TEXT])]}
    return c.apply("feature-group", spec | {"online": True, **more}, more.get("title", "")[:9])


def record(id: str = "1", text: str = "", at: str = "2024-01-01T00:00:00Z") -> dict[str, str]:
    return {"id": id, "at": at, "text": text}


def put(c: Cluster, name: str, *records: dict[str, str], **more: Any) -> Any:
    return json.loads(c.http("PUT", f"/features/{name}/records", {"put": records, **more}))


def read(c: Cluster, name: str, ids: list[str]) -> str:
    return c.http("POST", f"/features/{name}/read", {"ids": ids})


def titled(c: Cluster, count: int) -> None:
    c.cli("features create --id id --time at --feature id:string --feature at:float", "a" * count)


def read_bytes(c: Cluster, limit: int) -> None:
    put(c, name := group(c), record(text="x" * (MIB // 4 - 200)))
    assert limit - MIB < len(read(c, name, ["1"] * (limit // MIB * 4))) <= limit
    refusal(f"more than {limit}", lambda: read(c, name, ["1"] * (limit // MIB * 4 + 1)))


row("feature groups")
fills("200", "{n} feature groups", lambda c, _: group(c), config="")
refuses("2,500", MOST, lambda c, n: group(c, *(TEXT | {"name": it} for it in words(n - 2))))
row("name of a group")
refuses("64", "1 to {n}", titled)
refuses("255", "1 to {n}", lambda c, n: group(c, TEXT | {"name": "a" * n}))
refuses("1,024", MOST, lambda c, n: group(c, description="a" * n))
refuses("1,024", MOST, lambda c, n: group(c, TEXT | {"parameters": {"a": "a" * n}}))
row("parameters of a feature")
refuses("25", MOST, lambda c, n: group(c, TEXT | {"parameters": dict.fromkeys(words(n), "")}))
refuses(
    "8,192",
    "1 to {n}",
    lambda c, n: group(c, TEXT | {"type": "float", "collection": {"vector": n}}),
)
row("record as JSON")
refuses("350 KiB", MOST, lambda c, n: put(c, group(c), record(text="x" * (n - size(record())))))
refuses("2 KiB", "1 to {n}", lambda c, n: put(c, group(c), record("x" * n)))
row("request")
refuses(
    "3 MiB",
    "413",
    lambda c, n: c.http(
        "PUT", f"/features/{group(c)}/records", json.dumps({"put": [record()]}).ljust(n).encode()
    ),
)
row("read")
refuses("1,000", MOST, lambda c, n: read(c, group(c), words(n)))
holds("32 MiB", read_bytes)
row("event time")
refuses("9999", "9999", lambda c, n: put(c, group(c), record(at=f"{n:04}-01-01T00:00:00Z")))
refuses(
    "years 1", "9999", lambda c, n: put(c, group(c), record(at=f"{n:04}-12-31T00:00:00Z")), step=-1
)


def write_often(c: Cluster, name: str, keys: range) -> None:
    link = http.client.HTTPConnection("127.0.0.1", c.port)
    for key in keys:
        body = json.dumps({"put": [record("2")], "key": str(key)})
        link.request(
            "PUT", f"/features/{name}/records", body, {"authorization": f"Bearer {c.token}"}
        )
        if (response := link.getresponse()).status != 200:
            raise Refused(response.read().decode())
        response.read()


def forgets(c: Cluster, before: Any, after: Any) -> None:
    """A repeated write loses to a later event, unless its key is known."""

    def is_known() -> bool:
        put(c, name, record("3"))
        c.http("POST", f"/features/{name}/flush")
        return not put(c, name, record(), key="first")["historic"]

    put(c, name := group(c, offline="s3://bucket/offline"), record(), key="first")
    put(c, name, record(at="2025-01-01T00:00:00Z"))
    before(name)
    assert is_known()
    after(name)
    assert not is_known()


def many_keys(c: Cluster, limit: int) -> None:
    def fill(name: str) -> None:
        c.each(range(32), lambda first: write_often(c, name, range(first, limit - 1, 32)))

    forgets(c, fill, lambda name: write_often(c, name, range(limit, limit + 1)))


def unflushable(c: Cluster) -> str:
    block(c, "buckets/bucket/offline")
    return group(c, offline="s3://bucket/offline")


def waiting_bytes(c: Cluster, limit: int) -> None:
    name, records = unflushable(c), [record(it, "x" * (MIB // 4)) for it in words(8)]
    for _ in range(limit // (2 * MIB)):
        put(c, name, *records)
    refusal("wait", lambda: put(c, name, *records))


def waiting_objects(c: Cluster, limit: int) -> None:
    write_often(c, name := unflushable(c), range(limit))
    refusal("wait", lambda: put(c, name, record()))


row("keys of writes")
holds(
    "10 minutes",
    lambda c, n: forgets(c, lambda _: time.sleep(n - 30), lambda _: time.sleep(31)),
    waits=True,
)
holds("100,000", many_keys, is_slow=True)
row("writes of a group")
holds("256 MiB", waiting_bytes, is_slow=True, gib=2)
holds("20,000", waiting_objects, is_slow=True)

section("Queries and lookups of features")


@functools.cache
def table(c: Cluster) -> str:
    put(c, name := group(c, offline="s3://bucket/offline"), *map(record, words(1000)))
    put(c, name, record())
    return name


def athena(c: Cluster, query: str) -> Any:
    output = {"OutputLocation": "s3://bucket/results"}
    started = c.aws("athena").start_query_execution(QueryString=query, ResultConfiguration=output)
    return {"QueryExecutionId": started["QueryExecutionId"]}


def page(c: Cluster, query: str) -> list[str]:
    started, client = athena(c, query), c.aws("athena")
    c.until(
        lambda: (
            client.get_query_execution(**started)["QueryExecution"]["Status"]["State"]
            not in ("QUEUED", "RUNNING")
        )
    )
    rows = client.get_query_results(**started)["ResultSet"]["Rows"]
    return [it["Data"][0]["VarCharValue"] for it in rows]


def page_bytes(c: Cluster, limit: int) -> None:
    found = sum(map(len, page(c, f"SELECT rpad(id, {limit // 1000 + 9}, 'x') FROM {table(c)}")))
    assert limit * 0.9 < found <= limit, found


def printed(c: Cluster, _: int) -> int:
    lines = c.cli("features sql", f"SELECT 'row' || id AS id FROM {table(c)}").split()
    return sum(it.startswith(("roww", "row1")) for it in lines)


row("query")
refuses("256 KiB", "{n}", lambda c, n: athena(c, "SELECT 1".ljust(n)))
keeps("1,000", printed)
row("page of Athena")
keeps("1,000", lambda c, n: len(page(c, f"SELECT id FROM {table(c)}")))
holds("4 MiB", page_bytes)


def look_up(c: Cluster, rows: int, text: int = 1) -> None:
    put(c, name := group(c), record(text="x" * text))
    invoke(c, endpoint(c, f"--features={name}"), {"instances": [{"id": "1"}] * rows})


def groups(c: Cluster, count: int) -> None:
    endpoint(c, *(f"--features={group(c, TEXT | {'name': it})}" for it in words(count)))


def batch_get(c: Cluster, count: int) -> None:
    wanted = {"FeatureGroupName": table(c), "RecordIdentifiersValueAsString": words(count)}
    c.aws("sagemaker-featurestore-runtime").batch_get_record(Identifiers=[wanted])


def batch_write(c: Cluster, count: int) -> None:
    values = [{"FeatureName": key, "ValueAsString": it} for key, it in record(text="a").items()]
    entry = {"FeatureGroupName": table(c), "Record": values}
    c.aws("sagemaker-featurestore-runtime").batch_write_record(Entries=[entry] * count)


row("feature groups of an endpoint")
refuses("20", MOST, groups)
row("request whose features")
refuses("1,000", "more than {n} rows", look_up)
refuses("25 MiB", "more than {n} bytes", lambda c, n: look_up(c, 100, n // 100), at="untried")
holds(
    "serve.body_max",
    lambda c, _: refusal("serve.body_max", lambda: look_up(c, 100, 8 * MIB // 100)),
)
row("BatchGetRecord")
refuses("100", "{n}", batch_get)
refuses("25", "{n}", batch_write)
