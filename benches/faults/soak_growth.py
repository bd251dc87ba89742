"""Samples the resource use of `soak.py`'s processes, checks it for growth, and plots it."""

import contextlib
import os
import re
import statistics
from dataclasses import dataclass
from pathlib import Path

import results
from matplotlib.figure import Figure
from soak_cluster import COORDINATORS, SoakCluster

# The two compared windows, as fractions of the run. In a 90-minute run, these are the first and last ten minutes of
# the final hour.
WINDOWS = [(3 / 9, 4 / 9), (8 / 9, 1.0)]
MAX_GROWTH_PERCENT = 10
MEMORY = "memory, MiB"
RAFT_DATABASE = "Raft database, MiB"
ARCHIVE_INDEX = "index of the archive, MiB"
MEASURES = [MEMORY, "descriptors", "threads", RAFT_DATABASE, ARCHIVE_INDEX]


@dataclass
class ProcessSample:
    """A process's resource use at one moment. `part` is the fraction of the run that has elapsed."""

    part: float
    name: str
    pid: int
    # Whether coordinator n1 was the leader. Only such samples are compared.
    n1_leads: bool
    values: dict[str, float]


def sample_processes(cluster: SoakCluster, progress: float) -> list[ProcessSample]:
    n1_leads = bool(cluster.gauges("n1").get("cohort_raft_is_leader"))
    pids = {name: it.pid for name, it in cluster.processes.items()}
    for pid in cluster.tasks("replica", "w3"):
        pids["replica"] = pid

    samples = []
    for name, pid in pids.items():
        # The process may have exited.
        with contextlib.suppress(OSError, KeyError):
            fields = re.findall(r"(\w+):\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
            status = {key: int(value) for key, value in fields}
            # Exclude the binary's file-backed pages, which would make a leak look smaller.
            values = {MEMORY: (status["RssAnon"] + status["RssShmem"] + status["VmSwap"]) / 1024}
            values["descriptors"] = len(os.listdir(f"/proc/{pid}/fd"))
            values["threads"] = status["Threads"]
            for file in (cluster.folder / name / "raft").glob("*/*"):
                measure = ARCHIVE_INDEX if file.name.startswith("index.") else RAFT_DATABASE
                # 2048 blocks of 512 bytes are 1 MiB.
                values[measure] = values.get(measure, 0) + file.stat().st_blocks / 2048
            samples.append(ProcessSample(progress, name, pid, n1_leads, values))
    return samples


def window_level(measure: str, values: list[float]) -> float:
    """Summarizes a window: the peak for sawtooth measures, otherwise the interquartile mean, which is smoother than
    a median.
    """
    quarter = len(values) // 4
    middle = sorted(values)[quarter : len(values) - quarter]
    return max(values) if measure in (RAFT_DATABASE, ARCHIVE_INDEX) else statistics.mean(middle)


def check_growth(samples: list[ProcessSample]) -> None:
    # Extrapolate the growth between the windows' midpoints to the last two thirds of the run.
    scale = (1 - WINDOWS[0][0]) / (WINDOWS[1][0] - WINDOWS[0][0])
    for name in dict.fromkeys(it.name for it in samples if it.name != "s3"):
        process_samples = [it for it in samples if it.name == name and it.n1_leads]
        windows = [
            [it for it in process_samples if low <= it.part <= high] for low, high in WINDOWS
        ]
        if not all(windows):
            results.check(f"{name} has samples of both windows while n1 leads", False)
            continue

        is_same_process = len({it.pid for window in windows for it in window}) == 1
        # Only coordinators have a Raft database and an archive index.
        for measure in MEASURES if name in COORDINATORS else MEASURES[:3]:
            first, last = (
                window_level(measure, [it.values[measure] for it in window]) for window in windows
            )
            note = f"{first:.1f} to {last:.1f}"
            if measure == ARCHIVE_INDEX:
                note += "; not judged, since it grows with the history"
            elif measure != RAFT_DATABASE and not is_same_process:
                note += "; not judged, since it was restarted"

            growth_limit = None if "not judged" in note else MAX_GROWTH_PERCENT
            growth = 100 * scale * (last / first - 1)
            measure_name = measure.partition(",")[0]
            results.figure(
                f"growth of {name}'s {measure_name}", growth, "%", at_most=growth_limit, note=note
            )


def plot(samples: list[ProcessSample], minutes: float, faults: list[float], file: Path) -> None:
    figure = Figure(figsize=(12, 14), layout="constrained")
    names = list(dict.fromkeys(it.name for it in samples))
    panels = figure.subplots(len(MEASURES), sharex=True)
    for panel, measure in zip(panels, MEASURES, strict=True):
        for color, name in enumerate(names):
            process_samples = [it for it in samples if it.name == name and measure in it.values]
            # Omit MinIO, whose scale would flatten the other curves.
            if process_samples and name != "s3":
                x = [it.part * minutes for it in process_samples]
                y = [it.values[measure] for it in process_samples]
                # Draw thin lines for the two processes that get killed.
                width = 0.5 if name in ("n3", "w2") else 1.3
                panel.plot(x, y, f"C{color}", linewidth=width, label=name)
        for low, high in WINDOWS:
            panel.axvspan(low * minutes, high * minutes, color="0.92", zorder=0)
        panel.set(ylabel=measure, ylim=(0, None), xlim=(0, minutes))

    leader_minutes = [it.part * minutes for it in samples if it.name == "n1" and it.n1_leads]
    marker_style = {"transform": panels[0].get_xaxis_transform(), "linestyle": ""}
    panels[0].plot(
        leader_minutes,
        [0.02] * len(leader_minutes),
        "k.",
        markersize=2,
        label="n1 leads",
        **marker_style,
    )
    panels[0].plot(
        [it * minutes for it in faults], [0.06] * len(faults), "r|", label="fault", **marker_style
    )

    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside upper center", ncols=9)
    panels[-1].set_xlabel("minutes; the grey windows are compared")
    figure.savefig(file, dpi=90)
