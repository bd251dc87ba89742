"""Checks the documented limits on cluster members, workloads and team records.

`row` selects a row of docs/reference/limits.md. Each check after it quotes a limit from that row, and
`rejects_above` also takes the expected error text. `at` says what to expect exactly at the limit, and `config`,
even if empty, gives the check its own cluster (see `table.py`).
"""

import asyncio
import base64
import datetime
import json
import os
import time
from typing import Any

import grpc

from .rig import SLOTS, LimitsCluster, RejectedError, encode_fields, free_port
from .samples import (
    MIB,
    ONE_STEP,
    TINY_TRANSFORMER,
    block_store_folder,
    create_many_files,
    handler_model,
    numbered_flags,
    numbered_names,
    size,
    submit_command,
    tags,
    train,
    wait_for_success,
)
from .table import (
    AT_MOST_MESSAGE,
    assert_rejected,
    check_limit,
    covered_by_test,
    rejects_above,
    rejects_when_full,
    row,
    section,
    skip_limit,
    truncates_to,
)

section("Clusters")
UNSCHEDULABLE_RUN = "run --detach --host-label=no=host"


def start_coordinators(cluster: LimitsCluster, count: int) -> None:
    """Starts seven coordinators as initial members, then adds the rest one at a time."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(count)]
    members = [f"{{ node = {n}, address = '{it}' }}" for n, it in enumerate(addresses, 1)]
    folder = cluster.file("").parent
    processes = []
    environment = {key: it for key, it in cluster.env.items() if key != "COHORT_DIR"}

    for node in range(1, count + 1):
        initial_members = ", ".join(members[:7] if node <= 7 else [members[node - 1]])
        (file := folder / f"{node}.toml").write_text(
            f"cluster = {{ dir = '{folder}/{node}', token_file = '{cluster.client_config['token_file']}' }}\n"
            f"coordinator = {{ node = {node}, members = [{initial_members}], join = {json.dumps(node > 7)} }}\n"
            f"store.uri = 'file://{folder}/store'\nhttp.listen = '127.0.0.1:0'"
        )
        processes.append(cluster.start("coordinator", "--config", file, env=environment))

    config_flag = f"--config={folder}/1.toml"

    def has_leader() -> bool:
        try:
            cluster.cli("workers", config_flag, env=environment)
        except RejectedError:
            return False
        return True

    try:
        cluster.wait_until(has_leader)
        for node in range(8, count + 1):
            cluster.cli("coordinator add", node, addresses[node - 1], config_flag, env=environment)
    finally:
        for process in processes:
            process.kill()


def check_even_member_count_rejected(cluster: LimitsCluster, _: int) -> None:
    members = ", ".join(f"{{ node = {n}, address = '127.0.0.1:{free_port()}' }}" for n in (1, 2))
    file = cluster.file(
        f"coordinator.members = [{members}]\nhttp.listen = '127.0.0.1:0'\n"
        f"cluster.token_file = '{cluster.client_config['token_file']}'"
    )
    assert_rejected(
        "odd", lambda: cluster.cli("coordinator --dir", cluster.name(), "--config", file)
    )


row("coordinators")
check_limit("an odd number", check_even_member_count_rejected)
rejects_above("up to 8", "at most {n} coordinators", start_coordinators, at="untried", is_slow=True)


def back_up_objects(cluster: LimitsCluster, count: int) -> None:
    create_many_files(cluster.store / "buckets/bucket/many", count)
    cluster.cli("backup", cluster.folder / "backup")


row("objects in a backup")
rejects_above("1,000,000", "more than {n}", back_up_objects, at="untried", is_slow=True)


def check_worker_limit(cluster: LimitsCluster, limit: int) -> None:
    """Attaches mock workers that only send a hello. The real worker also counts towards the limit."""

    async def attach(channel: Any, number: int) -> Any:
        call = channel.stream_stream("/cohort.v1.WorkerSession/Attach")
        session = call(metadata=[("cohort-token", cluster.token)])
        hello: dict[str, Any] = {
            "message": "hello",
            "cluster_id": "cohort",
            "token": cluster.token,
            "version": version,
            "level": 8,
        }
        hello |= {"name": f"x{number}", "host": "h", "slots": 1, "incarnation": 1, "tasks": []}

        try:
            await session.write(encode_fields((2, json.dumps(hello).encode())))
            assert b"welcome" in await session.read()
        except grpc.RpcError as error:
            raise RejectedError(error.details()) from None
        return session

    async def attach_all() -> None:
        channels = [grpc.aio.secure_channel(*cluster.target()) for _ in range(64)]
        for start in range(1, limit, 64):
            numbers = range(start, min(start + 64, limit))
            sessions.extend(await asyncio.gather(*map(attach, channels, numbers)))
        await attach(channels[0], limit)

    sessions: list[Any] = []
    version = cluster.cli("--version").split()[1]
    assert_rejected(f"{limit} workers are attached", lambda: asyncio.run(attach_all()))
    assert len(sessions) == limit - 1


row("workers")
check_limit("4,096", check_worker_limit, is_slow=True, config="coordinator.worker_lease = '10m'")

row("labels of a host")
rejects_above(
    "32",
    "at most {n}",
    lambda cluster, n: cluster.cli("run -d", *numbered_flags("--host-label", n, "k{}=v"), "x"),
)
rejects_above(
    "1 to 63", "1 to {n}", lambda cluster, n: cluster.cli(f"run -d --host-label={'k' * n}=v true")
)
rejects_above(
    "1 to 63", "1 to {n}", lambda cluster, n: cluster.cli(f"run -d --host-label=k={'v' * n} true")
)

row("priority")
rejects_above(
    "to 1000", "1000", lambda cluster, n: cluster.cli(f"{UNSCHEDULABLE_RUN} --priority={n} true")
)
rejects_above(
    "-1000",
    "-1000",
    lambda cluster, n: cluster.cli(f"{UNSCHEDULABLE_RUN} --priority={n} true"),
    step=-1,
)


def check_backfill_depth(cluster: LimitsCluster, limit: int) -> None:
    """Occupies one slot and queues workloads that need all slots. Then checks whether a short command behind them
    can start early (backfill).
    """

    def submit_short_command() -> Any:
        return cluster.json(f"run -d --name={cluster.name()} --max-time=10s true")["id"]

    cluster.cli("project set default --weight=2")
    cluster.cli("run -d --max-time=1h sleep 999")
    cluster.map_parallel(range(limit), lambda _: submit_command(cluster, ranks=SLOTS))
    wait_for_success(cluster, "command", submit_short_command())

    submit_command(cluster, ranks=SLOTS)
    blocked_command = submit_short_command()
    time.sleep(3)
    assert cluster.record("command", blocked_command)["status"]["phase"] == "queued"


row("workloads behind the first")
check_limit("the next 256", check_backfill_depth, config="")


def count_concurrent_preemptions(cluster: LimitsCluster, count: int) -> int:
    """Counts the stop requests sent. The victims ignore them, so every preemption stays in progress."""
    cluster.cli("drain w1")
    worker_options = [
        "--dir",
        cluster.folder / "large",
        "--config",
        cluster.file(cluster.settings() + "worker.stop_timeout = '10m'"),
    ]
    cluster.start("worker", "--name=large", f"--slots={count}", *worker_options)

    script = "trap 'touch asked$0' TERM; touch up$0; while :; do sleep 999 & wait; done"
    for number in range(count):
        submit_command(cluster, argv=["sh", "-c", script, str(number)])
    cluster.wait_until(lambda: len(list(cluster.work.glob("up*"))) == count)

    for _ in range(count):
        submit_command(cluster, queue={"priority": 1})
    cluster.wait_until(lambda: len(list(cluster.work.glob("asked*"))) >= count - 1)
    time.sleep(5)
    return len(list(cluster.work.glob("asked*")))


row("workloads for which others")
truncates_to("64", count_concurrent_preemptions, is_slow=True)


def report(c: LimitsCluster, seconds: int) -> None:
    last_day = datetime.date(2020, 1, 1) + datetime.timedelta(seconds=seconds - 86_400)
    c.cli(f"cost --from 2020-01-01 --to {last_day}")


row("a report of cost")
rejects_above("3,660 days", "1 to 3660 days", report, step=86_400)
rejects_above(
    "8 things",
    "at most {n}",
    lambda cluster, n: cluster.cli("cost", *numbered_flags("--by", n, "tag:t{}")),
)


def cost_group_for_tag(cluster: LimitsCluster, tags: dict[str, str], key: str) -> str:
    """Runs a command with `tags` and returns the value of `key` under which its cost is reported."""
    cluster.cli("run", *(f"--tag={key}={it}" for key, it in tags.items()), "sleep", "0.1")
    lines = cluster.command("cost", request={"by": [f"tag:{key}"]})["lines"]
    return str(max(it["group"][0] for it in lines))


def count_cost_tags(cluster: LimitsCluster, count: int) -> int:
    tags = {f"t{number:02}": "v" for number in range(count)}
    # Test only the last two tags, which lie on either side of the limit.
    return count - 2 + sum(cost_group_for_tag(cluster, tags, key) == "v" for key in list(tags)[-2:])


row("tags that count for cost")
truncates_to("the first 50", count_cost_tags)
truncates_to(
    "256 characters",
    lambda cluster, n: cost_group_for_tag(cluster, {"long": "v" * n}, "long").count("v"),
)

row("machines of a pool")
# Without a hook, the command exits right after parsing the number.
rejects_above(
    "1,000", "1..=1000", lambda cluster, n: cluster.cli(f"capacity --max {n}"), at="passes"
)


def check_role_limit(cluster: LimitsCluster, limit: int) -> None:
    """Gives a user one role per project. The built-in `default` project needs no record, so there can be one more
    role than the limit on projects allows.
    """
    names = [
        "default",
        *cluster.map_parallel(numbered_names(limit), lambda it: cluster.apply("project", {}, it)),
    ]
    cluster.apply("user", {"roles": dict.fromkeys(names[:limit], "viewer")})
    assert_rejected(
        f"{limit} roles", lambda: cluster.apply("user", {"roles": dict.fromkeys(names, "viewer")})
    )


def create_user_key(cluster: LimitsCluster, number: int) -> None:
    if number == 0:
        cluster.cli("user add ann --without-roles")
    cluster.cli("key create --user ann")


row("projects; roles")
rejects_when_full(
    "1,000", "{n} projects", lambda cluster, _: cluster.apply("project", {}), config=""
)
check_limit("1,000", check_role_limit, is_slow=True)
rejects_when_full("200", "{n} keys", create_user_key, is_slow=True)
skip_limit("30 days", "it would wait for a month")

row("name of a job")
rejects_above(
    "1 to 63", "1 to {n}", lambda cluster, n: cluster.cli("run -d --name", "a" * n, "true")
)
check_limit(
    "a-z, 0-9",
    lambda cluster, _: assert_rejected("a-z", lambda: cluster.cli("run -d --name a_1 true")),
)


def write_padded_toml(cluster: LimitsCluster, text: str, count: int) -> str:
    return str(cluster.file(f"{text}\n".ljust(count, "#"), "a.toml"))


row("job.toml")
rejects_above(
    "1 MiB",
    "{n} bytes",
    lambda cluster, n: cluster.cli("submit", write_padded_toml(cluster, "run.command = 'true'", n)),
)
rejects_above(
    "1 MiB",
    "{n} bytes",
    lambda cluster, n: cluster.cli(
        "jobs --config", write_padded_toml(cluster, cluster.settings(), n)
    ),
)

row("parts of a key")
covered_by_test("80", "api/job/src/job/overrides.rs", "very_deep_key_is_rejected")

row("name of an experiment")
rejects_above(
    "1 to 500", "500", lambda cluster, n: cluster.mlflow("experiments/create", name="é" * n)
)


def tag_new_project(cluster: LimitsCluster, tags: dict[str, str]) -> None:
    cluster.command("tag", kind="project", name=cluster.apply("project", {}), set=tags, remove=[])


row("tags of a record")
rejects_above(
    "1,000",
    "{n} tags",
    lambda cluster, n: tag_new_project(cluster, dict.fromkeys(numbered_names(n), "")),
)
rejects_above("84 KiB", "{n} bytes", lambda cluster, n: tag_new_project(cluster, tags(n, n)))
rejects_above("512 KiB", "{n} bytes", lambda cluster, n: tag_new_project(cluster, tags(n, 50_000)))


def check_run_record_size(cluster: LimitsCluster, limit: int) -> None:
    run = cluster.create_run()

    def log_parameter(count: int) -> None:
        cluster.command("log", run=run, parameters={cluster.name(): "x" * count})

    for _ in range(4):
        log_parameter(limit // 4 - 1000)
    assert_rejected(f"at most {limit}", lambda: log_parameter(4000))
    cluster.mlflow("runs/log-metric", run_id=run, key="loss", value=1, timestamp=1)
    cluster.mlflow("runs/update", run_id=run, status="FINISHED")


row("record of a run")
check_limit("2 MiB", check_run_record_size)


def create_endpoint_with_variants(
    cluster: LimitsCluster, names: list[str], **extra_fields: Any
) -> None:
    """Creates an endpoint whose replicas match no host."""
    variant_template = {
        "model": f"{handler_model(cluster)}:1",
        "listen": "127.0.0.1:0",
        "replicas": 1,
        "weight": 1,
    }
    variant_template |= {"serving": {"hosts": {"labels": {"no": "host"}}}}
    deployment = {"number": 1, "variants": [variant_template | {"name": it} for it in names]}
    cluster.apply("endpoint", {"deployment": deployment, **extra_fields})


def apply_scaling_rules(cluster: LimitsCluster, **rules: Any) -> None:
    create_endpoint_with_variants(cluster, ["v"], scaling={"v": {"min": 1, "max": 2, **rules}})


def step_policy(name: str, count: int) -> dict[str, Any]:
    steps = [{"lower": n, "upper": n + 1 if n + 1 < count else None} for n in range(count)]
    return {"name": name, "steps": [it | {"amount": 1} for it in steps]}


def target_policy(name: str) -> dict[str, Any]:
    metric = {"metric": {"namespace": "shop", "name": name}, "statistic": "Average"}
    return {"name": name, "target": 1, "metric": {"custom": metric}}


def scheduled_actions(count: int) -> list[dict[str, Any]]:
    return [{"name": it, "every": "1d", "min": 1} for it in numbered_names(count)]


row("variants of an endpoint")
rejects_above(
    "20", "1 to {n}", lambda cluster, n: create_endpoint_with_variants(cluster, numbered_names(n))
)
row("targets, step policies")
rejects_above(
    "50",
    AT_MOST_MESSAGE,
    lambda cluster, n: apply_scaling_rules(
        cluster, policies=list(map(target_policy, numbered_names(n)))
    ),
)
rejects_above(
    "50",
    AT_MOST_MESSAGE,
    lambda cluster, n: apply_scaling_rules(
        cluster, steps=[step_policy(it, 1) for it in numbered_names(n)]
    ),
)
rejects_above(
    "50",
    AT_MOST_MESSAGE,
    lambda cluster, n: apply_scaling_rules(cluster, steps=[step_policy("one", n)]),
)
rejects_above(
    "50",
    AT_MOST_MESSAGE,
    lambda cluster, n: apply_scaling_rules(cluster, schedule=scheduled_actions(n)),
)


def deploy_serverless(cluster: LimitsCluster, count: int) -> None:
    cluster.cli(
        "deploy",
        handler_model(cluster),
        f"--name={cluster.name()}",
        "--serverless",
        f"--max-concurrency={count}",
    )


def create_serverless_config(cluster: LimitsCluster, count: int) -> None:
    variant: dict[str, Any] = {"VariantName": "v", "ModelName": "none"}
    variant["ServerlessConfig"] = {"MemorySizeInMB": 1024, "MaxConcurrency": count}
    cluster.aws("sagemaker").create_endpoint_config(
        EndpointConfigName="c", ProductionVariants=[variant]
    )


row("concurrency of a serverless")
rejects_above("10,000", "{n}", deploy_serverless)
rejects_above("200", "{n}", create_serverless_config, at="passes")


def start_and_stop_tuning(cluster: LimitsCluster, *options: str) -> Any:
    line = f"tune -d --name={cluster.name()} --host-label=no=host --minimize=loss --strategy=random"
    placeholders = ["{" + it.split("=")[1] + "}" for it in options if it.startswith("--param")]
    name = cluster.json(line, *options, "--", "true", *placeholders)["tuning"]
    # Stop the tuning job, or its trials would block later workloads.
    return cluster.command("stop", kind="tuning", name=name)["record"]


def apply_tuning_definitions(cluster: LimitsCluster, count: int) -> None:
    spec = start_and_stop_tuning(cluster, SEARCH_PARAM_FLAG)["spec"]
    job_definitions = [spec["definitions"][0] | {"name": it} for it in numbered_names(count)]
    cluster.apply("tuning", spec | {"definitions": job_definitions})


SEARCH_PARAM_FLAG = "--param=x=0..1"
row("a tuning job")
check_limit(
    "one objective",
    lambda cluster, _: assert_rejected(
        "cannot be used", lambda: start_and_stop_tuning(cluster, SEARCH_PARAM_FLAG, "--maximize=a")
    ),
)
rejects_above(
    "10,000",
    "{n}",
    lambda cluster, n: start_and_stop_tuning(cluster, SEARCH_PARAM_FLAG, f"--trials={n}"),
)
rejects_above(
    "200",
    "{n}",
    lambda cluster, n: start_and_stop_tuning(
        cluster, SEARCH_PARAM_FLAG, "--trials=300", f"--parallel={n}"
    ),
)
rejects_above("10 files", "{n}", apply_tuning_definitions)
rejects_above(
    "100",
    AT_MOST_MESSAGE,
    lambda cluster, n: start_and_stop_tuning(cluster, *numbered_flags("--param", n, "p{}=0..1")),
)
rejects_above(
    "1,000",
    "1 to {n}",
    lambda cluster, n: start_and_stop_tuning(cluster, f"--param=x={','.join(numbered_names(n))}"),
)
rejects_above(
    "8 KiB",
    AT_MOST_MESSAGE,
    lambda cluster, n: start_and_stop_tuning(
        cluster, f"--param=x=a,{'b' * (n - size('x') - size(''))}"
    ),
)


def submit_unschedulable(cluster: LimitsCluster, _: int) -> None:
    submit_command(cluster, queue={"host_labels": {"no": "host"}})


row("jobs, endpoints and commands that are queued")
rejects_when_full("20,000", "{n} workloads", submit_unschedulable, is_slow=True)


def add_unarchivable_record(cluster: LimitsCluster, number: int) -> None:
    if number == 0:
        block_store_folder(cluster, "records")
    cluster.apply("lifecycle-config", {"on_start": "true"})


row("records that are not archived")
rejects_when_full("50,000", "are recorded and not archived", add_unarchivable_record, is_slow=True)
row("archived records")
skip_limit("no limit", "there is nothing above it")


def check_checkpoint_archiving(cluster: LimitsCluster, _: int) -> None:
    """Infers from the archive's size whether it holds the checkpoint records, each of which has a 32-byte digest."""

    def archive_size_after(count: int) -> int:
        job_settings = (
            ONE_STEP.replace("1", str(count), 1)
            + f"\ncheckpoint = {{ every_steps = 1, keep = {count} }}"
        )
        train(
            cluster,
            "transformer",
            cluster.file("a b\n" * 99, "a.txt"),
            job_settings,
            **TINY_TRANSFORMER,
            sequence_length=2,
        )
        time.sleep(15)
        return sum(
            it.stat().st_size for it in (cluster.store / "records").rglob("*") if it.is_file()
        )

    assert archive_size_after(4000) < 4000 * 32
    assert archive_size_after(1500) > 1500 * 32


