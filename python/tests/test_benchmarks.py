"""Tests the documents that `benches/all` generates, using fake results."""

import json
import random
import re
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
sys.path.append(str(ROOT / "benches"))

from results import Row
from speed import automl_ties
from suite import SuiteError, document
from suite.parts import PARTS

# The rows whose figures are quoted on other pages.
QUOTED_ROW_NAMES = {
    "restarts": ["a script with DDP", "`cohort.torch` with a spare"],
    "flows": ["flights as CSV"],
    "features": ["reads at the leader"],
}


def fake_results(rounds: int = 3, **overrides: object) -> dict:
    def rows(part: str) -> list[Row]:
        if part == "automl":
            ranks = {"Cohort": 1.25, "FLAML": 3.0, "AutoGluon": 1.75}
            outcomes = [
                Row(f"{outcome} {peer}", "tables", [5])
                for outcome in ("better than", "tied with", "worse than")
                for peer in ("AutoGluon", "FLAML")
            ]
            rank = Row("mean rank", "", [1.25], scores=ranks)
            return [rank, *outcomes, Row("most behind", "%", [4.0])]

        unit = "tokens/s" if part in ("gpt", "llama") else "s"
        cohort_values = [2.0, 4.0, 5.0][:rounds]
        peer_values = [8.0, 8.0, 40.0][:rounds]
        return [
            Row(name, unit, cohort_values, "a peer", peer_values, at_least=1)
            for name in QUOTED_ROW_NAMES.get(part, [part])
        ]

    parts = {
        part.name: {
            "command": part.real,
            "date": "2000-01-01",
            "rows": [*map(asdict, rows(part.name))],
        }
        for part in PARTS
    }
    metadata = {"processor": "Intel 4004", "machine": "2 cores", "commit": "abc", "is_trial": False}
    return metadata | {"peers": {"torch": "1"}, "parts": parts} | overrides


def test_rates_and_costs_become_ratios_that_favour_cohort() -> None:
    files = document.render(fake_results())
    page = files[document.PAGE]
    readme = files[Path("README.md")]
    assert "| recovery | 4.00 (2.00–5.00) | 8.00 (8.00–40.0) | **4.00** (2.00–8.00) | ≥ 1 |" in page
    assert "| **0.250** (0.125–0.500) | **≥ 1, missed** |" in page
    assert "Cohort misses 2 of" in page
    assert "A small GPT trains 0.25 times as fast as with PyTorch on an Intel 4004," in readme
    assert "training continues after about 4.0 s; torchrun needs about 8.0 s." in readme


def test_every_link_finds_its_heading_in_a_new_page() -> None:
    headings = re.findall(r"(?m)^#+ (.*)", document.render(fake_results())[document.PAGE])
    anchors = {re.sub(r"[^\w-]", "", heading.lower().replace(" ", "-")) for heading in headings}
    pages = "".join(path.read_text() for path in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
    linked_anchors = set(re.findall(r"benchmarks\.md#([\w-]+)", pages))
    assert linked_anchors and linked_anchors <= anchors


@pytest.mark.parametrize(
    "measured, reason",
    [
        (fake_results(is_trial=True), "a trial"),
        (fake_results(commit="debug build"), "a development build"),
        (fake_results(rounds=2), "too few rounds"),
        (fake_results(machine="word " * 4000), "expected at most 4000"),
    ],
)
def test_unpublishable_results_are_rejected(measured, reason, monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(document, "ROOT", tmp_path)
    with pytest.raises(SuiteError, match=reason):
        document.write(measured, tmp_path)
    assert not any(tmp_path.iterdir())


def test_an_update_marks_the_rows_of_each_earlier_build(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(document, "ROOT", tmp_path)
    document.write(fake_results(commit="first"), tmp_path)

    for commit, part in [("second", "gpt"), ("third", "digits"), ("third", "links")]:
        measured = fake_results(commit=commit)
        measured["parts"] = {part: measured["parts"][part]}
        document.write(document.add_published_parts(measured), tmp_path)

    page = (tmp_path / document.PAGE).read_text()
    assert "a release build of commit `third`" in page
    assert "Rows with † are from commit `first`" in page
    assert "Rows with ‡ are from commit `second`" in page
    for label in ("recovery †", "gpt ‡", "digits", "links"):
        assert f"\n| {label} | 4.00 " in page


def split_scores(scores: list[float], noise: float, seed: int) -> list[automl_ties.SplitScore]:
    """Returns scores whose bootstrap samples have a large part that all tools share, and `noise` of their own."""
    shared, own = random.Random(0), random.Random(seed)
    return [
        automl_ties.SplitScore(
            score, [score + shared.gauss(0, 0.05) + own.gauss(0, noise) for _ in range(200)]
        )
        for score in scores
    ]


@pytest.mark.parametrize(
    "scores, noise, outcome",
    [
        ([0.81, 0.71, 0.91], 0.001, automl_ties.WIN),
        # The margin is 1.96 × noise × √(2/3), which is just below and just above the lead of 0.01.
        ([0.81, 0.71, 0.91], 0.0055, automl_ties.WIN),
        ([0.81, 0.71, 0.91], 0.007, automl_ties.TIE),
        # A large lead does not count if one split disagrees.
        ([0.90, 0.80, 0.89], 0.001, automl_ties.TIE),
        ([0.80, 0.70, 0.90], 0.0, automl_ties.TIE),
    ],
)
def test_automl_differences_within_the_noise_are_ties(scores, noise, outcome) -> None:
    ours = split_scores(scores, noise, 1)
    theirs = split_scores([0.8, 0.7, 0.9], noise, 2)
    assert automl_ties.compare(ours, theirs) == outcome
    assert automl_ties.compare(theirs, ours) == -outcome


def test_tied_automl_tools_share_their_ranks() -> None:
    scores = {"a": 0.901, "b": 0.9, "c": 0.8}
    splits = {
        tool: split_scores([score] * 3, 0.005, seed)
        for seed, (tool, score) in enumerate(scores.items(), 1)
    }
    assert automl_ties.ranks(splits) == {"a": 1.5, "b": 1.5, "c": 3}


def test_a_development_build_is_not_measured(tmp_path: Path) -> None:
    binary = tmp_path / "cluster"
    binary.write_text("#!/bin/sh\necho 'cluster 0.1.0 (debug build)'\n")
    binary.chmod(0o755)

    command = [sys.executable, ROOT / "benches/all", "--program", binary, "--cache", tmp_path]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 2 and "is a development build" in result.stderr


def test_documented_figures_match_the_measurements() -> None:
    is_generated = "benches/all writes this page" in (ROOT / document.PAGE).read_text()
    assert is_generated == (ROOT / document.RESULTS_FILE).exists()
    if is_generated:
        measured = json.loads((ROOT / document.RESULTS_FILE).read_text())
        for path, content in document.render(measured).items():
            assert (ROOT / path).read_text() == content, "run benches/all --rewrite"
