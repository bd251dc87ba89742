"""The workloads of `soak.py`. Each keeps a ledger of its operations and compares it with the cluster."""

import collections
import csv
import functools
import json
import random
import re
import socket
import string
import tempfile
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

import duckdb
from harness import object_stores
from soak_cluster import (
    PROJECT_FILES_PREFIX,
    STORE_PREFIX,
    SoakCluster,
    UnexpectedResponseError,
    UnknownOutcomeError,
)

T = TypeVar("T")
# Work that takes longer counts as stuck, even if a later fault unblocks it.
STUCK_SECONDS = 600
LOG_LINE_COUNT = 20
WORK_SCRIPT = """
echo "$COHORT_JOB $COHORT_GENERATION" > /dev/tcp/127.0.0.1/{port}
number=${{1:-$(cat "$CLUSTER_DATA_BEFORE/number")}}
seq -f "$number %g" {lines}
sleep 0.$((number % 10))
echo "{{\\"loss\\": $number}}" >> "$CLUSTER_METRICS_FILE"
echo "output $number" > "$CLUSTER_OUTPUT_DIR/text"
echo "$number" > "$CLUSTER_OUTPUT_DIR/number"
echo "model $number" > "$CLUSTER_MODEL_DIR/text"
"""
PIPELINE_TOML = """
name = "chain"
parameters.number = 0
steps.first.run = "bash work.sh {parameters.number}"
steps.second.run = { command = "bash work.sh", data.before = "{steps.first.output}" }
steps.register.register = { model = "{steps.second.model}", group = "registered" }
"""
LINEAR_JOB_TOML = """
name = "line-{slope}"
algorithm = "linear-learner"
channels.train.uri = "{uri}"
hyperparameters = {{ predictor_type = "regressor", epochs = 1 }}
"""


def expect(subject: str, actual: object, expected: object) -> None:
    if actual != expected:
        raise UnexpectedResponseError(
            f"{subject}: found {actual!r:.300}, expected {expected!r:.300}"
        )


def retry(call: Callable[[], T], attempts: int = 10) -> T:
    """Retries an idempotent call while its outcome is unknown."""
    for _ in range(attempts - 1):
        try:
            return call()
        except UnknownOutcomeError:
            time.sleep(1)
    return call()


def group_by_key(pairs: Iterable[tuple[Any, T]]) -> dict[Any, list[T]]:
    groups = collections.defaultdict(list)
    for key, value in pairs:
        groups[key].append(value)
    return groups


def numeric_suffix(name: str) -> int:
    return int(name.removeprefix(name.rstrip(string.digits)))


def group_by_number(prefix: str, records: Iterable[Any]) -> dict[int, list[Any]]:
    """Groups the records whose name is `prefix` and a number by that number."""
    matching = (it for it in records if it["name"].rstrip(string.digits) == prefix)
    return group_by_key((numeric_suffix(it["name"]), it) for it in matching)