row("records of the checkpoints")
check_limit(
    "1 MiB", check_checkpoint_archiving, is_slow=True, config="coordinator.archive_after = '1s'"
)


def query_first_page(cluster: LimitsCluster, count: int, padding_bytes: int) -> Any:
    cluster.map_parallel(
        range(count),
        lambda _: cluster.apply("flow", {"file": {"source": {"uri": "x" * padding_bytes}}}),
        4,
    )
    assert len(cluster.cli("--json get flow").splitlines()) == count
    return cluster.command("query", kinds=["flow"], limit=count)["records"]


def check_page_size(cluster: LimitsCluster, limit: int) -> None:
    records = [it["record"] for it in query_first_page(cluster, limit // 60_000 + 1, 60_000)]
    assert limit - 61_000 < sum(map(size, records)) <= limit


row("one page of a list")
truncates_to("1,000", lambda cluster, n: len(query_first_page(cluster, n, 1)), config="")
check_limit("8 MiB", check_page_size, config="")

row("a filter")
rejects_above(
    "32",
    AT_MOST_MESSAGE,
    lambda cluster, n: cluster.cli("jobs --filter", " and ".join(["name = a"] * n)),
)
rejects_above(
    "4,000",
    "with {n}",
    lambda cluster, n: cluster.cli("jobs --filter", f"name in ({','.join(numbered_names(n))})"),
)


def check_legacy_list_size(cluster: LimitsCluster, limit: int) -> None:
    def add_large_artifact(_: int) -> None:
        cluster.apply("artifact", {"request": {"text": "x" * 1_000_000}})

    cluster.map_parallel(range(limit // 1_000_000), add_large_artifact, 4)
    assert len(cluster.command("list", kind="artifact", id_prefix="")) == limit // 1_000_000
    add_large_artifact(0)
    assert_rejected(
        "use a longer id prefix", lambda: cluster.command("list", kind="artifact", id_prefix="")
    )


row("a list for a client")
check_limit("63 MiB", check_legacy_list_size, is_slow=True)


def snapshot_artifacts(cluster: LimitsCluster, texts: list[str]) -> None:
    """Stores `texts` as artifacts, then forces a snapshot by starting a backup."""
    cluster.map_parallel(texts, lambda it: cluster.apply("artifact", {"request": {"text": it}}), 4)
    cluster.cli("backup --without-store", cluster.folder / "backup")


def random_strings(count: int) -> list[str]:
    return [base64.b64encode(os.urandom(MIB // 2)).decode() for _ in range(2 * count // MIB + 1)]


row("snapshot of the records")
rejects_above(
    "64 MiB",
    "{n}",
    lambda cluster, n: snapshot_artifacts(cluster, random_strings(n)),
    at="untried",
    is_slow=True,
)
rejects_above(
    "512 MiB",
    "{n}",
    lambda cluster, n: snapshot_artifacts(cluster, ["x" * 10**6] * (n // 10**6 + 1)),
    at="untried",
    is_slow=True,
    gib=4,
)


def check_watch_history(cluster: LimitsCluster, limit: int) -> None:
    def change_tag(number: int) -> int:
        name = projects[number % 32]
        tags = {"n": str(number)}
        return int(
            cluster.command("tag", kind="project", name=name, set=tags, remove=[])["version"]
        )

    projects = [cluster.apply("project", {}) for _ in range(32)]
    first_version = change_tag(-1)
    cluster.map_parallel(range(limit - 1), change_tag)
    request = encode_fields((1, b"project"), (3, first_version))
    cluster.call("Changes", request)

    # Changes are forgotten in pages of 500.
    cluster.map_parallel(range(limit, limit + 1_100), change_tag)
    assert_rejected("too old to watch", lambda: cluster.call("Changes", request))


row("changes that a watch")
check_limit("100,000", check_watch_history, is_slow=True)


def check_key_renewal_limit(cluster: LimitsCluster, limit: int) -> None:
    keys = [os.urandom(32).hex() for _ in range(limit + 2)]
    key_file = cluster.file(keys[0])
    key_file.chmod(0o600)
    config = (
        f"store.uri = 'file://{cluster.folder}/other'\nstore.encryption.key_file = '{key_file}'"
    )

    dir_flags = ["--dir", cluster.folder / "second"]
    cluster.start("up", "--port=0", *dir_flags, "--config", cluster.file(config))
    cluster.wait_until(lambda: cluster.log().count("the console is at") == 2)
    cluster.cli("run", *dir_flags, "true")

    def renew_key(number: int) -> None:
        key_file.write_text("\n".join(keys[number : number + 2]))
        cluster.cli("renew-key", *dir_flags)

    for number in range(limit):
        renew_key(number)
    assert_rejected(f"{limit} times", lambda: renew_key(limit))


row("renewals of the store's key")
check_limit("1,000", check_key_renewal_limit, is_slow=True)

row("steps that cluster follow")
WATCH_SOURCE = "coordinator/src/leader/watch.rs"
covered_by_test("512", WATCH_SOURCE, "a_late_reader_gets_the_newest_steps_and_all_notes_in_order")
covered_by_test("1,024", WATCH_SOURCE, "idle_feeds_are_evicted_at_the_limit")
