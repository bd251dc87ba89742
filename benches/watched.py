"""Starts a PyTorch program under a launcher, follows its steps, and kills its ranks.

Each rank appends a line to the file `--begun` when a step's first forward pass begins:
`rank step seconds-since-the-epoch pid ranks [sample ...]`. `step` counts the finished steps.
"""

import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

BENCHES_DIR = Path(__file__).resolve().parent
TIMEOUT_SECONDS = 180
ENVIRONMENT = {
    "COHORT_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    # An empty value lets Python cache its bytecode. Otherwise a cold start takes three times as long.
    "PYTHONDONTWRITEBYTECODE": "",
    # torchrun's restarts can hang without this setting.
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
}


class StepStart(NamedTuple):
    rank: int
    step: int
    time: float
    # The world size during this step.
    pid: int
    ranks: int
    samples: list[int]


class Recovery(NamedTuple):
    seconds: float
    """Time from the kill until every rank has started a step with the new group."""
    steps_lost: int
    """Finished steps that are computed again. The interrupted one does not count."""
    samples_repeated: int
    """Samples from finished steps that are used again, if the program logs its samples."""


def torchrun(venv: str, ranks: int) -> list[str]:
    options = [f"--nproc-per-node={ranks}", "--max-restarts=1000", "--standalone"]
    return [f"{venv}/bin/python", "-m", "torch.distributed.run", *options]


def processes_in_folder(folder: Path) -> dict[int, list[str]]:
    """Returns the command line of each process whose working directory is inside `folder`."""
    command_lines = {}
    for pid in sorted(int(entry.name) for entry in Path("/proc").glob("[0-9]*")):
        with contextlib.suppress(OSError):
            if signal_if_in_folder(pid, 0, folder):
                command_lines[pid] = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    return command_lines


def count_warm_processes(folder: Path) -> int:
    """Counts the ready warm processes. A worker keeps such a process, with the libraries already imported, to speed
    up restarts.
    """
    lines = (" ".join(arguments) for arguments in processes_in_folder(folder).values())
    return sum(line.startswith("cohort-warm ready") for line in lines)


def signal_if_in_folder(pid: int, signal_number: int, folder: Path) -> bool:
    """Signals a process only if its working directory is inside `folder`, because its pid may have been reused."""
    with contextlib.suppress(OSError):
        if Path(os.readlink(f"/proc/{pid}/cwd")).is_relative_to(folder.resolve()):
            os.kill(pid, signal_number)
            return True
    return False