class CommandTracker:
    """Tracks the script that all commands, trials and steps run. The script reports each start over a socket,
    bypassing the cluster.
    """

    def __init__(self, cluster: SoakCluster) -> None:
        self.cluster = cluster
        # Maps each command to the generations that have started. Each restart has a new generation number.
        self.starts: dict[str, list[int]] = collections.defaultdict(list)
        self.server = socket.create_server(("127.0.0.1", 0), backlog=1024)
        port = self.server.getsockname()[1]
        (cluster.code / "work.sh").write_text(WORK_SCRIPT.format(port=port, lines=LOG_LINE_COUNT))
        threading.Thread(target=self.listen, daemon=True).start()

    def listen(self) -> None:
        while True:
            with self.server.accept()[0] as connection, connection.makefile() as file:
                if fields := file.readline().split():
                    self.starts[fields[0]].append(int(fields[1]))

    def load(self) -> None:
        """Fetches all command and model records for the checks."""
        self.commands = {it["id"]: it for it in self.cluster.ask("get command")}
        self.models = group_by_key((it["name"], it) for it in self.cluster.ask("get model"))
        self.children = group_by_key(
            (it.get("parent", {}).get("id"), it["id"]) for it in self.commands.values()
        )

    def check_succeeded(self, record: Any) -> None:
        status = record["status"]
        expect(f"state ({status['reason']})", record["state"], "succeeded")
        seconds = (status["ended_ms"] - (record.get("created_ms") or status["submitted_ms"])) / 1000
        if seconds > STUCK_SECONDS:
            raise UnexpectedResponseError(f"`{record['id']}` was stuck: it took {seconds:.0f} s")

    def check(self, name: str, number: int) -> None:
        record = self.commands[name]
        run_json = self.cluster.ask
        self.check_succeeded(record)

        starts = sorted(self.starts[name])
        expect(f"generations of `{name}` that started", starts, sorted(set(starts)))
        # A program that had finished before its worker was killed does not run again, so the last
        # generation may only have stored its results.
        last_start = starts[-1]
        expect(
            f"start of `{name}` after its end", last_start > record["status"]["generation"], False
        )
        expect(f"metrics of `{name}`", record["status"]["metrics"], {"loss": number})
        expect(f"models of `{name}`", len(self.models[record["name"]]), 1)

        lines = run_json(f"logs {name} --generation {last_start}")
        stdout_lines = [it["text"] for it in lines if it["stream"] == "stdout"]
        expect(
            f"log of `{name}`", stdout_lines, [f"{number} {it + 1}" for it in range(LOG_LINE_COUNT)]
        )

        with tempfile.TemporaryDirectory(dir=self.cluster.folder) as folder:
            run_json(f"download {name} -o {folder}/files")
            content = Path(folder, "files/output/text").read_text()
        expect(f"output of `{name}`", content, f"output {number}\n")
        self.check_model(self.models[record["name"]][0]["id"], number)

    def check_weights(self, job: Any, weights: str) -> None:
        """Checks that a job has succeeded, and that its model and last checkpoint have this SHA-256."""
        self.check_succeeded(job)
        models = [it["spec"]["files"]["fact"] for it in self.models[job["name"]]]
        expect("models", [it["sha256"] for it in models], [weights])

        with tempfile.TemporaryDirectory(dir=self.cluster.folder) as folder:
            self.cluster.ask(f"export {job['name']} --format safetensors -o {folder}/model")
            exported = self.cluster.ask(f"checkpoint export {job['id']} -o {folder}/checkpoint")
        expect("weights of the last checkpoint", exported[-1]["sha256"], weights)

    def check_model(self, model: str, number: int) -> None:
        with tempfile.TemporaryDirectory(dir=self.cluster.folder) as folder:
            self.cluster.ask(f"export {model} --format files -o {folder}/files")
            content = Path(folder, "files/text").read_text()
        expect(f"model `{model}`", content, f"model {number}\n")


