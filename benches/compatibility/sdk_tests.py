#!/usr/bin/env python3
"""Runs the SageMaker Python SDK's own light integration tests, unchanged, with a new cluster for each test file.

Usage: benches/compatibility/sdk_tests.py CLUSTER {2,3} CHECKOUT PYTHON RESULTS [-k REGEX] [--jobs N] [--retry]

CHECKOUT is aws/sagemaker-python-sdk at the revision in sdk_tests.toml, outside this project. PYTHON is a Python 3.10
with the SDK of that checkout, pytest-timeout, mock and scikit-learn. Version 2 also needs 'pytest<8', 'setuptools<72',
awslogs, beautifulsoup4, build, contextlib2, fabric, nbformat, pyarrow, pyvis, sagemaker-experiments, stopit and
'xgboost<1.8'. Some tests write into the checkout. The clusters need uv.

Some tests name AWS's hosts, so everything runs in a network namespace that reaches only the package index. The folder
RESULTS gets each test's result and the logs. Running the command again continues with the tests that have no result.
Exits with 1 unless 90 % of the selected tests pass.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import json
import os
import re
import secrets
import signal
import subprocess
import sys
import tempfile
import threading
import tomllib
import urllib.parse
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import confinement
from harness.cluster import Cluster

HERE = Path(__file__).resolve().parent
REGION = "us-west-2"
REQUIRED_SHARE = 0.9
# Some tests ask for several instances, and leave their jobs running.
SLOTS = 16
# These tests only submit a job. Without a package index, their cluster installs no PyTorch.
SUBMIT_ONLY_FOLDER = "/shallow/"
# These tests expect S3 to encrypt every object, as AWS does.
ENCRYPTED_FILE = "tests/integ/test_data_upload.py"
PYPI_INDEX = "https://pypi.org/simple"
PYPI_FILES_HOST = "files.pythonhosted.org"

Result = dict[str, Any]


class Runner:
    def __init__(self, args: argparse.Namespace, proxy_variables: dict[str, str]) -> None:
        self.args = args
        self.proxy_variables = proxy_variables
        self.results_path: Path = args.results / f"version-{args.version}.jsonl"
        self.is_stopping = threading.Event()

    def results(self) -> dict[str, Result]:
        """Returns the latest result of each test."""
        lines = self.results_path.read_text().splitlines() if self.results_path.exists() else []
        return {result["test"]: result for result in map(json.loads, lines)}

    def run_file(self, file: str, names: list[str]) -> None:
        if self.is_stopping.is_set():
            return

        log_name = re.sub(r"\W+", "-", file.replace("tests/integ/", "").removesuffix(".py"))
        log_path = self.args.results / f"{self.args.version}-{log_name}.log"
        earlier_count = self.count_results(file)

        with (
            tempfile.TemporaryDirectory(prefix="sdk-", ignore_cleanup_errors=True) as folder,
            Cluster(self.args.cluster, Path(folder)) as cluster,
            log_path.with_suffix(".cluster.log").open("w") as cluster_log,
        ):
            cluster.env = self.cluster_environment(file, folder)
            cluster.env["COHORT_CONFIG"] = str(write_config(Path(folder), file == ENCRYPTED_FILE))
            cluster.start_local(f"--slots={SLOTS}", stderr=cluster_log)
            environment = cluster.env | cluster.run_json("env") | {"TMPDIR": folder}
            self.run_pytest(file, names, environment, log_path)

        if self.is_stopping.is_set():
            return

        new_counts = self.count_results(file) - earlier_count
        for test in (f"{file}::{name}" for name in names):
            if not new_counts[test]:
                error = f"pytest ended without a result: see {log_path.name}"
                with self.results_path.open("a") as results:
                    print(
                        json.dumps({"test": test, "outcome": "failed", "error": error}),
                        file=results,
                    )

        latest = self.results()
        passed = sum(latest[f"{file}::{name}"]["outcome"] == "passed" for name in names)
        print(f"{passed:3} of {len(names):2} pass in {file}", flush=True)

    def count_results(self, file: str) -> collections.Counter[str]:
        lines = self.results_path.read_text().splitlines() if self.results_path.exists() else []
        tests = (json.loads(line)["test"] for line in lines)
        return collections.Counter(test for test in tests if test.startswith(f"{file}::"))

    def cluster_environment(self, file: str, folder: str) -> dict[str, str]:
        """Returns an environment without the user's own cluster, AWS account or proxies."""
        foreign = re.compile(
            r"AWS_|SAGEMAKER_|COHORT_|UV_DEFAULT_INDEX|PIP_INDEX_URL|.*_PROXY$", re.IGNORECASE
        )
        environment = {name: value for name, value in os.environ.items() if not foreign.match(name)}
        environment |= {
            "COHORT_DIR": f"{folder}/cluster",
            "COHORT_OFFLINE": "1",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "AWS_EC2_METADATA_DISABLED": "true",
            # A remote function needs the client's version of Python on the worker.
            "PATH": f"{environment['PATH']}:{Path(self.args.python).resolve().parent}",
        }
        if SUBMIT_ONLY_FOLDER not in file:
            environment |= self.proxy_variables
            environment |= dict.fromkeys(("UV_DEFAULT_INDEX", "PIP_INDEX_URL"), self.args.index)
        return environment

    def run_pytest(
        self, file: str, names: list[str], environment: dict[str, str], log_path: Path
    ) -> None:
        # Version 3 has a test folder in each of its packages.
        package, _, test_path = file.partition("tests/integ/")
        command = [self.args.python, "-m", "pytest", "-o", "addopts=", "--tb=short", "-v"]
        command += ["-p", "sdk_plugin", "-p", "no:cacheprovider", "-p", "no:rerunfailures"]
        command += [f"--timeout={self.args.timeout}"]
        command += [f"tests/integ/{test_path}::{name}" for name in names]

        environment = environment | {
            "AWS_DEFAULT_REGION": REGION,
            "AWS_REGION": REGION,
            "PATH": f"{Path(self.args.python).parent}:{environment['PATH']}",
            "PYTHONPATH": f"{environment['PYTHONPATH']}:{self.plugin_folder(environment)}",
            "PYTHONPYCACHEPREFIX": str(self.args.results / "bytecode"),
            "SDK_TESTS_FILE": file,
            "SDK_TESTS_RESULTS": str(self.results_path),
        }
        with log_path.open("w") as log:
            process = subprocess.Popen(
                command,
                cwd=self.args.checkout / package,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

        # A test can catch pytest's timeout and carry on, so the whole file has a limit too.
        seconds_left = self.args.timeout * (len(names) + 1)
        while process.poll() is None and seconds_left and not self.is_stopping.wait(1):
            seconds_left -= 1
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def plugin_folder(self, environment: dict[str, str]) -> Path:
        """Returns a folder with only the plugin, so that this folder's scripts shadow no module."""
        folder = Path(environment["TMPDIR"], "plugin")
        folder.mkdir()
        (folder / "sdk_plugin.py").symlink_to(HERE / "sdk_plugin.py")
        return folder


def write_config(folder: Path, is_encrypted: bool) -> Path:
    # The SDK's tests ask for KMS keys and VPCs.
    settings = "[coordinator]\nrefuse_ignored_protections = false\n"
    if is_encrypted:
        key_file = folder / "key"
        key_file.touch(0o600)
        key_file.write_text(secrets.token_hex(32))
        settings += f'[store.encryption]\nkey_file = "{key_file}"\n'

    config = folder / "cluster.toml"
    config.write_text(settings)
    return config


def find_reason(result: Result, known_failures: list[dict[str, str]]) -> str:
    for known in known_failures:
        if re.search(known["test"], result["test"]) and re.search(known["error"], result["error"]):
            return known["reason"]
    return f"{result['outcome']}, unexplained: {result['error'][:300]}"


def print_report(
    tests: list[str], results: dict[str, Result], known_failures: list[dict[str, str]]
) -> int:
    """Prints the other tests by reason, and returns the number of tests that pass."""
    tests_by_reason = collections.defaultdict(list)
    for test in tests:
        if test not in results:
            tests_by_reason["not run"].append(test)
        elif results[test]["outcome"] != "passed":
            tests_by_reason[find_reason(results[test], known_failures)].append(test)

    for reason, failed in sorted(tests_by_reason.items(), key=lambda item: -len(item[1])):
        print(f"{len(failed):3} {reason}")
        if reason != "not run":
            print("".join(f"      {test}\n" for test in failed), end="")

    passed = len(tests) - sum(map(len, tests_by_reason.values()))
    print(f"{passed} of {len(tests)} tests pass ({passed / len(tests):.1%})")
    return passed


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("cluster", type=os.path.realpath)
    parser.add_argument("version", choices=["2", "3"])
    parser.add_argument("checkout", type=lambda path: Path(path).absolute())
    parser.add_argument("python", type=os.path.abspath)
    parser.add_argument("results", type=lambda path: Path(path).absolute())
    parser.add_argument(
        "-k", default="", help="selects the tests whose FILE::NAME matches this pattern"
    )
    parser.add_argument("--jobs", type=int, default=1, help="the number of files that run at once")
    parser.add_argument("--timeout", type=int, default=900, help="the seconds for each test")
    parser.add_argument(
        "--retry", action="store_true", help="runs the tests again that have not passed"
    )
    parser.add_argument("--report", action="store_true", help="only prints the results so far")
    parser.add_argument(
        "--index", default=PYPI_INDEX, help="the HTTPS address of the package index"
    )
    return parser.parse_args()


def main() -> None:
    args = parse_arguments()
    index_host = urllib.parse.urlsplit(args.index).hostname or ""
    runner = Runner(args, confinement.enter([index_host, PYPI_FILES_HOST]))

    suite = tomllib.loads((HERE / "sdk_tests.toml").read_text())
    files = suite["version"][args.version]["tests"]
    tests = [f"{file}::{name}" for file, names in files.items() for name in names]
    tests = [test for test in tests if re.search(args.k, test)]
    if not tests:
        sys.exit(f"no test matches {args.k}")

    args.results.mkdir(parents=True, exist_ok=True)
    results = runner.results()
    pending = collections.defaultdict(list)
    for test in [] if args.report else tests:
        if test not in results or (args.retry and results[test]["outcome"] != "passed"):
            file, _, name = test.partition("::")
            pending[file].append(name)

    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, lambda *_: runner.is_stopping.set())
    with concurrent.futures.ThreadPoolExecutor(args.jobs) as pool:
        runs = [pool.submit(runner.run_file, file, names) for file, names in pending.items()]
    for run in runs:
        run.result()

    passed = print_report(tests, runner.results(), suite.get("known_failures", []))
    sys.exit(passed < REQUIRED_SHARE * len(tests))


if __name__ == "__main__":
    main()
