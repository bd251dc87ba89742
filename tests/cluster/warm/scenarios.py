"""End-to-end tests of restarts. Usage: scenarios.py CLUSTER FOLDER SCENARIO"""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3] / "benches"))

from harness.cluster import Cluster, wait_until
from harness.hosts import HostCluster, kill_all, process_tree
from python_image import SYSTEM_PYTHON, build_image

PROGRAM = sys.argv[1]
FOLDER = Path(sys.argv[2])
CODE = FOLDER / "code"
PACKAGES = FOLDER / "site-packages"
# A fork server's title replaces its command line, which must be long enough.
PROBE = [SYSTEM_PYTHON, "probe.py", "room-for-the-title"]
NOBODY = 65534
LONG_LEASE = (Path(__file__).parents[1] / "common/long_lease.toml").read_text()


class Job:
    def __init__(self, cluster, name, processes=1):
        self.cluster = cluster
        self.name = name
        self.processes = processes
        self.generation = 1

    def start(self, flags, command, **variables):
        options = [f"--env={name}={value}" for name, value in variables.items()]
        self.cluster.run(
            "run", "-d", "--name", self.name, *flags.split(), *options, "--", *command, cwd=CODE
        )
        return self

    def start_probe(self, flags="", **variables):
        defaults = {"PYTHONPATH": PACKAGES, "LIBRARY_CACHE": FOLDER / f"cache-{self.name}"}
        return self.start(flags, PROBE, **defaults | variables)

    def log(self):
        return self.cluster.run("logs", self.name, check=False, stderr=subprocess.STDOUT)

    def status(self):
        return self.cluster.run_json("job", self.name)["status"]

    def wait_for_log(self, text):
        wait_until(f"`{text}` in the log of {self.name}", lambda: text in self.log())

    def wait_for_end(self):
        wait_until(self.name, lambda: self.status()["phase"] in ("succeeded", "failed", "stopped"))
        return self.status()

    def reports(self):
        """Waits for the reports of the current generation."""

        def read():
            has_failed = self.status()["phase"] == "failed"
            reports = map(json.loads, re.findall(r"report (\{.*\})", self.log()))
            reports = [report for report in reports if report["generation"] == self.generation]
            assert reports or not has_failed, self.log()
            return len(reports) == self.processes and reports

        return wait_until(f"generation {self.generation} of {self.name}", read, 0.5)

    def wait_for_servers(self, count):
        def count_ready():
            titles = []
            for pid in process_tree(os.getpid()):
                with contextlib.suppress(OSError):
                    titles.append(Path(f"/proc/{pid}/cmdline").read_text())
            return sum(title.startswith(f"cohort-warm\0ready\0{self.name}\0") for title in titles)

        self.reports()
        wait_until(f"the fork servers of {self.name}", lambda: count_ready() >= count)

    def restart(self, is_warm=True, servers=1):
        self.wait_for_servers(servers)
        os.kill(self.reports()[0]["pid"], signal.SIGKILL)
        return self.expect_next_generation(is_warm)

    def expect_next_generation(self, is_warm):
        self.generation += 1
        reports = self.reports()
        assert all(report["is_warm"] == is_warm for report in reports), self.log()
        return reports[0]

    def stop(self):
        """Checks that every process gets its SIGTERM."""
        self.cluster.run("stop", self.name)
        self.wait_for_end()
        line = f"generation {self.generation} was stopped"
        assert self.log().count(line) == self.processes, self.log()


@contextlib.contextmanager
def local_cluster(settings="", program=PROGRAM, **popen_options):
    (FOLDER / "cluster.toml").write_text(LONG_LEASE + settings)
    cluster = Cluster(program, FOLDER, "--dir", str(FOLDER / "cluster"))
    with cluster.up("--slots=8", "--config=cluster.toml", **popen_options):
        yield cluster


def mounts(**options):
    can_mount = subprocess.run(["unshare", "-Urm", "true"], user=options.get("user"), check=False)
    if can_mount.returncode:
        return print("SKIPPED: warm restarts in images: this host allows no user namespaces")

    os.environ.update(HOME=str(FOLDER), XDG_CACHE_HOME=str(FOLDER / "cache"))
    build_image(CODE / "image", PACKAGES)
    image_flags = "--image ./image --retries 2"
    image_variables = {"LIBRARY_CACHE": "/cache", "PRIVATE_FILES": "/used"}

    with local_cluster(**options) as cluster:
        image = Job(cluster, "image").start(image_flags, PROBE, **image_variables)
        toolkit = Job(cluster, "toolkit").start(
            f"{image_flags} --sagemaker", ["train"], **image_variables
        )
        instances = Job(cluster, "instances", 2)
        instances.start_probe(
            "--sagemaker --ranks 2",
            LIBRARY_CACHE="/opt/ml/cache",
            PRIVATE_FILES="/opt/ml/input/used",
        )
        greedy = Job(cluster, "greedy").start_probe("--sagemaker --memory 100MiB", BALLAST_MIB=300)

        for job in (image, instances):
            job.restart()
            job.restart()
            job.stop()
        assert image.log().count("descriptor 7 is open") == 3, image.log()

        toolkit.restart()
        greedy.restart()
        assert "memory" in greedy.wait_for_end()["reason"], greedy.status()


def rootless():
    if os.geteuid() != 0:
        return mounts()

    for path in (FOLDER, CODE):
        os.chown(path, NOBODY, NOBODY)
    # That user may be unable to reach the build folder.
    program = shutil.copy(PROGRAM, FOLDER / "program")
    mounts(program=program, user=NOBODY, group=NOBODY, extra_groups=[])


