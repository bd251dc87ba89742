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

HERE = Path(__file__).resolve().parent
GUARD_SECONDS = 180
ENVIRONMENT = {
    "COHORT_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    # Empty, so that Python keeps its bytecode. Without that, a cold start takes three times as long.
    "PYTHONDONTWRITEBYTECODE": "",
    # Without it, torchrun's restarts can hang.
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
}


class Begun(NamedTuple):
    rank: int
    step: int
    time: float
    pid: int
    ranks: int
    samples: list[int]


class Recovery(NamedTuple):
    seconds: float
    """From the kill until every rank has begun a step with the new group."""
    steps_lost: int
    """Finished steps that are computed again. The interrupted one does not count."""
    samples_repeated: int
    """Samples of finished steps that come again, if the program logs them."""


def torchrun(venv: str, ranks: int) -> list[str]:
    options = [f"--nproc-per-node={ranks}", "--max-restarts=1000", "--standalone"]
    return [f"{venv}/bin/python", "-m", "torch.distributed.run", *options]


def processes(folder: Path) -> dict[int, list[str]]:
    """The command lines of the processes that work in the folder."""
    found = {}
    for pid in sorted(int(entry.name) for entry in Path("/proc").glob("[0-9]*")):
        with contextlib.suppress(OSError):
            if send(pid, 0, folder):
                found[pid] = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    return found


def count_warm(folder: Path) -> int:
    """How many workers are ready for a warm restart."""
    lines = (" ".join(words) for words in processes(folder).values())
    return sum(line.startswith("cohort-warm ready") for line in lines)


def send(pid: int, number: int, folder: Path) -> bool:
    """Signals a process only if it works in the folder: its id may have been used again."""
    with contextlib.suppress(OSError):
        if Path(os.readlink(f"/proc/{pid}/cwd")).is_relative_to(folder.resolve()):
            os.kill(pid, number)
            return True
    return False


class Watched:
    """The launchers of one program, which run in `folder`."""

    def __init__(self, folder: Path, ranks: int) -> None:
        self.folder, self.ranks = folder, ranks
        self.launchers: list[subprocess.Popen[bytes]] = []
        (folder / "begun").touch()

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

    def rows(self) -> list[Begun]:
        # The last line may be incomplete.
        lines = [line.split() for line in (self.folder / "begun").read_text().split("\n")[:-1]]
        rows = [
            Begun(int(rank), int(step), float(at), int(pid), int(ranks), list(map(int, samples)))
            for rank, step, at, pid, ranks, *samples in lines
        ]
        return sorted(rows, key=lambda row: row.time)

    def until(self, what: str, is_reached: Callable[[list[Begun]], bool]) -> list[Begun]:
        deadline = time.monotonic() + GUARD_SECONDS
        while not is_reached(rows := self.rows()):
            has_ended = any(one.poll() not in (None, -signal.SIGKILL) for one in self.launchers)
            if has_ended or time.monotonic() > deadline:
                output = (self.folder / "output").read_text(errors="replace")
                # torchft logs every step.
                lines = [line for line in output.splitlines() if "[INFO]" not in line]
                sys.exit("\n".join([*lines[-60:], f"waited in vain for {what}"]))
            time.sleep(0.1)
        return rows

    def steady(self, steps: int, since: float = 0.0) -> list[Begun]:
        """Waits until the same processes, one for each rank, have begun so many steps together."""

        def is_steady(rows: list[Begun]) -> bool:
            last = [row for row in rows if row.time > since][-steps * self.ranks :]
            begun = {(row.pid, row.step) for row in last if row.ranks == self.ranks}
            return len(begun) == steps * self.ranks and len({p for p, _ in begun}) == self.ranks

        return self.until(f"{steps} steps on {self.ranks} ranks", is_steady)

    def pids(self) -> list[int]:
        """The process that has last been each rank."""
        latest = {row.rank: row.pid for row in self.rows()}
        return [latest[rank] for rank in sorted(latest)]

    def kill(self, rank: int) -> tuple[int, float]:
        pid, struck = self.pids()[rank], time.time()
        assert send(pid, signal.SIGKILL, self.folder), f"rank {rank} has ended by itself"
        return pid, struck

    def recoveries(self, faults: int, steps: int, rng: random.Random) -> list[Recovery]:
        """Kills the ranks in turns, each at a random moment of the step that follows `steps` others."""
        found, first = [], rng.randrange(self.ranks)
        rows = self.steady(steps)
        for fault in range(faults):
            own = [row.time for row in rows if row.pid == rows[-1].pid]
            time.sleep(rng.uniform(0, own[-1] - own[-2]))
            victim, struck = self.kill((first + fault) % self.ranks)
            rows = self.steady(steps if fault + 1 < faults else 2, since=struck)
            found.append(recovery(rows, victim, struck))
        return found

    def close(self) -> None:
        for line in (self.folder / "output").read_text(errors="replace").splitlines():
            if "cluster: cold start" in line:
                print(line, file=sys.stderr)
        for launcher in self.launchers:
            launcher.terminate()
        # Ranks that were told to stop would first save a checkpoint.
        for pid in self.pids():
            send(pid, signal.SIGKILL, self.folder)
        for launcher in self.launchers:
            try:
                launcher.wait(GUARD_SECONDS)
            finally:
                launcher.kill()


def recovery(rows: list[Begun], victim: int, struck: float) -> Recovery:
    """A survivor may begin a step before it notices the kill, so the new group has to be recognised."""
    old = {row.pid for row in rows if row.time <= struck}
    size = next(row.ranks for row in reversed(rows) if row.pid == victim)
    first = next(r for r in rows if r.time > struck and (r.pid not in old or r.ranks < size))
    ended = next(r.time for r in rows if r.time > first.time and r.step > first.step)
    again = [r for r in rows if struck < r.time < ended and r.step == first.step]
    resumed = max(row.time for row in again if row.pid != victim)
    before = [row for row in rows if row.time < first.time]
    # A step is finished once a rank of the old group has begun the next.
    finished = {row.rank: row.step for row in before if row.pid in old}
    reached = max(finished.values())
    done = {sample for row in before if row.step < reached for sample in row.samples}
    repeated = done & {sample for row in rows if row.time >= first.time for sample in row.samples}
    return Recovery(resumed - struck, max(0, reached - first.step), len(repeated))


@contextlib.contextmanager
def watched(ranks: int) -> Iterator[Watched]:
    with tempfile.TemporaryDirectory(prefix="cohort-watched.") as folder:
        program = Watched(Path(folder), ranks)
        try:
            yield program
        finally:
            program.close()
