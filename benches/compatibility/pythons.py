#!/usr/bin/env python3
"""Tests Cohort on hosts that have a single Python and no compiler.

Runs the churn example with its monitor, a flow, and SageMaker's scikit-learn and XGBoost estimators, each through
to a prediction. `--case` also offers LightGBM, CatBoost, a notebook and the image classifier, which installs 5 GB.

Needs the package index and micromamba, which installs conda-forge's Pythons. `--sdk` names a Python with version 2
of the SageMaker SDK. Exits with 1 on any failure.
"""

import argparse
import json
import os
import shutil
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster

# The only tools on the simulated host besides Python.
SYSTEM_TOOLS = ("sh", "bash", "env", "cat", "uname", "dirname", "realpath")
DEFAULT_CASES = ["churn", "monitor", "flow", "scikit-learn", "xgboost"]
OPTIONAL_CASES = ["lightgbm", "catboost", "notebook", "images"]
ESTIMATOR_SCRIPT = """
import csv, sys, sagemaker
from sagemaker.inputs import TrainingInput
from sagemaker.serializers import CSVSerializer
from sagemaker.sklearn import SKLearn

session = sagemaker.Session()
common = {"role": "arn:aws:iam::000000000000:role/cohort", "instance_type": "ml.m5.large"}
rows = [[5.1, 3.5, 1.4, 0.2], [6.7, 3.0, 5.2, 2.3]]
if sys.argv[1] == "scikit-learn":
    estimator = SKLearn("sklearn/train.py", framework_version="1.2-1", **common)
    estimator.fit({"train": session.upload_data("sklearn/iris.csv", key_prefix="iris")})
    predictor = estimator.deploy(1, "ml.m5.large")
    assert list(predictor.predict(rows)) == ["setosa", "virginica"]
else:
    with open("sklearn/iris.csv") as file, open("numbers.csv", "w") as numbers:
        for *values, kind in list(csv.reader(file))[1:]:
            print(int(kind == "virginica"), *values, sep=",", file=numbers)
    image = sagemaker.image_uris.retrieve("xgboost", "us-east-1", "1.7-1")
    given = {"objective": "binary:logistic", "num_round": 10}
    estimator = sagemaker.estimator.Estimator(image, instance_count=1, hyperparameters=given, **common)
    data = session.upload_data("numbers.csv", key_prefix="numbers")
    estimator.fit({"train": TrainingInput(data, content_type="text/csv")})
    predictor = estimator.deploy(1, "ml.m5.large", serializer=CSVSerializer())
    answers = predictor.predict(rows).decode().replace(",", " ").split()
    assert [round(float(it)) for it in answers] == [0, 1], answers
predictor.delete_endpoint()
"""


