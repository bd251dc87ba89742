"""Samples the processes of `soak.py`, judges their growth, and plots it."""

import contextlib
import os
import re
import statistics
from dataclasses import dataclass
from pathlib import Path

import results
from matplotlib.figure import Figure
from soak_cluster import COORDINATORS, Cluster

# The parts of the run that are compared: in 90 minutes, the first and last ten of the last hour.
WINDOWS = [(3 / 9, 4 / 9), (8 / 9, 1.0)]
PERCENT_MAX = 10
MEMORY, LOG, INDEX = "memory, MiB", "Raft database, MiB", "index of the archive, MiB"
MEASURES = [MEMORY, "descriptors", "threads", LOG, INDEX]


@dataclass
class Sample:
    """`part` says how much of the run is over."""

    part: float
    name: str
    pid: int
    n1_leads: bool
    values: dict[str, float]


def sample(cluster: Cluster, part: float) -> list[Sample]:
    n1_leads = bool(cluster.gauges("n1").get("cohort_raft_is_leader"))
    pids = {name: it.pid for name, it in cluster.processes.items()}
    for pid in cluster.tasks("replica", "w3"):
        pids["replica"] = pid
    samples = []
    for name, pid in pids.items():
        # It may be dead.
        with contextlib.suppress(OSError, KeyError):
            lines = re.findall(r"(\w+):\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
            status = {key: int(value) for key, value in lines}
            # The pages of the program's file are left out: they would dilute a leak.
            values = {MEMORY: (status["RssAnon"] + status["RssShmem"] + status["VmSwap"]) / 1024}
            values["descriptors"] = len(os.listdir(f"/proc/{pid}/fd"))
            values["threads"] = status["Threads"]
            for file in (cluster.folder / name / "raft").glob("*/*"):
                measure = INDEX if file.name.startswith("index.") else LOG
                values[measure] = values.get(measure, 0) + file.stat().st_blocks / 2048
            samples.append(Sample(part, name, pid, n1_leads, values))
    return samples


def level(measure: str, values: list[float]) -> float:
    """The peak of a sawtooth. Else the mean of the middle half, which unlike a median has no jumps."""
    quarter = len(values) // 4
    middle = sorted(values)[quarter : len(values) - quarter]
    return max(values) if measure in (LOG, INDEX) else statistics.mean(middle)


def judge(samples: list[Sample]) -> None:
    # The middles of the windows are less than the last two thirds apart.
    scale = (1 - WINDOWS[0][0]) / (WINDOWS[1][0] - WINDOWS[0][0])
    for name in dict.fromkeys(it.name for it in samples if it.name != "s3"):
        own = [it for it in samples if it.name == name and it.n1_leads]
        windows = [[it for it in own if low <= it.part <= high] for low, high in WINDOWS]
        if not all(windows):
            results.check(f"{name} has samples of both windows while n1 leads", False)
            continue
        is_same = len({it.pid for window in windows for it in window}) == 1
        for measure in MEASURES if name in COORDINATORS else MEASURES[:3]:
            first, last = (level(measure, [it.values[measure] for it in w]) for w in windows)
            note = f"{first:.1f} to {last:.1f}"
            if measure == INDEX:
                note += "; not judged, since it grows with the history"
            elif measure != LOG and not is_same:
                note += "; not judged, since it was restarted"
            most = None if "not judged" in note else PERCENT_MAX
            growth = 100 * scale * (last / first - 1)
            what = measure.partition(",")[0]
            results.figure(f"growth of {name}'s {what}", growth, "%", at_most=most, note=note)


def plot(samples: list[Sample], minutes: float, faults: list[float], file: Path) -> None:
    figure = Figure(figsize=(12, 14), layout="constrained")
    names = list(dict.fromkeys(it.name for it in samples))
    panels = figure.subplots(len(MEASURES), sharex=True)
    for panel, measure in zip(panels, MEASURES, strict=True):
        for color, name in enumerate(names):
            own = [it for it in samples if it.name == name and measure in it.values]
            # MinIO's would flatten the others.
            if own and name != "s3":
                x, y = [it.part * minutes for it in own], [it.values[measure] for it in own]
                width = 0.5 if name in ("n3", "w2") else 1.3
                panel.plot(x, y, f"C{color}", linewidth=width, label=name)
        for low, high in WINDOWS:
            panel.axvspan(low * minutes, high * minutes, color="0.92", zorder=0)
        panel.set(ylabel=measure, ylim=(0, None), xlim=(0, minutes))
    led = [it.part * minutes for it in samples if it.name == "n1" and it.n1_leads]
    at = {"transform": panels[0].get_xaxis_transform(), "linestyle": ""}
    panels[0].plot(led, [0.02] * len(led), "k.", markersize=2, label="n1 leads", **at)
    panels[0].plot([it * minutes for it in faults], [0.06] * len(faults), "r|", label="fault", **at)
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside upper center", ncols=9)
    panels[-1].set_xlabel("minutes; the grey windows are compared")
    figure.savefig(file, dpi=90)