class Workload:
    """A stream of numbered operations.

    An acknowledged operation must take effect exactly once, and any other at most once. `do` performs an operation,
    `find` reads all results back by number, and `check` verifies one of them.
    """

    # Interval between two operations.
    seconds: float
    # Number of concurrent threads.
    at_once = 2

    def __init__(self, cluster: SoakCluster, programs: CommandTracker) -> None:
        self.cluster = cluster
        self.programs = programs
        class_words = re.findall("[A-Z][a-z]*", type(self).__name__)
        self.name = cluster.layout.label + " ".join(class_words).lower()
        self.sent: set[int] = set()
        # Maps each acknowledged operation to the time of its acknowledgement.
        self.acknowledged: dict[int, float] = {}
        self.prepare()

    def prepare(self) -> None:
        pass

    def do(self, number: int) -> None:
        raise NotImplementedError

    def find(self) -> dict[int, list[Any]]:
        raise NotImplementedError

    def check(self, number: int, found: Any) -> None:
        raise NotImplementedError

    def damage(self) -> int | None:
        """Deletes part of one operation's result from the store, and returns the operation's number."""
        return None

    def copies(self, number: int) -> set[int]:
        # Return how many copies of the operation's result may exist: exactly one if it was acknowledged, at most
        # one if it was only sent, and otherwise none.
        return {1} if number in self.acknowledged else {0, 1} if number in self.sent else {0}

    def value(self, number: int) -> int:
        """Returns the number that determines an operation's result in this cluster."""
        return number + self.cluster.layout.value_offset

    def acknowledge(self, number: int) -> None:
        self.acknowledged[number] = time.monotonic()

    def delete_objects(self, prefix: str) -> None:
        for key in self.cluster.objects(prefix):
            self.cluster.s3.delete_object(Bucket=object_stores.BUCKET, Key=key)

    def differences(self, only: int | None = None) -> list[str]:
        records_by_number = retry(self.find)

        def compare(number: int) -> str | None:
            copies = records_by_number.get(number, [])
            try:
                if len(copies) not in self.copies(number):
                    raise UnexpectedResponseError(
                        f"found {len(copies)}, expected {max(self.copies(number))}"
                    )
                if copies:
                    retry(lambda: self.check(number, copies[0]), 3)
            except (UnexpectedResponseError, UnknownOutcomeError, OSError, LookupError) as error:
                return f"{self.name} {number}: {error!r}"
            return None

        with ThreadPoolExecutor(4) as pool:
            numbers = sorted(self.sent | set(records_by_number)) if only is None else [only]
            return [it for it in pool.map(compare, numbers) if it]


class Commands(Workload):
    """Runs commands, and deletes every fifth after it finishes."""

    seconds = 2.5
    name_prefix = "command-"
    at_once = 4

    def prepare(self) -> None:
        # Maps each operation whose command was to be deleted to whether the deletion was acknowledged.
        self.deleted: dict[int, bool] = {}

    def do(self, number: int) -> None:
        name = f"{self.name_prefix}{number}"
        created = self.cluster.ask(f"run -d --name {name} -- bash work.sh {self.value(number)}")[-1]
        self.acknowledge(number)
        self.cluster.ask(f"logs -f {created['id']}")
        self.cluster.ask(f"follow {created['id']}")

        if self.value(number) % 5 == 0:
            self.deleted[number] = False
            self.cluster.ask(f"delete --kind command {created['id']}")
            self.deleted[number] = True

    def copies(self, number: int) -> set[int]:
        if number in self.deleted:
            return {0} if self.deleted[number] else {0, 1}
        return super().copies(number)

    def find(self) -> dict[int, list[Any]]:
        top_level_commands = (self.programs.commands[it] for it in self.programs.children[None])
        return group_by_number(self.name_prefix, top_level_commands)

    def check(self, number: int, found: Any) -> None:
        self.programs.check(found["id"], self.value(number))

    def damage(self) -> int:
        number = min(set(self.acknowledged) - set(self.deleted))
        self.delete_objects(f"{STORE_PREFIX}/jobs/{self.find()[number][0]['id']}/logs/")
        return number