class MinimalHost:
    """A cluster that finds only one Python, and neither uv nor a compiler."""

    def __init__(self, program: str, python: Path, folder: Path, sdk: str) -> None:
        self.program = program
        self.folder = folder
        self.sdk = sdk
        (folder / "bin").mkdir()
        (folder / "bin/python3").symlink_to(python)
        (folder / "bin/cluster").symlink_to(program)
        for name in SYSTEM_TOOLS:
            (folder / "bin" / name).symlink_to(shutil.which(name) or name)

        index = os.environ.get("UV_DEFAULT_INDEX", "https://pypi.org/simple")
        inherited_variables = (
            "SSL_CERT_FILE",
            "PIP_CERT",
            "HTTPS_PROXY",
            "https_proxy",
            "USER",
            "LANG",
        )
        self.variables = {
            name: os.environ[name] for name in inherited_variables if name in os.environ
        } | {
            "PATH": str(folder / "bin"),
            "HOME": str(folder),
            "COHORT_DIR": str(folder / "cluster"),
            # Stops uv from downloading another Python.
            "COHORT_OFFLINE": "1",
            "UV_DEFAULT_INDEX": index,
            "UV_CACHE_DIR": os.environ.get("UV_CACHE_DIR", str(Path.home() / ".cache/uv")),
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def run(self, *command: str, at: str = "", more: dict[str, str] | None = None) -> str:
        variables = self.variables | (more or {})
        result = subprocess.run(
            command,
            cwd=self.folder / at,
            env=variables,
            capture_output=True,
            text=True,
            check=False,
        )
        if result.returncode:
            raise RuntimeError(f"{command[:3]}: {result.stdout[-2000:]}{result.stderr[-2000:]}")
        return result.stdout

    def cluster(self, line: str, at: str = "") -> str:
        return self.run(self.program, *line.split(), at=at)

    def churn(self) -> None:
        self.cluster("example churn")
        self.cluster("pipeline run pipeline.toml --param trials=4 --param least_auc=0.9", "churn")
        assert 0 <= float(self.cluster("predict churn --input customer.csv", "churn")) <= 1

    def monitor(self) -> None:
        base_url = json.loads(self.cluster("--json env"))["AWS_ENDPOINT_URL"]
        url = f"{base_url}/endpoints/churn/invocations"
        self.run("python3", "traffic.py", "--url", url, "--rate", "500", at="churn")
        verdict = self.cluster("monitor run churn")
        assert "no violations" in verdict.lower(), verdict
        self.cluster("stop churn")

    def flow(self) -> None:
        self.cluster("example flow")
        self.cluster("flow run flow.toml --output tables", "flow")
        self.cluster("submit job.toml --follow", "flow")
        self.cluster("combine customers leaving --name churn-raw", "flow")
        self.cluster("deploy churn-raw", "flow")

        prediction = self.cluster("predict churn-raw --input customer.csv", "flow")
        assert any(it.isdigit() for it in prediction), prediction
        self.cluster("stop churn-raw")

    def estimator(self, name: str) -> None:
        if not (self.folder / "sklearn").exists():
            self.cluster("example sklearn")
        self.run(
            "sh", "-c", 'eval "$(cluster env)" && "$@"', "-", self.sdk, "-c", ESTIMATOR_SCRIPT, name
        )

    def algorithm(self, name: str, data: str, settings: str, request: str) -> str:
        """Trains and deploys a built-in algorithm, and returns its response to `request`."""
        (self.folder / "job.toml").write_text(
            f'name = "{name}"\nalgorithm = "{name}"\nchannels.train.uri = "{data}"\n'
            f"hyperparameters = {{ {settings} }}"
        )

        self.cluster("submit job.toml --follow")
        self.cluster(f"deploy {name}")
        prediction = self.cluster(f"predict {name} --input {request}")
        self.cluster(f"stop {name}")
        return prediction

    def run_tree_algorithm(self, name: str) -> None:
        rows = (f"{it},{'abc'[it % 3]},{'late' if it > 99 else 'early'}\n" for it in range(200))
        (self.folder / "days.csv").write_text("day,kind,when\n" + "".join(rows))
        (self.folder / "day.csv").write_text("day,kind\n170,a\n")
        prediction = self.algorithm(name, "days.csv", 'label = "when"', "day.csv")
        assert "late" in prediction, prediction

    def images(self) -> None:
        # Bitmaps of 32 by 32 pixels in one colour.
        bmp_header = struct.pack("<2s3II2iHH6I", b"BM", 3126, 0, 54, 40, 32, 32, 1, 24, *[0] * 6)
        for level in range(200, 216):
            for name, pixel in {"blue": [level, 0, 0], "red": [0, 0, level]}.items():
                path = self.folder / f"colours/{name}/{level}.bmp"
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(bmp_header + bytes(pixel) * 1024)

        settings = 'num_layers = 18, image_shape = "3,32,32", epochs = 8, mini_batch_size = 8'
        settings += ', pretrained_model = "", use_pretrained_model = 0'
        prediction = self.algorithm(
            "image-classification", "colours/", settings, "colours/red/200.bmp"
        )
        assert any(it.isdigit() for it in prediction), prediction

    def notebook(self) -> None:
        code = "import six; print(six.__version__)"
        cell = {"cell_type": "code", "source": code, "metadata": {}, "outputs": []}
        cells = [cell | {"execution_count": None}]
        notebook = {"cells": cells, "metadata": {}, "nbformat": 4, "nbformat_minor": 4}

        (self.folder / "book").mkdir()
        (self.folder / "book/six.ipynb").write_text(json.dumps(notebook))
        (self.folder / "book/requirements.txt").write_text("six==1.16.0")

        assert "1.16.0" in self.cluster("run --requirements requirements.txt six.ipynb", "book")
        assert "http://" in self.cluster("notebook lab --print")
        self.cluster("stop lab")

    def case(self, name: str) -> None:
        if name in ("scikit-learn", "xgboost"):
            self.estimator(name)
        elif name in ("lightgbm", "catboost"):
            self.run_tree_algorithm(name)
        else:
            # Every other case is a method of the same name.
            getattr(self, name)()

    def check(self, version: str, cases: list[str]) -> bool:
        has_passed = True
        settings = "coordinator.refuse_ignored_protections = false\n"
        (self.folder / "cluster.toml").write_text(settings)
        with Cluster(self.program, self.folder).up("--slots=6", env=self.variables):
            for name in cases:
                started_at = time.monotonic()
                result = "passed"
                try:
                    self.case(name)
                except (RuntimeError, AssertionError, LookupError, ValueError) as error:
                    has_passed = False
                    result = f"FAILED: {error}"
                seconds = time.monotonic() - started_at
                print(f"Python {version}, {name}, {seconds:.0f} s: {result}", flush=True)
        return has_passed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.abspath, help="the path of the program")
    parser.add_argument("--python", nargs="+", default=["3.10", "3.12", "3.13"])
    parser.add_argument(
        "--case", nargs="+", default=DEFAULT_CASES, choices=DEFAULT_CASES + OPTIONAL_CASES
    )
    parser.add_argument("--sdk", type=os.path.abspath, default=sys.executable)
    parser.add_argument("--keep", type=Path, help="a folder that keeps the Pythons for later runs")
    args = parser.parse_args()

    results = []
    for version in args.python:
        with tempfile.TemporaryDirectory(prefix="cohort-pythons.") as folder:
            prefix = (args.keep or Path(folder)).absolute() / version
            if not prefix.exists():
                create_command = [
                    "micromamba",
                    "create",
                    "-y",
                    "-q",
                    "-c",
                    "conda-forge",
                    "-p",
                    str(prefix),
                ]
                subprocess.run([*create_command, f"python={version}"], check=True)
            host = MinimalHost(args.cluster, prefix / "bin/python3", Path(folder), args.sdk)
            results.append(host.check(version, args.case))
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
