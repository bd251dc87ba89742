"""With `ShardedByS3Key`, a fork sees other input files than the fork server did, under the same path."""

import contextlib

import pytest

from cohort.warm.files import FileEffects


@pytest.mark.parametrize(
    ("name", "starts_cold"), [("0.csv", True), ("1.csv", True), ("settings.json", False)]
)
def test_only_an_import_that_depends_on_the_shard_starts_cold(tmp_path, name, starts_cold):
    (tmp_path / "0.csv").write_text("1,2")
    (tmp_path / "settings.json").write_text("{}")
    path = tmp_path / name

    effects = FileEffects()
    with effects.track(), contextlib.suppress(FileNotFoundError), open(path) as file:
        file.read()
    assert not effects.find_changed_input()

    # The second instance has the other shard.
    (tmp_path / "0.csv").rename(tmp_path / "1.csv")
    assert effects.find_changed_input() == (str(path) if starts_cold else "")
