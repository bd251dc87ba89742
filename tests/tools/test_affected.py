from pathlib import Path

import affected
import pytest


@pytest.fixture(scope="module")
def find():
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(Path(__file__).parents[2])
        crates = affected.read_crates()
        workspace = affected.read_workspace(crates)
    return lambda *paths: affected.find_affected(list(paths), workspace)


def test_a_kernel_affects_training_and_no_frontend(find):
    found = find("compute/ops/src/gpu/rotary.cu")
    assert found.packages == {"cohort-ops"}
    assert "determinism" in found.modules
    assert not found.modules & {"console", "sagemaker"}
    assert not found.tools & {"browser", "lints"}


def test_a_nested_crate_is_not_its_parent(find):
    assert find("coordinator/core/src/lib.rs").packages == {"cohort-coordinator-core"}


def test_a_file_outside_every_area_affects_every_module(find):
    for path in ["store/src/lib.rs", "tests/cluster/common/mod.rs", "a-new-folder/file"]:
        assert find(path).modules >= {"console", "recovery", "releases", "sagemaker"}


def test_the_lock_file_affects_every_crate(find):
    assert find("Cargo.lock").packages >= {"cohort", "cohort-ops", "cohort-console"}


def test_a_changed_test_affects_itself_and_its_users(find):
    assert find("tests/cluster/crates.rs").modules == {"crates"}
    assert find("tests/cluster/documents.rs").modules >= {"crates", "documents"}
    assert find("worker/tests/worker/main.rs") == affected.Affected({"cohort-worker"})


def test_python_needs_its_tools_and_no_crate(find):
    found = find("python/cohort/warm/__init__.py")
    assert found == affected.Affected(
        set(), {"warm"}, {"lints", "mlflow", "moto", "pytest", "rights"}
    )


def test_nothing_changed(find):
    assert affected.test_filter(find()) == ""
