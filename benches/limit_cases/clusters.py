"""Clusters: members, workloads, and the records of a team."""

import asyncio
import base64
import datetime
import json
import os
import time
from typing import Any

import grpc

from .rig import SLOTS, Cluster, Refused, encode, free_port
from .samples import (
    MIB,
    ONE_STEP,
    TINY,
    block,
    ended,
    flags,
    handler,
    many_files,
    size,
    submit,
    tags,
    train,
    words,
)
from .table import MOST, fills, holds, keeps, refusal, refuses, row, section, tested, untried

section("Clusters")
NOWHERE = "run --detach --host-label=no=host"


def coordinators(c: Cluster, count: int) -> None:
    """Seven begin, and the others are added."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(count)]
    members = [f"{{ node = {n}, address = '{it}' }}" for n, it in enumerate(addresses, 1)]
    folder, started = c.file("").parent, []
    environment = {key: it for key, it in c.environment.items() if key != "COHORT_DIR"}
    for node in range(1, count + 1):
        own = ", ".join(members[:7] if node <= 7 else [members[node - 1]])
        (file := folder / f"{node}.toml").write_text(
            f"cluster = {{ dir = '{folder}/{node}', token_file = '{c.access['token_file']}' }}\n"
            f"coordinator = {{ node = {node}, members = [{own}], join = {json.dumps(node > 7)} }}\n"
            f"store.uri = 'file://{folder}/store'\nhttp.listen = '127.0.0.1:0'"
        )
        started.append(c.start("coordinator", "--config", file, env=environment))
    at = f"--config={folder}/1.toml"

    def has_leader() -> bool:
        try:
            c.cli("workers", at, env=environment)
        except Refused:
            return False
        return True

    try:
        c.until(has_leader)
        for node in range(8, count + 1):
            c.cli("coordinator add", node, addresses[node - 1], at, env=environment)
    finally:
        for process in started:
            process.kill()


def even(c: Cluster, _: int) -> None:
    members = ", ".join(f"{{ node = {n}, address = '127.0.0.1:{free_port()}' }}" for n in (1, 2))
    file = c.file(
        f"coordinator.members = [{members}]\nhttp.listen = '127.0.0.1:0'\n"
        f"cluster.token_file = '{c.access['token_file']}'"
    )
    refusal("odd", lambda: c.cli("coordinator --dir", c.name(), "--config", file))


row("coordinators")
holds("an odd number", even)
refuses("up to 8", "at most {n} coordinators", coordinators, at="untried", is_slow=True)


def backup(c: Cluster, count: int) -> None:
    many_files(c.store / "buckets/bucket/many", count)
    c.cli("backup", c.folder / "backup")


row("objects in a backup")
refuses("1,000,000", "more than {n}", backup, at="untried", is_slow=True)


def workers(c: Cluster, limit: int) -> None:
    """Sessions that only say hello, beside the real worker."""

    async def attach(channel: Any, number: int) -> Any:
        call = channel.stream_stream("/cohort.v1.WorkerSession/Attach")
        session = call(metadata=[("cohort-token", c.token)])
        hello: dict[str, Any] = {
            "message": "hello",
            "cluster_id": "cohort",
            "token": c.token,
            "version": version,
        }
        hello |= {"name": f"x{number}", "host": "h", "slots": 1, "incarnation": 1, "tasks": []}
        try:
            await session.write(encode((2, json.dumps(hello).encode())))
            assert b"welcome" in await session.read()
        except grpc.RpcError as error:
            raise Refused(error.details()) from None
        return session

    async def attach_all() -> None:
        channels = [grpc.aio.secure_channel(*c.target()) for _ in range(64)]
        for start in range(1, limit, 64):
            numbers = range(start, min(start + 64, limit))
            sessions.extend(await asyncio.gather(*map(attach, channels, numbers)))
        await attach(channels[0], limit)

    sessions: list[Any] = []
    version = c.cli("--version").split()[1]
    refusal(f"{limit} workers are attached", lambda: asyncio.run(attach_all()))
    assert len(sessions) == limit - 1


row("workers")
holds("4,096", workers, is_slow=True, config="coordinator.worker_lease = '10m'")

row("labels of a host")
refuses("32", "at most {n}", lambda c, n: c.cli("run -d", *flags("--host-label", n, "k{}=v"), "x"))
refuses("1 to 63", "1 to {n}", lambda c, n: c.cli(f"run -d --host-label={'k' * n}=v true"))
refuses("1 to 63", "1 to {n}", lambda c, n: c.cli(f"run -d --host-label=k={'v' * n} true"))

row("priority")
refuses("to 1000", "1000", lambda c, n: c.cli(f"{NOWHERE} --priority={n} true"))
refuses("-1000", "-1000", lambda c, n: c.cli(f"{NOWHERE} --priority={n} true"), step=-1)


def overtakes(c: Cluster, limit: int) -> None:
    """Those that wait need all slots. A short command fits in while one slot is taken."""

    def short() -> Any:
        return c.json(f"run -d --name={c.name()} --max-time=10s true")["id"]

    c.cli("project set default --weight=2")
    c.cli("run -d --max-time=1h sleep 999")
    c.each(range(limit), lambda _: submit(c, ranks=SLOTS))
    ended(c, "command", short())
    submit(c, ranks=SLOTS)
    behind = short()
    time.sleep(3)
    assert c.record("command", behind)["status"]["phase"] == "queued"


row("workloads behind the first")
holds("the next 256", overtakes, config="")


def preempts(c: Cluster, count: int) -> int:
    """The victims ignore the request to stop, so all preemptions last."""
    c.cli("drain w1")
    own = [
        "--dir",
        c.folder / "large",
        "--config",
        c.file(c.settings() + "worker.stop_timeout = '10m'"),
    ]
    c.start("worker", "--name=large", f"--slots={count}", *own)
    script = "trap 'touch asked$0' TERM; touch up$0; while :; do sleep 999 & wait; done"
    for number in range(count):
        submit(c, argv=["sh", "-c", script, str(number)])
    c.until(lambda: len(list(c.work.glob("up*"))) == count)
    for _ in range(count):
        submit(c, queue={"priority": 1})
    c.until(lambda: len(list(c.work.glob("asked*"))) >= count - 1)
    time.sleep(5)
    return len(list(c.work.glob("asked*")))


row("workloads for which others")
keeps("64", preempts, is_slow=True)


def report(c: Cluster, seconds: int) -> None:
    last = datetime.date(2020, 1, 1) + datetime.timedelta(seconds=seconds - 86_400)
    c.cli(f"cost --from 2020-01-01 --to {last}")


row("a report of cost")
refuses("3,660 days", "1 to 3660 days", report, step=86_400)
refuses("8 things", "at most {n}", lambda c, n: c.cli("cost", *flags("--by", n, "tag:t{}")))


def costs(c: Cluster, tags: dict[str, str], key: str) -> str:
    """The value under which a command with these tags is counted."""
    c.cli("run", *(f"--tag={key}={it}" for key, it in tags.items()), "sleep", "0.1")
    lines = c.command("cost", request={"by": [f"tag:{key}"]})["lines"]
    return str(max(it["group"][0] for it in lines))


def counted_tags(c: Cluster, count: int) -> int:
    tags = {f"t{number:02}": "v" for number in range(count)}
    return count - 2 + sum(costs(c, tags, key) == "v" for key in list(tags)[-2:])


row("tags that count for cost")
keeps("the first 50", counted_tags)
keeps("256 characters", lambda c, n: costs(c, {"long": "v" * n}, "long").count("v"))

row("machines of a pool")
# Without a hook, it ends after it has read the number.
refuses("1,000", "1..=1000", lambda c, n: c.cli(f"capacity --max {n}"), at="passes")


def roles(c: Cluster, limit: int) -> None:
    """The project `default` needs no record."""
    names = ["default", *c.each(words(limit), lambda it: c.apply("project", {}, it))]
    c.apply("user", {"roles": dict.fromkeys(names[:limit], "viewer")})
    refusal(f"{limit} roles", lambda: c.apply("user", {"roles": dict.fromkeys(names, "viewer")}))


def key(c: Cluster, number: int) -> None:
    if number == 0:
        c.cli("user add ann")
    c.cli("key create --user ann")


row("projects; roles")
fills("1,000", "{n} projects", lambda c, _: c.apply("project", {}), config="")
holds("1,000", roles, is_slow=True)
fills("200", "{n} keys", key, is_slow=True)
untried("30 days", "it would wait for a month")

row("name of a job")
refuses("1 to 63", "1 to {n}", lambda c, n: c.cli("run -d --name", "a" * n, "true"))
holds("a-z, 0-9", lambda c, _: refusal("a-z", lambda: c.cli("run -d --name a_1 true")))


def padded(c: Cluster, text: str, count: int) -> str:
    return str(c.file(f"{text}\n".ljust(count, "#"), "a.toml"))


row("job.toml")
refuses("1 MiB", "{n} bytes", lambda c, n: c.cli("submit", padded(c, "run.command = 'true'", n)))
refuses("1 MiB", "{n} bytes", lambda c, n: c.cli("jobs --config", padded(c, c.settings(), n)))

row("parts of a key")
tested("80", "api/job/src/job/overrides.rs", "a_key_with_very_many_parts_is_refused")

row("name of an experiment")
refuses("1 to 500", "500", lambda c, n: c.mlflow("experiments/create", name="é" * n))


def tag(c: Cluster, tags: dict[str, str]) -> None:
    c.command("tag", kind="project", name=c.apply("project", {}), set=tags, remove=[])


row("tags of a record")
refuses("1,000", "{n} tags", lambda c, n: tag(c, dict.fromkeys(words(n), "")))
refuses("84 KiB", "{n} bytes", lambda c, n: tag(c, tags(n, n)))
refuses("512 KiB", "{n} bytes", lambda c, n: tag(c, tags(n, 50_000)))


def full_run(c: Cluster, limit: int) -> None:
    run = c.run()

    def add(count: int) -> None:
        c.command("log", run=run, parameters={c.name(): "x" * count})

    for _ in range(4):
        add(limit // 4 - 1000)
    refusal(f"at most {limit}", lambda: add(4000))
    c.mlflow("runs/log-metric", run_id=run, key="loss", value=1, timestamp=1)
    c.mlflow("runs/update", run_id=run, status="FINISHED")


row("record of a run")
holds("2 MiB", full_run)


def variants(c: Cluster, names: list[str], **more: Any) -> None:
    """An endpoint for whose replicas there is no host."""
    one = {"model": f"{handler(c)}:1", "listen": "127.0.0.1:0", "replicas": 1, "weight": 1}
    one |= {"serving": {"hosts": {"labels": {"no": "host"}}}}
    deployment = {"number": 1, "variants": [one | {"name": it} for it in names]}
    c.apply("endpoint", {"deployment": deployment, **more})


def scaling(c: Cluster, **rules: Any) -> None:
    variants(c, ["v"], scaling={"v": {"min": 1, "max": 2, **rules}})


def step_policy(name: str, count: int) -> dict[str, Any]:
    steps = [{"lower": n, "upper": n + 1 if n + 1 < count else None} for n in range(count)]
    return {"name": name, "steps": [it | {"amount": 1} for it in steps]}


def target(name: str) -> dict[str, Any]:
    metric = {"metric": {"namespace": "shop", "name": name}, "statistic": "Average"}
    return {"name": name, "target": 1, "metric": {"custom": metric}}


def actions(count: int) -> list[dict[str, Any]]:
    return [{"name": it, "every": "1d", "min": 1} for it in words(count)]


row("variants of an endpoint")
refuses("20", "1 to {n}", lambda c, n: variants(c, words(n)))
row("targets, step policies")
refuses("50", MOST, lambda c, n: scaling(c, policies=list(map(target, words(n)))))
refuses("50", MOST, lambda c, n: scaling(c, steps=[step_policy(it, 1) for it in words(n)]))
refuses("50", MOST, lambda c, n: scaling(c, steps=[step_policy("one", n)]))
refuses("50", MOST, lambda c, n: scaling(c, schedule=actions(n)))


def serverless(c: Cluster, count: int) -> None:
    c.cli("deploy", handler(c), f"--name={c.name()}", "--serverless", f"--max-concurrency={count}")


def serverless_config(c: Cluster, count: int) -> None:
    variant: dict[str, Any] = {"VariantName": "v", "ModelName": "none"}
    variant["ServerlessConfig"] = {"MemorySizeInMB": 1024, "MaxConcurrency": count}
    c.aws("sagemaker").create_endpoint_config(EndpointConfigName="c", ProductionVariants=[variant])


row("concurrency of a serverless")
refuses("10,000", "{n}", serverless)
refuses("200", "{n}", serverless_config, at="passes")


def tune(c: Cluster, *options: str) -> Any:
    line = f"tune -d --name={c.name()} --host-label=no=host --minimize=loss --strategy=random"
    used = ["{" + it.split("=")[1] + "}" for it in options if it.startswith("--param")]
    name = c.json(line, *options, "--", "true", *used)["tuning"]
    # Its trials would keep later workloads from starting.
    return c.command("stop", kind="tuning", name=name)["record"]


def definitions(c: Cluster, count: int) -> None:
    spec = tune(c, X)["spec"]
    each = [spec["definitions"][0] | {"name": it} for it in words(count)]
    c.apply("tuning", spec | {"definitions": each})


X = "--param=x=0..1"
row("a tuning job")
holds("one objective", lambda c, _: refusal("cannot be used", lambda: tune(c, X, "--maximize=a")))
refuses("10,000", "{n}", lambda c, n: tune(c, X, f"--trials={n}"))
refuses("200", "{n}", lambda c, n: tune(c, X, "--trials=300", f"--parallel={n}"))
refuses("10 files", "{n}", definitions)
refuses("100", MOST, lambda c, n: tune(c, *flags("--param", n, "p{}=0..1")))
refuses("1,000", "1 to {n}", lambda c, n: tune(c, f"--param=x={','.join(words(n))}"))
refuses("8 KiB", MOST, lambda c, n: tune(c, f"--param=x=a,{'b' * (n - size('x') - size(''))}"))


def waiting(c: Cluster, _: int) -> None:
    submit(c, queue={"host_labels": {"no": "host"}})


row("jobs, endpoints and commands that are queued")
fills("20,000", "{n} workloads", waiting, is_slow=True)


def unarchived(c: Cluster, number: int) -> None:
    if number == 0:
        block(c, "records")
    c.apply("lifecycle-config", {"on_start": "true"})


row("records that are not archived")
fills("50,000", "are recorded and not archived", unarchived, is_slow=True)
row("archived records")
untried("no limit", "there is nothing above it")


def checkpoints(c: Cluster, _: int) -> None:
    """Each record has a digest of 32 bytes, so the size of the archive tells whether they are in it."""

    def archived(count: int) -> int:
        more = (
            ONE_STEP.replace("1", str(count), 1)
            + f"\ncheckpoint = {{ every_steps = 1, keep = {count} }}"
        )
        train(c, "transformer", c.file("a b\n" * 99, "a.txt"), more, **TINY, sequence_length=2)
        time.sleep(15)
        return sum(it.stat().st_size for it in (c.store / "records").rglob("*") if it.is_file())

    assert archived(4000) < 4000 * 32
    assert archived(1500) > 1500 * 32


row("records of the checkpoints")
holds("1 MiB", checkpoints, is_slow=True, config="coordinator.archive_after = '1s'")


def page(c: Cluster, count: int, filler: int) -> Any:
    c.each(range(count), lambda _: c.apply("flow", {"file": {"source": {"uri": "x" * filler}}}), 4)
    assert len(c.cli("--json get flow").splitlines()) == count
    return c.command("query", kinds=["flow"], limit=count)["records"]


def page_bytes(c: Cluster, limit: int) -> None:
    records = [it["record"] for it in page(c, limit // 60_000 + 1, 60_000)]
    assert limit - 61_000 < sum(map(size, records)) <= limit


row("one page of a list")
keeps("1,000", lambda c, n: len(page(c, n, 1)), config="")
holds("8 MiB", page_bytes, config="")

row("a filter")
refuses("32", MOST, lambda c, n: c.cli("jobs --filter", " and ".join(["name = a"] * n)))
refuses("4,000", "with {n}", lambda c, n: c.cli("jobs --filter", f"name in ({','.join(words(n))})"))


def former_list(c: Cluster, limit: int) -> None:
    def add(_: int) -> None:
        c.apply("artifact", {"request": {"text": "x" * 1_000_000}})

    c.each(range(limit // 1_000_000), add, 4)
    assert len(c.command("list", kind="artifact", id_prefix="")) == limit // 1_000_000
    add(0)
    refusal("use a longer id prefix", lambda: c.command("list", kind="artifact", id_prefix=""))


row("a list for a client")
holds("63 MiB", former_list, is_slow=True)


def snapshot(c: Cluster, texts: list[str]) -> None:
    """A backup begins with a snapshot."""
    c.each(texts, lambda it: c.apply("artifact", {"request": {"text": it}}), 4)
    c.cli("backup --without-store", c.folder / "backup")


def noise(count: int) -> list[str]:
    return [base64.b64encode(os.urandom(MIB // 2)).decode() for _ in range(2 * count // MIB + 1)]


row("snapshot of the records")
refuses("64 MiB", "{n}", lambda c, n: snapshot(c, noise(n)), at="untried", is_slow=True)
refuses(
    "512 MiB",
    "{n}",
    lambda c, n: snapshot(c, ["x" * 10**6] * (n // 10**6 + 1)),
    at="untried",
    is_slow=True,
    gib=4,
)


def watch(c: Cluster, limit: int) -> None:
    def change(number: int) -> int:
        name, tags = projects[number % 32], {"n": str(number)}
        return int(c.command("tag", kind="project", name=name, set=tags, remove=[])["version"])

    projects = [c.apply("project", {}) for _ in range(32)]
    first = change(-1)
    c.each(range(limit - 1), change)
    request = encode((1, b"project"), (3, first))
    c.call("Changes", request)
    # Changes are forgotten in pages of 500.
    c.each(range(limit, limit + 1_100), change)
    refusal("too old to watch", lambda: c.call("Changes", request))


row("changes that a watch")
holds("100,000", watch, is_slow=True)


def renew(c: Cluster, limit: int) -> None:
    keys = [os.urandom(32).hex() for _ in range(limit + 2)]
    key_file = c.file(keys[0])
    key_file.chmod(0o600)
    config = f"store.uri = 'file://{c.folder}/other'\nstore.encryption.key_file = '{key_file}'"
    at = ["--dir", c.folder / "second"]
    c.start("up", "--port=0", *at, "--config", c.file(config))
    c.until(lambda: c.log().count("the console is at") == 2)
    c.cli("run", *at, "true")

    def once(number: int) -> None:
        key_file.write_text("\n".join(keys[number : number + 2]))
        c.cli("renew-key", *at)

    for number in range(limit):
        once(number)
    refusal(f"{limit} times", lambda: once(limit))


row("renewals of the store's key")
holds("1,000", renew, is_slow=True)

row("steps that cluster follow")
WATCH = "coordinator/src/leader/watch.rs"
tested("512", WATCH, "a_late_reader_gets_the_newest_steps_and_all_notes_in_order")
tested("1,024", WATCH, "feeds_are_bounded_and_the_idle_ones_go_first")
