#!/usr/bin/env python3
"""Repeatedly kills the leader of three coordinators during a hyperparameter search and a pipeline run.

Every trial and step logs its start to a file. Fails if one is lost or runs twice, or if the pipeline registers a
model twice.

Usage: benches/faults/search_kills.py CLUSTER [KILLS]
CLUSTER is the path of the `cluster` binary. The default is 20 kills. Needs boto3.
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

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import wait_until
from harness.replicated import ReplicatedCluster, run_fault_test

# Trials and steps wait until this script releases them. It releases this many of each per kill, so that even a fast
# machine still has work at the last kill.
TRIALS_PER_KILL = 4
STEPS_PER_KILL = 4
WORK_SCRIPT = """
echo "$1 $CLUSTER_MODEL_DIR" >> {folder}/started
sleep 0.$(($$ % 4))
until [ "$(grep -c "^$1 " {folder}/started)" -le "$(cat {folder}/allowed-$1)" ]; do sleep 0.05; done
echo "{{\\"loss\\": $2}}" >> "$CLUSTER_METRICS_FILE"
echo "$2" > "$CLUSTER_MODEL_DIR/weights"
"""


def pipeline_toml(steps: int) -> str:
    """Returns a pipeline of two parallel chains, in which every step's model is registered."""
    text = 'name = "chain"\n'
    for number in range(steps):
        after = [f"r{number - 2}"] if number > 1 else []
        text += (
            f'[steps.s{number}]\nrun = "sh note.sh step {number}"\nafter = {json.dumps(after)}\n'
        )
        text += f'[steps.r{number}.register]\nmodel = "{{steps.s{number}.model}}"\ngroup = "all"\n'
    return text


def read_json_lines(cluster: ReplicatedCluster, *arguments: str) -> list[Any]:
    cli = [cluster.program, "--json", "--config", "1.toml", "--dir", "client"]
    output = subprocess.check_output([*cli, *arguments], cwd=cluster.folder)
    return [json.loads(line) for line in output.splitlines()]


def measure(cluster: ReplicatedCluster, kills: int) -> None:
    def release_rounds(rounds: int) -> None:
        for kind, count in (("trial", TRIALS_PER_KILL), ("step", STEPS_PER_KILL)):
            (cluster.folder / "allowed").write_text(str(count * rounds))
            (cluster.folder / "allowed").rename(cluster.folder / f"allowed-{kind}")

    wait_until("a leader", cluster.leader)
    code_dir = cluster.folder / "code"
    trials = TRIALS_PER_KILL * (kills + 1)
    steps = STEPS_PER_KILL * (kills + 1)
    code_dir.mkdir()
    (code_dir / "note.sh").write_text(WORK_SCRIPT.format(folder=cluster.folder))
    (code_dir / "pipeline.toml").write_text(pipeline_toml(steps))

    release_rounds(0)
    search_flags = f"--name search --trials {trials} --parallel 2 --param x=0.1..1 --minimize loss"
    program = ["--shared-folder", "--", "sh", "code/note.sh", "trial", "{x}"]
    cluster.run_json("tune", "--detach", *search_flags.split(), *program)
    run = cluster.run_json("pipeline", "run", "code/pipeline.toml", "--detach")["run"]

    for number in range(1, kills + 1):
        release_rounds(number)
        time.sleep(random.uniform(0.1, 0.8))
        cluster.kill_leader(for_good=False)
        started_count = (cluster.folder / "started").read_text().count("\n")
        print(f"kill {number}: {started_count} programs have started", file=sys.stderr)

    release_rounds(kills + 1)
    for kind, name in (("tuning", "search"), ("pipeline-run", run)):
        cluster.run_json("follow", name)
        assert cluster.run_json("get", kind, name)["status"]["phase"] == "succeeded", name

    starts = collections.Counter(Path(cluster.folder, "started").read_text().splitlines())
    assert set(starts.values()) == {1}, f"ran twice: {starts.most_common(3)}"
    starts_by_kind = collections.Counter(line.split()[0] for line in starts)
    assert starts_by_kind == {"trial": trials, "step": steps}, starts_by_kind

    counts = cluster.run_json("get", "tuning", "search")["status"]["counts"]
    assert counts["succeeded"] == counts["measured"] == trials, counts
    versions = [
        it["spec"]["from"]
        for it in read_json_lines(cluster, "get", "model", "--filter", "name = all")
    ]
    assert len(versions) == len(set(versions)) == steps, versions

    print(
        f"{kills} kills; {trials} trials, {steps} steps and {steps} registrations, "
        "none lost or repeated"
    )


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    run_fault_test(measure)