def files():
    settings = FOLDER / "settings"
    late_settings = FOLDER / "late-settings"
    own_packages = shutil.copytree(PACKAGES, FOLDER / "own/site-packages")

    with local_cluster() as cluster:
        edited = Job(cluster, "edited").start_probe(LIBRARY_SETTINGS=settings)
        late = Job(cluster, "late").start_probe(
            LIBRARY_SETTINGS=late_settings, WRITE_BEFORE_IMPORT=late_settings
        )
        installing = Job(cluster, "installing")
        installing.start_probe(PYTHONPATH=own_packages, WRITE_BEFORE_IMPORT=own_packages / "new.py")

        edited.restart()
        settings.write_text("new")
        assert edited.restart(is_warm=False)["settings"] == "new"
        edited.wait_for_log(f"cold start, because {settings} has changed")

        assert late.restart(is_warm=False)["settings"] == "from the script"
        late.wait_for_log(f"restarting cold, because the program has changed {late_settings}")

        installing.restart(is_warm=False)
        installing.wait_for_log("has changed the packages")


def estimator():
    with local_cluster("coordinator.refuse_ignored_protections = false\n") as cluster:
        os.environ.update(cluster.run_json("env"))
        sys.path[:0] = os.environ["PYTHONPATH"].split(":")
        sys.modules.pop("sitecustomize", None)
        __import__("sitecustomize")

        import boto3
        from sagemaker.inputs import TrainingInput
        from sagemaker.sklearn import SKLearn

        s3 = boto3.client("s3", endpoint_url=os.environ["AWS_ENDPOINT_URL"])
        s3.create_bucket(Bucket="mine")
        shards = {"0.csv": "1,2", "1.csv": "3,4"}
        for name, content in shards.items():
            s3.put_object(Bucket="mine", Key=f"shards/{name}", Body=content)
        channel = TrainingInput("s3://mine/shards", distribution="ShardedByS3Key")

        shutil.copytree(PACKAGES, CODE / "site-packages")
        private_folder = Path(f"/var/tmp/{FOLDER.name}-cache")
        SKLearn(
            entry_point="probe.py",
            source_dir=str(CODE),
            role="arn:aws:iam::000000000000:role/cohort",
            framework_version="1.2-1",
            instance_type="ml.m5.large",
            output_path="s3://mine/out",
            environment={
                "COHORT_RECOVER": "1",
                "PYTHONPATH": "/opt/ml/code/site-packages",
                "LIBRARY_CACHE": str(private_folder),
                "PRIVATE_FILES": f"{private_folder}/used /opt/ml/code/used",
            },
        ).fit({"train": channel}, job_name="estimator", wait=False)

        job = Job(cluster, "estimator")
        assert job.restart()["inputs"] == shards
        assert job.restart()["recovers"]
        job.stop()
        assert not private_folder.exists(), "the fork server has written to the host"


def torchrun():
    with local_cluster() as cluster:
        command = [
            str(Path(sys.executable).with_name("torchrun")),
            "--nproc-per-node=2",
            "all_reduce.py",
        ]
        job = Job(cluster, "torchrun", 2).start("--retries 2", command, GLOO_SOCKET_IFNAME="lo")
        job.restart(servers=2)
        job.restart(servers=2)
        job.stop()
        # Each restart has a launcher and two ranks.
        assert job.log().count("cluster: warm start") == 6, job.log()


def standby():
    with HostCluster(PROGRAM, FOLDER, hosts=3, slots=1) as cluster:
        job = Job(cluster, "standby", 2)
        job.start_probe("--ranks 2 --spares 1", MY_TOKEN="not for the store")
        job.wait_for_servers(3)
        assert job.log().count("report {") == 2, job.log()

        [published] = FOLDER.glob("**/warm-imports")
        assert b"not for the store".hex() not in published.read_text()

        kill_all(cluster.host_processes(job.reports()[0]["pid"]))
        job.expect_next_generation(is_warm=True)
        job.stop()


def hardware():
    ecc_error = "CUDA error: uncorrectable ECC error encountered\nCompile with TORCH_USE_CUDA_DSA"
    cases = {
        "exception": (f"raise RuntimeError({ecc_error!r})", "succeeded"),
        "abort": (f"os.write(2, b{ecc_error!r}); os.abort()", "succeeded"),
        "assertion": ("raise RuntimeError('CUDA error: device-side assert triggered')", "failed"),
        "memory": ("raise RuntimeError('CUDA error: out of memory')", "failed"),
    }

    with local_cluster() as cluster:
        for name, (failure, phase) in cases.items():
            script = f"import os\nif os.environ['COHORT_GENERATION'] == '1': {failure}"
            status = Job(cluster, name).start("", [SYSTEM_PYTHON, "-c", script]).wait_for_end()
            assert status["phase"] == phase, status


def saving():
    with local_cluster('[worker]\nstop_timeout = "5s"\n') as cluster:
        for name in ("progressing", "stuck"):
            job = Job(cluster, name).start("", [SYSTEM_PYTHON, "slow_save.py", name])
            job.wait_for_log("training")
            cluster.run("stop", name)
            job.wait_for_end()
            assert ("the save is complete" in job.log()) == (name == "progressing"), job.log()


if __name__ == "__main__":
    if not Path(SYSTEM_PYTHON).exists():
        sys.exit(print(f"SKIPPED: scenarios of restarts: {SYSTEM_PYTHON} is missing"))

    shutil.copytree(Path(__file__).with_name("probe"), CODE)
    (CODE / "site-packages").rename(PACKAGES)
    globals()[sys.argv[3]]()
