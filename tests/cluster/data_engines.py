"""The scenarios of data_engines.rs. Usage: data_engines.py CLUSTER FOLDER SCENARIO

Commands run in this Python, which has both engines. Ray runs only in a network without a route to other hosts.
"""

import contextlib
import http.cookiejar
import json
import os
import re
import shutil
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import boto3
import duckdb
import pyspark
import ray

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).parents[2] / "benches"))
from compatibility.offline import count_outbound_attempts, isolate_network
from harness.cluster import wait_until
from harness.separate_hosts import SeparateHosts, file_object

program, folder = sys.argv[1], Path(sys.argv[2])
SPARK_EXAMPLES = Path(pyspark.__file__).parent / "examples/src/main/python"
RAY_EXAMPLES = Path(ray.__file__).parent / "tune/examples"
# A killed host is replaced when its lease has expired.
SHORT_LEASE = "2500ms"
os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

# Each stops halfway until the file `resume` exists, so that a host with intermediate results can be killed.
PAUSE = f"""
import os, time
def pause():
    print("paused", flush=True)
    while not os.path.exists("{folder}/resume"):
        time.sleep(0.1)
"""
SPARK_SQL = """
from pyspark.sql import SparkSession
from halves import half
spark = SparkSession.builder.getOrCreate()
spark.udf.register("half", half, "long")
spark.sql("SELECT id % 10 AS k, sum(half(id)) AS s FROM range(100000) GROUP BY k").cache().createTempView("t")
spark.table("t").count()
pause()
spark.table("t").write.parquet("s3://cohort/sums")
print("total", spark.read.parquet("s3://cohort/sums").groupBy().sum("s").first()[0])
"""
RAY_DATA = """
import ray
from halves import half
halves = ray.data.range(100000, override_num_blocks=8).map(lambda row: {"s": half(row["id"])}).materialize()
print("nodes", len(ray.nodes()))
halves.write_parquet("s3://cohort/halves")
pause()
print("total", halves.sum("s"), ray.data.read_parquet("s3://cohort/halves").sum("s"))
"""
TOTAL = sum(it // 2 for it in range(100000))


def write_code(**scripts):
    code = folder / "code"
    code.mkdir(exist_ok=True)
    for name, text in {"halves": "def half(x): return x // 2", **scripts}.items():
        (code / f"{name}.py").write_text(text)
    return code


def go_offline():
    isolate_network(sys.argv[1:], is_rootless=False)
    os.environ["COHORT_OFFLINE"] = "1"


def turn_on_strict_roles(cluster):
    cluster.run("user", "add", "--administrator", "ada")
    cluster.run("roles", "on", "--strict")


def share_python():
    """Lets the projects' users run a Python under /root. Only this mount namespace sees the change."""
    needed = [Path(sys.base_prefix), Path(sys.prefix), Path(program).parent, folder]
    subfolders = {it: os.open(it, os.O_PATH) for it in needed if it.is_relative_to("/root")}
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "none", "/root"], check=True)
    for path, descriptor in subfolders.items():
        path.mkdir(parents=True, exist_ok=True)
        bind = ["mount", "--no-canonicalize", "--rbind", f"/proc/self/fd/{descriptor}", path]
        subprocess.run(bind, check=True, pass_fds=[descriptor])


def run_on(cluster, engine, *arguments):
    options = ["--engine", engine, "--ranks=2", "--cpus=1"]
    return cluster.try_run(
        "run", *options, *arguments, cwd=folder / "code", stderr=subprocess.STDOUT
    )


def output_of(cluster, engine, *arguments):
    result = run_on(cluster, engine, *arguments)
    assert result.returncode == 0, result.stdout
    return result.stdout


def s3_client(cluster):
    os.environ.update(cluster.run_json("env"))
    return boto3.client("s3")


def open_ui(cluster, name):
    """Follows the console's link to the engine's pages, as a browser does. Returns a function that gets one."""
    browser = urllib.request.build_opener(
        urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar())
    )
    link = re.search(r"http\S+", cluster.run("console", "--print"))[0]
    browser.open(link).read()

    console = re.match(r"http://[^/]+", link)[0]
    run_page = browser.open(f"{console}/runs/{cluster.run_json('job', name)['id']}").read().decode()
    path = re.search(r'href="([^"]+)"[^>]*>Open \w+ UI', run_page)[1]
    app_url = re.match(r".*/apps/[^/]+/", browser.open(console + path).url)[0]
    return lambda page: browser.open(app_url + page).read().decode()


def survive_a_lost_host(cluster, engine, check_ui):
    """Kills the second of two nodes. The third host replaces it."""
    output_of(cluster, engine, "--detach", "--name=job", "python", "job.py")
    cluster.wait_for_log("job", "paused")
    check_ui(open_ui(cluster, "job"))

    def workers():
        return [it["worker"] for it in cluster.run_json("job", "job")["status"]["gang"]]

    assert workers() == ["w1", "w2"]
    cluster.kill_last_host("job")
    wait_until("the replacement", lambda: workers() == ["w1", "w3"])
    (folder / "resume").touch()

    status = cluster.wait_for_phase("command", "job", "succeeded")
    assert (status["generation"], status["restarts"]) == (1, 0), status
    return cluster.logs("job")


