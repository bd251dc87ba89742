#!/usr/bin/env python3
"""Kills the leader of three coordinators again and again during a search and a pipeline. Every
trial and step notes its start in a file. Fails if one of them is lost or runs twice, or if the
pipeline registers its model twice.

Usage: benches/search_kills.py CLUSTER [KILLS]
CLUSTER is the path of the program `cluster`. 20 kills by default. Needs boto3.
"""

import collections
import json
import os
import random
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from leader_kills import Cluster, main, until

# Each kill lets so many more trials and steps end, so the work outlasts the kills on any machine.
TRIALS, STEPS = 4, 4
PROGRAM = """
echo "$1 $CLUSTER_MODEL_DIR" >> {folder}/started
sleep 0.$(($$ % 4))
until [ "$(grep -c "^$1 " {folder}/started)" -le "$(cat {folder}/allowed-$1)" ]; do sleep 0.05; done
echo "{{\\"loss\\": $2}}" >> "$CLUSTER_METRICS_FILE"
echo "$2" > "$CLUSTER_MODEL_DIR/weights"
"""


def pipeline(steps: int) -> str:
    """Two chains side by side, each of whose steps registers its model."""
    text = 'name = "chain"\n'
    for number in range(steps):
        after = [f"r{number - 2}"] if number > 1 else []
        text += (
            f'[steps.s{number}]\nrun = "sh note.sh step {number}"\nafter = {json.dumps(after)}\n'
        )
        text += f'[steps.r{number}.register]\nmodel = "{{steps.s{number}.model}}"\ngroup = "all"\n'
    return text


def lines(cluster: Cluster, *words: str) -> list[Any]:
    at = [cluster.program, "--json", "--config", "1.toml", "--dir", "client"]
    found = subprocess.check_output([*at, *words], cwd=cluster.folder)
    return [json.loads(line) for line in found.splitlines()]


def measure(cluster: Cluster, kills: int) -> None:
    def allow(rounds: int) -> None:
        for sort, count in (("trial", TRIALS), ("step", STEPS)):
            (cluster.folder / "allowed").write_text(str(count * rounds))
            (cluster.folder / "allowed").rename(cluster.folder / f"allowed-{sort}")

    until("a leader", cluster.leader)
    code, trials, steps = cluster.folder / "code", TRIALS * (kills + 1), STEPS * (kills + 1)
    code.mkdir()
    (code / "note.sh").write_text(PROGRAM.format(folder=cluster.folder))
    (code / "pipeline.toml").write_text(pipeline(steps))
    allow(0)
    search = f"--name search --trials {trials} --parallel 2 --param x=0.1..1 --minimize loss"
    program = ["--shared-folder", "--", "sh", "code/note.sh", "trial", "{x}"]
    cluster.ask("tune", "--detach", *search.split(), *program)
    run = cluster.ask("pipeline", "run", "code/pipeline.toml", "--detach")["run"]
    for number in range(1, kills + 1):
        allow(number)
        time.sleep(random.uniform(0.1, 0.8))
        cluster.kill_leader(for_good=False)
        started = (cluster.folder / "started").read_text().count("\n")
        print(f"kill {number}: {started} programs have started", file=sys.stderr)
    allow(kills + 1)
    for kind, name in (("tuning", "search"), ("pipeline-run", run)):
        cluster.ask("follow", name)
        assert cluster.ask("get", kind, name)["status"]["phase"] == "succeeded", name

    starts = collections.Counter(Path(cluster.folder, "started").read_text().splitlines())
    assert set(starts.values()) == {1}, f"ran twice: {starts.most_common(3)}"
    sorts = collections.Counter(line.split()[0] for line in starts)
    assert sorts == {"trial": trials, "step": steps}, sorts
    counts = cluster.ask("get", "tuning", "search")["status"]["counts"]
    assert counts["succeeded"] == counts["measured"] == trials, counts
    versions = [
        it["spec"]["from"] for it in lines(cluster, "get", "model", "--filter", "name = all")
    ]
    assert len(versions) == len(set(versions)) == steps, versions
    print(
        f"{kills} kills; {trials} trials, {steps} steps and {steps} registrations, "
        "none lost or repeated"
    )


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main(measure)