class WatchedProgram:
    """The launchers of one program, which run in `folder`."""

    def __init__(self, folder: Path, ranks: int) -> None:
        self.folder = folder
        self.ranks = ranks
        self.launchers: list[subprocess.Popen[bytes]] = []
        (folder / "begun").touch()
        # A failure report reads the output, even if nothing was launched.
        (folder / "output").touch()

    def launch(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        with open(self.folder / "output", "ab") as output:
            launcher = subprocess.Popen(
                [*command, "--begun", str(self.folder / "begun")],
                cwd=self.folder,
                env=os.environ | ENVIRONMENT,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self.launchers.append(launcher)
        return launcher

    def rows(self) -> list[StepStart]:
        # The last line may be incomplete.
        lines = [line.split() for line in (self.folder / "begun").read_text().split("\n")[:-1]]
        rows = [
            StepStart(
                int(rank),
                int(step),
                float(timestamp),
                int(pid),
                int(ranks),
                list(map(int, samples)),
            )
            for rank, step, timestamp, pid, ranks, *samples in lines
        ]
        return sorted(rows, key=lambda row: row.time)

    def until(
        self, description: str, is_reached: Callable[[list[StepStart]], bool]
    ) -> list[StepStart]:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not is_reached(rows := self.rows()):
            has_exited = any(
                launcher.poll() not in (None, -signal.SIGKILL) for launcher in self.launchers
            )
            if has_exited or time.monotonic() > deadline:
                output = (self.folder / "output").read_text(errors="replace")
                # torchft logs every step.
                lines = [line for line in output.splitlines() if "[INFO]" not in line]
                sys.exit("\n".join([*lines[-60:], f"waited in vain for {description}"]))
            time.sleep(0.1)
        return rows

    def wait_until_steady(self, steps: int, since: float = 0.0) -> list[StepStart]:
        """Waits until a stable set of processes, one per rank, has started `steps` steps together."""

        def is_steady(rows: list[StepStart]) -> bool:
            recent_rows = [row for row in rows if row.time > since][-steps * self.ranks :]
            started_steps = {(row.pid, row.step) for row in recent_rows if row.ranks == self.ranks}
            return (
                len(started_steps) == steps * self.ranks
                and len({pid for pid, _ in started_steps}) == self.ranks
            )

        return self.until(f"{steps} steps on {self.ranks} ranks", is_steady)

    def pids(self) -> list[int]:
        """Returns the most recent pid of each rank."""
        latest = {row.rank: row.pid for row in self.rows()}
        return [latest[rank] for rank in sorted(latest)]

    def kill(self, rank: int) -> tuple[int, float]:
        pid = self.pids()[rank]
        killed_at = time.time()
        assert signal_if_in_folder(pid, signal.SIGKILL, self.folder), (
            f"rank {rank} has exited unexpectedly"
        )
        return pid, killed_at

    def recoveries(self, faults: int, steps: int, rng: random.Random) -> list[Recovery]:
        """Kills the ranks in rotation and measures each recovery. Each kill follows `steps` undisturbed steps, at a
        random point in the next step.
        """
        measurements = []
        first_rank = rng.randrange(self.ranks)
        rows = self.wait_until_steady(steps)
        for fault in range(faults):
            step_times = [row.time for row in rows if row.pid == rows[-1].pid]
            time.sleep(rng.uniform(0, step_times[-1] - step_times[-2]))
            victim, killed_at = self.kill((first_rank + fault) % self.ranks)
            rows = self.wait_until_steady(steps if fault + 1 < faults else 2, since=killed_at)
            measurements.append(analyze_recovery(rows, victim, killed_at))
        return measurements

    def close(self) -> None:
        for line in (self.folder / "output").read_text(errors="replace").splitlines():
            if "cluster: cold start" in line:
                print(line, file=sys.stderr)

        for launcher in self.launchers:
            launcher.terminate()
        # Kill the ranks, because a graceful stop would first save a checkpoint.
        for pid in self.pids():
            signal_if_in_folder(pid, signal.SIGKILL, self.folder)

        for launcher in self.launchers:
            try:
                launcher.wait(TIMEOUT_SECONDS)
            finally:
                launcher.kill()


def analyze_recovery(rows: list[StepStart], victim: int, killed_at: float) -> Recovery:
    """Measures one recovery from the step log.

    A survivor may start a step before it notices the kill, so the new group is recognised by a new pid or a smaller
    world size.
    """
    old_pids = {row.pid for row in rows if row.time <= killed_at}
    world_size = next(row.ranks for row in reversed(rows) if row.pid == victim)
    first_new_step = next(
        row
        for row in rows
        if row.time > killed_at and (row.pid not in old_pids or row.ranks < world_size)
    )

    next_step_at = next(
        row.time
        for row in rows
        if row.time > first_new_step.time and row.step > first_new_step.step
    )
    resumed_rows = [
        row
        for row in rows
        if killed_at < row.time < next_step_at and row.step == first_new_step.step
    ]
    resumed_at = max(row.time for row in resumed_rows if row.pid != victim)

    earlier_rows = [row for row in rows if row.time < first_new_step.time]
    # A step is finished once a rank of the old group has begun the next.
    step_by_rank = {row.rank: row.step for row in earlier_rows if row.pid in old_pids}
    reached_step = max(step_by_rank.values())

    finished_samples = {
        sample for row in earlier_rows if row.step < reached_step for sample in row.samples
    }
    repeated_samples = finished_samples & {
        sample for row in rows if row.time >= first_new_step.time for sample in row.samples
    }
    return Recovery(
        resumed_at - killed_at, max(0, reached_step - first_new_step.step), len(repeated_samples)
    )


@contextlib.contextmanager
def watched(ranks: int) -> Iterator[WatchedProgram]:
    with tempfile.TemporaryDirectory(prefix="cohort-watched.") as folder:
        program = WatchedProgram(Path(folder), ranks)
        try:
            yield program
        finally:
            program.close()