@contextlib.contextmanager
def offline_hosts(**options):
    """Yields three hosts, and then checks that nothing has tried to reach another."""
    go_offline()
    with SeparateHosts(program, folder, 3, **options) as cluster:
        attempts = count_outbound_attempts()
        yield cluster
        assert count_outbound_attempts() == attempts


def spark_example():
    with offline_hosts() as cluster:
        shutil.copy(SPARK_EXAMPLES / "wordcount.py", write_code())
        s3 = s3_client(cluster)
        s3.put_object(Bucket="cohort", Key="words.txt", Body=b"to be\nor not to be\n")
        output = output_of(
            cluster, "spark", "spark-submit", "wordcount.py", "s3://cohort/words.txt"
        )
        assert "be: 2" in output and "not: 1" in output, output


def spark():
    def check_ui(get):
        assert 'href="/apps/job/stages/"' in get("jobs/")
        [application] = json.loads(get("api/v1/applications"))
        assert len(json.loads(get(f"api/v1/applications/{application['id']}/executors"))) == 3

    with offline_hosts(worker_lease=SHORT_LEASE) as cluster:
        write_code(job=PAUSE + SPARK_SQL)
        assert f"total {TOTAL}" in survive_a_lost_host(cluster, "spark", check_ui)


def ray_example():
    with offline_hosts() as cluster:
        shutil.copy(RAY_EXAMPLES / "tune_basic_example.py", write_code())
        home = ["--env", f"HOME={folder}"]
        output = output_of(cluster, "ray", *home, "python", "tune_basic_example.py", "--smoke-test")
        assert "Best hyperparameters found were" in output, output


def ray_engine():
    def check_ui(get):
        assert "Ray Dashboard" in get("")
        assert json.loads(get("api/v0/nodes"))["data"]["result"]["total"] == 2

    with offline_hosts(worker_lease=SHORT_LEASE) as cluster:
        write_code(job=PAUSE + RAY_DATA)
        logs = survive_a_lost_host(cluster, "ray", check_ui)
        assert "nodes 2" in logs and f"total {TOTAL} {TOTAL}" in logs, logs


START_SPARK = """
import os
from pyspark.sql import SparkSession
spark = SparkSession.builder.getOrCreate()
"""
FAILS = "spark.sparkContext.parallelize([0]).map(lambda x: 1 / x).collect()"
STRAYS = "spark.range(99, numPartitions=8).write.csv(os.environ['CLUSTER_OUTPUT_DIR'] + '/rows')"
FILLS = "spark.range(10**7).selectExpr('uuid()').repartition(2).write.save(format='noop', mode='append')"


def last_line(cluster, *arguments):
    result = run_on(cluster, "spark", *arguments)
    assert result.returncode != 0, result.stdout
    return result.stdout.splitlines()[-1]


def bad_settings():
    write_code()
    with SeparateHosts(program, folder, 2) as cluster:
        without_java = last_line(cluster, "-e", "JAVA_HOME=/none", "true")
        assert "apt install default-jre-headless" in without_java

        with_little_memory = last_line(cluster, "--memory=1GiB", "true")
        assert "Spark needs 1,536 MiB: raise --memory" in with_little_memory


def last_line_of_spark_job(statement):
    """Runs the statement on two hosts that share a disk of 50 MB."""
    write_code(job=START_SPARK + statement)
    small_disk = folder / "small"
    small_disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=50m", "none", small_disk], check=True)

    with SeparateHosts(program, small_disk, 2) as cluster:
        return last_line(cluster, "python", "job.py")


def failing_task():
    assert last_line_of_spark_job(FAILS).endswith("ZeroDivisionError: division by zero")


def unshared_output():
    assert "which the other hosts do not share" in last_line_of_spark_job(STRAYS)


def full_disk():
    assert "disk for shuffle files is full" in last_line_of_spark_job(FILLS)


# Tries each port on which the engine listens, as Spark's and Ray's clients and as a browser would.
INTRUDER = """
import json, os, subprocess, sys, urllib.error, urllib.request
engine, address, *ports = sys.argv[1:]
for port in ports:
    for path in ("", "json/", "api/jobs/", "v1/submissions/status/x"):
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=2) as response:
                if b"<div id=\\"root\\">" not in response.read():
                    print("open", port, path)
        except Exception:
            pass

script = f"import ray; ray.init('{address}')"
if engine == "spark":
    script = f"import pyspark; pyspark.SparkContext('{address}', 'x').range(1).count()"
try:
    code = subprocess.run([sys.executable, "-c", script], capture_output=True, timeout=25).returncode
except subprocess.TimeoutExpired:
    code = "timeout"
print("submission", "accepted" if code == 0 else "refused")
"""
VICTIM = """
import os, sys
if sys.argv[1] == "ray":
    import ray
    assert ray.get(ray.remote(lambda: 3).remote()) == 3
    print("address", os.environ["RAY_ADDRESS"])
else:
    import pyspark
    context = pyspark.SparkContext()
    assert context.range(3).count() == 3
    print("address", context.master)
pause()
"""