class Jobs(Workload):
    """Trains on two ranks. Despite any faults, the weights must match those of an undisturbed job."""

    seconds = 15
    steps = 200
    seeds = 3
    name_prefix = "job-"

    def prepare_data(self) -> str:
        """Writes the training data, and returns the job file."""
        (self.cluster.data / "text.txt").write_bytes(object_stores.TRAINING_TEXT)
        return object_stores.JOB_TOML.format(uri=self.cluster.data / "text.txt")

    def prepare(self) -> None:
        file = self.cluster.folder / f"{type(self).__name__}.toml"
        file.write_text(self.prepare_data())
        self.submit = f"submit {file} --set stop.max_steps={self.steps} --set checkpoint.keep=1"
        self.weights = [
            self.cluster.ask(f"{self.submit} --set seed={seed} --follow")[-1]["sha256"]
            for seed in range(self.seeds)
        ]

    def seed(self, number: int) -> int:
        return self.value(number) % self.seeds

    def submit_job(self, number: int) -> str:
        name = f"{self.name_prefix}{number}"
        overrides = f"--set name={name} --set seed={self.seed(number)} --set resources.ranks=2"
        return str(self.cluster.ask(f"{self.submit} {overrides}")[-1]["job"])

    def do(self, number: int) -> None:
        job = self.submit_job(number)
        self.acknowledge(number)
        self.cluster.ask(f"follow {job}")

    def find(self) -> dict[int, list[Any]]:
        jobs = self.cluster.ask(f"get job --filter 'name contains {self.name_prefix}'")
        return group_by_number(self.name_prefix, jobs)

    def check(self, number: int, found: Any) -> None:
        self.programs.check_weights(found, self.weights[self.seed(number)])

        points = self.cluster.run_as_user(
            ["metrics", found["id"], "--csv", "-m", "train:loss"]
        ).splitlines()
        steps = {int(it["step"]) for it in csv.DictReader(points)}
        # A killed rank loses the metric points that it has not sent yet, so after a restart only the last step is
        # required.
        required_steps = (
            range(1, self.steps + 1) if found["status"]["generation"] == 1 else [self.steps]
        )
        expect("steps without a point", sorted(set(required_steps) - steps), [])

    def damage(self) -> int | None:
        if not self.acknowledged:
            return None

        number = min(self.acknowledged)
        self.delete_objects(f"{STORE_PREFIX}/jobs/{self.find()[number][0]['id']}/checkpoints/")
        return number


class StreamingJobs(Jobs):
    """Trains on shards that the ranks stream from S3."""

    seconds = 30
    steps = 600
    name_prefix = "stream-"
    shard_count = 3

    def prepare_data(self) -> str:
        prefix = f"{PROJECT_FILES_PREFIX}/{type(self).__name__}"
        for shard in range(self.shard_count):
            # All lines differ, so a chunk that is skipped or read twice changes the weights.
            text_file = self.cluster.data / f"shard-{shard}.txt"
            text_file.write_text("".join(f"line {it} of shard {shard}\n" for it in range(600)))

            with tempfile.TemporaryDirectory(dir=self.cluster.folder) as folder:
                pack = f"{folder}/shard.pack"
                self.cluster.ask(f"data pack {text_file} --output {pack}")
                self.cluster.s3.upload_file(pack, object_stores.BUCKET, f"{prefix}/{shard}.pack")

        job_file = object_stores.JOB_TOML.format(uri=f"s3://{object_stores.BUCKET}/{prefix}/")
        return f"{job_file}channels.train.stream = true\n"

    def check(self, number: int, found: Any) -> None:
        super().check(number, found)
        reports = {it["channel"]: it for it in found["status"]["data"]}
        expect("whether the data was streamed", reports["train"].get("streamed"), True)

    def find_training_job(self) -> str | None:
        """Returns the id of a job that is in the first half of its steps, if there is one."""
        running_filter = f"--filter 'name contains {self.name_prefix} and state = running'"
        for job in retry(lambda: self.cluster.ask(f"get job {running_filter}")):
            checkpoint = job["status"]["checkpoint"]
            if not checkpoint or checkpoint["step"] < self.steps / 2:
                return str(job["id"])
        return None


