"""Tests the `sitecustomize` hook of jobs and `cluster env`, with mocks for botocore and the SageMaker SDK."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
ROLE = "arn:aws:iam::000000000000:role/cohort"
CLUSTER_URL = "http://127.0.0.1:1"
AWS_STS_URL = "https://sts.amazonaws.com"
CREATE_STS_CLIENT = f"botocore.session.Session().create_client('sts', endpoint_url={AWS_STS_URL!r})"
MOCK_LIBRARIES = {
    "botocore/__init__.py": "",
    "botocore/session.py": "class Session:\n def create_client(self, _, endpoint_url): return endpoint_url",
    "sagemaker/__init__.py": "",
    "sagemaker/session.py": f"import botocore.session\ndef sts(): return {CREATE_STS_CLIENT}\ndef get_execution_role(): 1/0",
    "sagemaker/estimator.py": "import os\ndef forwards(): return bool(os.environ.get('MLFLOW_TRACKING_URI'))",
    "sagemaker/config/config_schema.py": "SAGEMAKER_PYTHON_SDK_CONFIG_SCHEMA = known = {}",
    "copy/_cohort/__init__.py": "",
    "copy/_cohort/torch/__init__.py": "",
    "copy/_cohort/recover/__init__.py": "def install(): print('installed')",
}


def run_python(folder, hooks, code, *options, user_hook=None, **variables):
    """Runs `code`. Returns its stdout, split into words, and its stderr.

    `hooks` lists the hook folders that precede the user's folder on PYTHONPATH. The folder `job` stands for the
    hook that a worker installs. `user_hook` is the user's own sitecustomize.py.
    """
    for name in hooks:
        (folder / name).mkdir()
        shutil.copy(ROOT / "frontends/sagemaker/src/sdk.py", folder / name / "sitecustomize.py")
    if "job" in hooks:
        shutil.copy(ROOT / "python/cohort/local_rank.py", folder / "job/cohort_local_rank.py")
        (folder / "job/cohort_package").write_text(str(folder / "user/copy"))
    for path, text in (
        MOCK_LIBRARIES | ({"sitecustomize.py": user_hook} if user_hook else {})
    ).items():
        (folder / "user" / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / "user" / path).write_text(text)

    variables["PYTHONPATH"] = ":".join(str(folder / name) for name in [*hooks, "user"])
    command = [sys.executable, *options, "-c", code]
    result = subprocess.run(command, env=variables, capture_output=True, text=True, check=True)
    return result.stdout.split(), result.stderr


@pytest.mark.parametrize("hooks", [["job"], ["shell"], ["shell", "job"], ["job", "one", "two"]])
def test_a_user_sitecustomize_is_loaded_once_and_keeps_its_name(tmp_path, hooks):
    code = "import sitecustomize; print(sitecustomize.NAME)"
    user_hook = "NAME = 'mine'; print('loaded')"
    assert run_python(tmp_path, hooks, code, user_hook=user_hook) == (["loaded", "mine"], "")


def test_an_error_in_a_user_sitecustomize_is_reported(tmp_path):
    assert "'absent'" in run_python(tmp_path, ["job"], "", user_hook="import absent")[1]


@pytest.mark.parametrize("option", ["-I", "-E", "-S", "-Werror"])
def test_python_starts_with_any_option(tmp_path, option):
    assert run_python(tmp_path, ["job"], "print(1)", option, COHORT_UNLAUNCHED="1") == (["1"], "")


@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"},
        {"AWS_PROFILE": "own"},
        {"AWS_ENDPOINT_URL_STS": CLUSTER_URL},
        {"AWS_ENDPOINT_URL": "https://s3.amazonaws.com"},
        {"AWS_ENDPOINT_URL": CLUSTER_URL},
    ],
)
def test_the_role_is_resolved_locally_with_a_warning_if_guessed(tmp_path, variables):
    code = "import sagemaker.session as it; print(it.get_execution_role())"
    output, stderr = run_python(tmp_path, ["job"], code, **variables)
    assert output == [ROLE]
    assert ("asks nobody" in stderr) == (variables.get("AWS_ENDPOINT_URL") != CLUSTER_URL)


@pytest.mark.parametrize(
    ("hooks", "endpoint", "expected"),
    [
        (["job"], CLUSTER_URL, [CLUSTER_URL, AWS_STS_URL]),
        (["job"], "", [AWS_STS_URL, AWS_STS_URL]),
        (["shell", "job"], CLUSTER_URL, [CLUSTER_URL, CLUSTER_URL]),
    ],
)
def test_a_job_keeps_its_explicit_endpoint_url(tmp_path, hooks, endpoint, expected):
    code = f"import botocore.session, sagemaker.session as it; print(it.sts(), {CREATE_STS_CLIENT})"
    assert run_python(tmp_path, hooks, code, AWS_ENDPOINT_URL=endpoint) == (expected, "")


@pytest.mark.parametrize(("server", "expected"), [(CLUSTER_URL, "False"), ("http://other", "True")])
def test_the_sdk_forwards_a_job_only_to_an_external_mlflow_server(tmp_path, server, expected):
    code = "import sagemaker.estimator as it; print(it.forwards())"
    variables = {"AWS_ENDPOINT_URL": CLUSTER_URL, "MLFLOW_TRACKING_URI": server}
    assert run_python(tmp_path, ["shell"], code, **variables) == ([expected], "")


def test_an_older_sdk_accepts_our_settings(tmp_path):
    path = "".join(f"['properties'][{key!r}]" for key in ("SageMaker", "PythonSDK", "Modules"))
    code = f"from sagemaker.config.config_schema import known; print(*known{path}['properties'])"
    assert run_python(tmp_path, ["shell"], code) == (["Session", "TelemetryOptOut"], "")


def test_a_job_finds_the_package_and_recovers_only_if_asked(tmp_path):
    code = (
        "import sys; print('_cohort' in sys.modules); import cohort.torch as it; print(it.__name__)"
    )
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()

    assert run_python(tmp_path / "a", ["job"], code) == (["False", "cohort.torch"], "")
    output = run_python(tmp_path / "b", ["shell", "job"], code, COHORT_RECOVER="1")
    assert output == (["installed", "True", "cohort.torch"], "")


@pytest.mark.parametrize("user_module", ["cohort.py", "cohort/__init__.py", "cohort/part.py"])
def test_a_user_module_that_shadows_cohort_is_named_in_the_error(tmp_path, user_module):
    (tmp_path / "user" / user_module).parent.mkdir(parents=True)
    (tmp_path / "user" / user_module).touch()
    with pytest.raises(subprocess.CalledProcessError) as error:
        run_python(tmp_path, ["job"], "import cohort.torch")
    assert error.value.stderr.splitlines()[-1].startswith(f"cluster: `{tmp_path}/user/cohort")