def listening_ports():
    rows = [
        it.split()
        for name in ("tcp", "tcp6")
        for it in Path("/proc/net", name).read_text().splitlines()
    ]
    return {str(int(row[1].rpartition(":")[2], 16)) for row in rows if row[3] == "0A"}


def outsiders():
    """The intruder is a command of another project, on the same hosts."""
    code = write_code(victim=PAUSE + VICTIM, intruder=INTRUDER)
    go_offline()
    share_python()
    with SeparateHosts(program, folder, 3) as cluster:
        cluster.run("project", "add", "other")
        turn_on_strict_roles(cluster)
        cluster_ports = listening_ports()

        for engine in ("spark", "ray"):
            output_of(cluster, engine, "--detach", "--name", engine, "python", "victim.py", engine)
            cluster.wait_for_log(engine, "paused")
            address = re.search(r"address (\S+)", cluster.logs(engine))[1]

            ports = listening_ports() - cluster_ports
            run = ["--project=other", "run", "--cpus=1", "--env=SPARK_LOCAL_IP=127.0.0.1"]
            output = cluster.run(*run, "python", "intruder.py", engine, address, *ports, cwd=code)
            assert output == "submission refused\n", output
            cluster.run("stop", engine)
            cluster.wait_for_phase("command", engine, "stopped")


FLOW = """
target = "label"
source.uri = "s3://generated/sales.csv"
steps = [
    { type = "drop", columns = ["code"] },
    { type = "duplicates", columns = ["id"] },
    { type = "fill", columns = ["price"], method = "mean" },
    { type = "scale", columns = ["price"] },
    { type = "sort", columns = ["town", "price"] },
    { type = "encode", columns = ["town"], method = "ordinal" },
    { type = "split", method = "stratified" },
]
"""


def partitioned_flow():
    source = folder / "sales.csv"
    duckdb.sql(
        "COPY (SELECT range % 900000 AS id, nullif(hash(range) % 1000, 0) / 7 AS price, 't' || range % 13 AS town, "
        "range % 3 = 0 AS label, 1.7e9::BIGINT + range AS at, md5(range::VARCHAR) || repeat('x', 300) AS code "
        f"FROM range(1000000)) TO '{source}'"
    )
    (folder / "flow.toml").write_text(FLOW)

    with SeparateHosts(program, folder, 3, has_bucket=True) as cluster:
        cluster.objects["sales.csv"] = file_object(source)
        options = ["--ranks=3", "--memory=2GiB", "--output=three", "--name=three", "--detach"]
        cluster.run("flow", "run", "flow.toml", *options)
        cluster.wait_for_log("three", "step 2")
        shares = [it.sent_bytes / source.stat().st_size for it in cluster.servers.values()]
        assert max(shares) <= 0.5, shares

        cluster.kill_last_executor("three")
        assert cluster.wait_for_phase("command", "three", "succeeded")["restarts"] == 0
        cluster.run("flow", "run", "flow.toml", "--output=one")
        for name in ("train.csv", "test.csv"):
            assert (folder / "three" / name).read_bytes() == (folder / "one" / name).read_bytes()

        refusal = cluster.try_run(
            "flow",
            "run",
            "flow.toml",
            "--ranks=3",
            "--set",
            'steps=[{type="sql",query="FROM data"}]',
        )
        assert "step 1 (sql) cannot be split among ranks" in refusal.stderr, refusal


def partitioned_join():
    duckdb.sql(
        f"COPY (SELECT range % 50 AS id, 1.7e9::BIGINT + range AS at, range AS v FROM range(2000)) TO '{folder}/events.csv'"
    )
    duckdb.sql(
        f"COPY (SELECT range % 60 AS id, 1.7e9::BIGINT + range AS at FROM range(3000)) TO '{folder}/labels.csv'"
    )

    share_python()
    with SeparateHosts(program, folder, 2) as cluster:
        turn_on_strict_roles(cluster)
        cluster.env["COHORT_KEY"] = cluster.run("key", "create", "--user=ada").strip()
        s3 = s3_client(cluster)
        for name in ("events.csv", "labels.csv"):
            s3.upload_file(folder / name, "cohort", f"projects/default/{name}")

        prefix = "s3://cohort/projects/default"
        source = f"--from={prefix}/events.csv"
        cluster.run("features", "create", "g", source, "--id=id", "--time=at")
        results = []
        for ranks in (1, 2):
            options = ["--features=g", "--time=at", f"--ranks={ranks}"]
            output = f"--output={prefix}/{ranks}.csv"
            cluster.run("features", "join", f"{prefix}/labels.csv", *options, output)
            response = s3.get_object(Bucket="cohort", Key=f"projects/default/{ranks}.csv")
            results.append(response["Body"].read().decode())

        assert results[0] == results[1]
        assert "\n7,1700000067,57\n" in results[1]


globals()[sys.argv[3]]()