class Searches(Workload):
    seconds = 20

    def do(self, number: int) -> None:
        values = ",".join(str(3 * number + it) for it in range(3))
        search = f"--strategy grid --param x={values} --parallel 2 --minimize loss"
        created = self.cluster.ask(f"tune -d --name search-{number} {search} -- bash work.sh {{x}}")
        self.acknowledge(number)
        self.cluster.ask(f"follow {created[-1]['tuning']}")

    def find(self) -> dict[int, list[Any]]:
        return group_by_key(
            (numeric_suffix(it["name"]), it) for it in self.cluster.ask("get tuning")
        )

    def check(self, number: int, found: Any) -> None:
        self.programs.check_succeeded(found)
        summary = self.cluster.ask(f"tune --show {found['id']}")[-1]
        trials = {it["run"]: int(it["parameters"]["x"]) for it in summary["trials"]}
        expect("values", sorted(trials.values()), [3 * number + it for it in range(3)])
        expect("results", [it["value"] for it in summary["trials"]], list(trials.values()))
        expect("best", summary["best"]["value"], 3 * number)
        expect("trials", sorted(self.programs.children[found["id"]]), sorted(trials))
        for trial, value in trials.items():
            self.programs.check(trial, value)


class Pipelines(Workload):
    seconds = 15

    def prepare(self) -> None:
        (self.cluster.code / "pipeline.toml").write_text(PIPELINE_TOML)
        self.cluster.ask("pipeline save")

    def do(self, number: int) -> None:
        run = self.cluster.ask(f"pipeline run chain -d -p number={number}")[-1]["run"]
        self.acknowledge(number)
        self.cluster.ask(f"follow {run}")

    def find(self) -> dict[int, list[Any]]:
        runs = self.cluster.ask("get pipeline-run")
        return group_by_key((it["spec"]["parameters"]["number"], it) for it in runs)

    def check(self, number: int, found: Any) -> None:
        self.programs.check_succeeded(found)
        steps = {name: it["properties"] for name, it in found["status"]["steps"].items()}
        commands = [steps["first"]["id"], steps["second"]["id"]]
        expect("steps", sorted(self.programs.children[found["id"]]), commands)
        for command in commands:
            self.programs.check(command, number)

        source = steps["second"]["model"]
        registered = self.programs.models["registered"]
        versions = [it["id"] for it in registered if it["spec"]["from"] == source]
        expect("registered versions", versions, [steps["register"]["model"]])
        self.programs.check_model(versions[0], number)


class Requests(Workload):
    """Sends prediction requests to two endpoints. `steady` keeps its model and replica, while `changing` has both
    replaced.
    """

    seconds = 0.05
    at_once = 4
    inputs = 10

    def prepare(self) -> None:
        self.expected_responses = {}
        for slope in (3, 2):
            table = self.cluster.data / f"{slope}.csv"
            file = self.cluster.folder / "line.toml"
            table.write_text("".join(f"{slope * x},{x}\n" for x in range(200)))
            file.write_text(LINEAR_JOB_TOML.format(slope=slope, uri=table))
            self.cluster.ask(f"submit {file} --follow")
            self.cluster.ask(f"deploy line-{slope} --name steady --host-label name=w3")
            self.expected_responses[slope] = [self.predict("steady", x) for x in range(self.inputs)]

        expect(
            "distinct answers",
            len({*self.expected_responses[2], *self.expected_responses[3]}),
            2 * self.inputs,
        )
        self.cluster.ask("deploy line-2 --name changing --replicas 2")

    def predict(self, endpoint: str, x: int) -> bytes:
        path = f"/endpoints/{endpoint}/invocations"
        return self.cluster.send("POST", path, str(x).encode(), "text/csv")

    def do(self, number: int) -> None:
        endpoint, slopes = random.choice([("steady", [2]), ("changing", [2, 3])])
        x = number % self.inputs
        if (response := self.predict(endpoint, x)) not in [
            self.expected_responses[it][x] for it in slopes
        ]:
            raise UnexpectedResponseError(f"`{endpoint}` has answered {response!r} to {x}")
        self.acknowledge(number)

    def differences(self, only: int | None = None) -> list[str]:
        """Checks that each endpoint serves its recorded model. Individual responses were checked on arrival."""
        differences = []
        for record in self.cluster.ask("get endpoint"):
            model = record["status"]["variants"][0]["spec"]["model"]
            responses = [self.predict(record["id"], x) for x in range(self.inputs)]
            if responses != self.expected_responses[numeric_suffix(model.partition(":")[0])]:
                differences.append(f"endpoint `{record['id']}` does not serve `{model}`")
        return differences


