"""The documents that `benches/all` writes, from made-up results."""

import json
import re
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
sys.path.append(str(ROOT / "benches"))

from results import Row
from suite import Refused, document
from suite.parts import PARTS

# The rows whose figures other pages repeat.
NAMES = {
    "restarts": ["a script with DDP", "`cohort.torch` with a spare"],
    "flows": ["flights as CSV"],
    "features": ["reads at the leader"],
}


def made_up(rounds: int = 3, **facts: object) -> dict:
    def rows(part: str) -> list[Row]:
        if part == "automl":
            ranks = {"Cohort": 1.25, "FLAML": 3.0, "AutoGluon": 1.75}
            return [Row("mean rank", "", [1.25], scores=ranks), Row("most behind", "%", [4.0])]
        unit = "tokens/s" if part in ("gpt", "llama") else "s"
        ours, theirs = [2.0, 4.0, 5.0][:rounds], [8.0, 8.0, 40.0][:rounds]
        return [Row(it, unit, ours, "a peer", theirs, at_least=1) for it in NAMES.get(part, [part])]

    parts = {
        it.name: {"command": it.real, "date": "2000-01-01", "rows": [*map(asdict, rows(it.name))]}
        for it in PARTS
    }
    about = {"processor": "Intel 4004", "machine": "2 cores", "commit": "abc", "is_trial": False}
    return about | {"peers": {"torch": "1"}, "parts": parts} | facts


def test_rates_and_costs_become_ratios_that_favour_cohort() -> None:
    files = document.render(made_up())
    page, readme = files[document.PAGE], files[Path("README.md")]
    assert "| recovery | 4.00 (2.00–5.00) | 8.00 (8.00–40.0) | **4.00** (2.00–8.00) | ≥ 1 |" in page
    assert "| **0.250** (0.125–0.500) | **≥ 1, missed** |" in page
    assert "Cohort misses 2 of" in page
    assert "A small GPT trains 0.25 times as fast as with PyTorch on an Intel 4004," in readme
    assert "training continues after about 4.0 s; torchrun needs about 8.0 s." in readme


def test_every_link_finds_its_heading_in_a_new_page() -> None:
    headings = re.findall(r"(?m)^#+ (.*)", document.render(made_up())[document.PAGE])
    anchors = {re.sub(r"[^\w-]", "", it.lower().replace(" ", "-")) for it in headings}
    pages = "".join(it.read_text() for it in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
    linked = set(re.findall(r"benchmarks\.md#([\w-]+)", pages))
    assert linked and linked <= anchors


@pytest.mark.parametrize(
    "measured, reason",
    [
        (made_up(is_trial=True), "a trial"),
        (made_up(commit="debug build"), "a development build"),
        (made_up(rounds=2), "too few rounds"),
        (made_up(machine="word " * 4000), "expected at most 4000"),
    ],
)
def test_unfit_results_are_refused(measured, reason, monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(document, "ROOT", tmp_path)
    with pytest.raises(Refused, match=reason):
        document.write(measured, tmp_path)
    assert not any(tmp_path.iterdir())


def test_a_development_build_is_not_measured(tmp_path: Path) -> None:
    program = tmp_path / "cluster"
    program.write_text("#!/bin/sh\necho 'cluster 0.1.0 (debug build)'\n")
    program.chmod(0o755)
    words = [sys.executable, ROOT / "benches/all", "--program", program, "--cache", tmp_path]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 2 and "is a development build" in done.stderr


def test_the_figures_of_the_documents_are_the_measured_ones() -> None:
    is_written = "benches/all writes this page" in (ROOT / document.PAGE).read_text()
    assert is_written == (ROOT / document.MEASURED).exists()
    if is_written:
        measured = json.loads((ROOT / document.MEASURED).read_text())
        for path, content in document.render(measured).items():
            assert (ROOT / path).read_text() == content, "run benches/all --rewrite"