class Updates(Workload):
    seconds = 20
    at_once = 1

    def do(self, number: int) -> None:
        self.cluster.ask(f"deploy line-{2 + number % 2} --name changing")
        self.acknowledge(number)
        self.check(number, retry(lambda: self.cluster.ask("get endpoint changing"))[-1])

    def find(self) -> dict[int, list[Any]]:
        return {max(self.acknowledged): self.cluster.ask("get endpoint changing")}

    def check(self, number: int, found: Any) -> None:
        if number == max(self.sent):
            # After two minutes, `deploy` succeeds as soon as one new replica is serving. The update may therefore
            # still be in progress.
            newest = found["status"]["change"] or found["status"]
            models = [it["spec"]["model"] for it in newest["variants"]]
            expect("model", models, [f"line-{2 + number % 2}:1"])

    def differences(self, only: int | None = None) -> list[str]:
        """Checks only the last update, because it replaces all earlier ones."""
        return super().differences(max(self.acknowledged))


class Features(Workload):
    """Writes feature records, and reads each back from a random coordinator."""

    seconds = 0.2
    at_once = 4
    # The number of distinct record ids.
    ids = 500
    # The first event time, in Unix seconds.
    start = 1_700_000_000

    def prepare(self) -> None:
        features = "--feature id:integer --feature time:float --feature number:integer"
        self.cluster.ask(f"features create users --id id --time time {features}")

    def row(self, number: int) -> dict[str, float]:
        return {"id": number % self.ids, "time": self.start + number / 4, "number": number}

    def do(self, number: int) -> None:
        request = {"put": [self.row(number)], "key": str(number)}
        retry(lambda: self.cluster.send("PUT", "/features/users/records", request), 3)
        self.acknowledge(number)
        self.check_online(number)

    def check_online(self, number: int) -> None:
        path = f"/features/users/records?id={number % self.ids}"
        record = json.loads(self.cluster.send("GET", path))["values"]
        # A later operation may already have overwritten the record.
        newest = max(number, record["number"]) if record["number"] in self.sent else number
        expect("online record", record, self.row(newest) | {"id": number % self.ids})

    def find(self) -> dict[int, list[Any]]:
        self.cluster.send("POST", "/features/users/flush")
        self.newest = {it % self.ids: it for it in sorted(self.acknowledged)}
        with tempfile.TemporaryDirectory(dir=self.cluster.folder) as folder:
            if not (keys := self.cluster.objects(f"{PROJECT_FILES_PREFIX}/features/")):
                return {}
            for index, key in enumerate(keys):
                self.cluster.s3.download_file(
                    object_stores.BUCKET, key, f"{folder}/{index}.parquet"
                )
            rows = duckdb.sql(f"SELECT id, time, number FROM '{folder}/*.parquet'").fetchall()
        return group_by_key((row[2], row) for row in rows)

    def check(self, number: int, found: Any) -> None:
        expect("offline row", found, tuple(self.row(number).values()))
        if self.newest.get(number % self.ids) == number:
            self.check_online(number)

    def damage(self) -> int:
        rows_before = self.find()
        self.delete_objects(self.cluster.objects(f"{PROJECT_FILES_PREFIX}/features/")[0])
        return min((rows_before.keys() - self.find().keys()) & self.acknowledged.keys())


class Runs(Workload):
    """Logs MLflow runs. Each call within a run is acknowledged separately."""

    seconds = 3
    at_once = 3
    batches = 3

    def prepare(self) -> None:
        self.experiment = self.call("experiments/create", name="soak")["experiment_id"]
        # The acknowledged calls of each run: batch numbers, "artifact" and "end".
        self.parts: dict[int, set[Any]] = collections.defaultdict(set)

    def call(self, route: str, **request: Any) -> Any:
        return json.loads(self.cluster.send("POST", f"/api/2.0/mlflow/{route}", request))

    def points(self, number: int, batch: int) -> list[dict[str, Any]]:
        steps = range(10 * batch, 10 * batch + 10)
        return [
            {"key": "loss", "value": number + it / 8, "timestamp": it + 1, "step": it}
            for it in steps
        ]

    def artifact(self, run: str) -> str:
        return f"/api/2.0/mlflow-artifacts/artifacts/{self.experiment}/{run}/artifacts/text"

    def do(self, number: int) -> None:
        created = self.call("runs/create", experiment_id=self.experiment, run_name=f"run-{number}")
        self.acknowledge(number)

        run = created["run"]["info"]["run_id"]
        acknowledged_parts = self.parts[number]
        for batch in range(self.batches):
            params = [{"key": f"p{batch}", "value": str(number)}]
            request = {"run_id": run, "params": params, "metrics": self.points(number, batch)}
            # MLflow's client also retries calls.
            retry(functools.partial(self.call, "runs/log-batch", **request), 3)
            acknowledged_parts.add(batch)

        self.cluster.send("PUT", self.artifact(run), f"artifact {number}".encode(), "text/plain")
        acknowledged_parts.add("artifact")
        self.call("runs/update", run_id=run, status="FINISHED")
        acknowledged_parts.add("end")

    def find(self) -> dict[int, list[Any]]:
        runs = []
        page = {"next_page_token": ""}
        while "next_page_token" in page:
            token = page["next_page_token"]
            page = self.call("runs/search", experiment_ids=[self.experiment], page_token=token)
            runs += page.get("runs", [])
        return group_by_key((numeric_suffix(it["info"]["run_name"]), it) for it in runs)

    def check(self, number: int, found: Any) -> None:
        run = found["info"]["run_id"]
        acknowledged_parts = self.parts[number]
        path = f"/api/2.0/mlflow/metrics/get-history?run_id={run}&metric_key=loss"
        points = json.loads(self.cluster.send("GET", path)).get("metrics", [])
        params = {it["key"]: it["value"] for it in found["data"].get("params", [])}

        batches = group_by_key((it["step"] // 10, it) for it in points)
        for batch in {*batches, *acknowledged_parts.intersection(range(self.batches))}:
            expect("points", batches[batch], self.points(number, batch))
            expect("parameter", params.get(f"p{batch}"), str(number))

        if "artifact" in acknowledged_parts:
            text = self.cluster.send("GET", self.artifact(run)).decode()
            expect("artifact", text, f"artifact {number}")
        if "end" in acknowledged_parts:
            expect("status", found["info"]["status"], "FINISHED")

    def damage(self) -> int:
        number = min(
            it for it, acknowledged_parts in self.parts.items() if "artifact" in acknowledged_parts
        )
        self.delete_objects(
            f"{STORE_PREFIX}/jobs/{self.find()[number][0]['info']['run_id']}/artifacts/"
        )
        return number


class Lists(Workload):
    """Lists jobs, as a user watching the cluster would. The first job must stay listed."""

    seconds = 5

    def do(self, number: int) -> None:
        self.cluster.ask("jobs --all --sort -loss --limit 50")
        first_job = self.cluster.ask("get job --filter 'name = line-2'")
        expect("the first job", [it["state"] for it in first_job], ["succeeded"])
        self.acknowledge(number)

    def differences(self, only: int | None = None) -> list[str]:
        return []


WORKLOAD_TYPES = [
    Requests,
    Updates,
    Jobs,
    StreamingJobs,
    Commands,
    Searches,
    Pipelines,
    Features,
    Runs,
    Lists,
]
