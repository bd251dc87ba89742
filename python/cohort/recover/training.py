"""Manages one `train` or `fit` call: finds its checkpoint, and saves the last completed step on interruption.

The main thread reports each step's phase and takes a cheap snapshot after every step. It may be stuck in a
collective when SIGTERM arrives, so a second thread waits for the signal. Whichever thread saves holds `_lock` until
the process exits, and the main thread needs that lock to update the weights. A "position" is the extra state needed
to resume exactly.
"""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import IntEnum
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from . import calls, peers
from .batch import BatchLayout
from .folder import Checkpoint, CheckpointFolder, TrainingPosition, list_file_sizes, root, sort_key
from .hooks import exit_with_error, flush, log_line, rank, tell
from .order import RngTracker
from .state import WeightTracker

if TYPE_CHECKING:
    import torch

# Writes a snapshot to a folder and returns the name of the entry that the library loads. In a periodic save, ranks
# that write nothing call it with None, because the script's hooks may expect all ranks.
SnapshotWriter = Callable[[Path | None], str]

SAVE_INTERVAL_VARIABLE = "COHORT_RECOVER_SECONDS"
SECONDS = 60.0
# By default, the interval between periodic saves is at least this multiple of a save's duration.
MIN_TRAIN_TO_SAVE_RATIO = 50


class StepPhase(IntEnum):
    # Between updates: the weights match the snapshot.
    BETWEEN = 0
    #: The last backward pass of a step. A peer may have finished this step already.
    BACKWARD = 1
    UPDATING = 2
    #: The step has finished, and callbacks run.
    UPDATED = 3


# How many seconds after SIGTERM the main thread gets to finish its step, by phase.
GRACE_SECONDS = {
    StepPhase.BETWEEN: 0,
    StepPhase.BACKWARD: 1,
    StepPhase.UPDATING: 20,
    StepPhase.UPDATED: 1,
}

# Restores the script's SIGTERM handler.
_restore_handler: Callable[[], None] | None = None


def _release_sigterm() -> None:
    global _restore_handler
    if _restore_handler:
        _restore_handler()
        _restore_handler = None


# A SIGTERM sent to a child, such as by `Pool.terminate`, must not trigger a save.
os.register_at_fork(after_in_child=_release_sigterm)


def _parent_shell_exits_on_sigterm() -> bool:
    """Returns whether the process group leader is a shell that exits immediately on SIGTERM.

    The worker kills the whole group once the leader exits.
    """
    try:
        lines = Path(f"/proc/{os.getpgrp()}/status").read_text().splitlines()
    except OSError:
        return False

    status = {name: value.strip() for name, _, value in (it.partition(":") for it in lines)}
    handled_signals = int(status["SigCgt"], 16) | int(status["SigIgn"], 16)
    return (
        status["Name"] in ("sh", "bash", "dash") and not handled_signals >> signal.SIGTERM - 1 & 1
    )


def _read_save_interval() -> float | None:
    text = os.environ.get(SAVE_INTERVAL_VARIABLE)
    try:
        if text is None or float(text) >= 0:
            return None if text is None else float(text)
    except ValueError:
        pass
    exit_with_error(
        f"{SAVE_INTERVAL_VARIABLE} is `{text}`; expected a number of seconds, such as 60"
    )


class Training:
    """Shared recovery logic. Each library's subclass implements `snapshot` and `own_checkpoint`."""

    def __init__(self) -> None:
        self.undo = ExitStack()
        self.order = RngTracker()
        self.phase = StepPhase.BETWEEN
        # The position from which this call resumed, if any.
        self.resume_position: TrainingPosition | None = None
        self.shape: BatchLayout | None = None
        self.weights: WeightTracker | None = None
        self._lock = threading.RLock()
        self._snapshot: tuple[TrainingPosition, SnapshotWriter] | None = None
        self.is_running = self._received_sigterm = False
        # The serial number counts the resume points that `mark` has recorded.
        self._serial = self._next_check = 0
        self._configured_interval = _read_save_interval()
        self._next_save_at = 0.0
        self._previous_collective_save = (0, 0)
        self._checked = (time.monotonic(), 0)

    def snapshot(self) -> tuple[TrainingPosition, SnapshotWriter]:
        """Returns the library's part of the position, including `step`, and a function that later writes this
        state.
        """
        raise NotImplementedError

    def own_checkpoint(self) -> Checkpoint | None:
        """Returns the checkpoint that the script asked to resume from, if it is complete and has a position."""
        raise NotImplementedError

    def find(self, recipe: calls.Recipe) -> Checkpoint | None:
        """Chooses this call's folder and the checkpoint from which all ranks resume. All ranks must call this."""
        root_dir = root()
        assert root_dir is not None
        recipe = peers.all_gather(recipe)[0]
        world_size = peers.size()
        call, call_order = peers.broadcast(
            calls.choose(root_dir, recipe, world_size) if world_size == 1 or rank() == 0 else (0, 0)
        )
        calls.claim_folder(root_dir, call)

        self._identity = {
            "call": call,
            "turn": call_order,
            "recipe": recipe,
            "processes": world_size,
            "start": calls.start(),
        }
        self._folder = CheckpointFolder(root_dir, call)

        recovery_checkpoint = self._folder.newest()
        user_checkpoint = self.own_checkpoint() if recovery_checkpoint else None
        versions_by_rank = peers.all_gather(
            [it and sort_key(it.position) for it in (recovery_checkpoint, user_checkpoint)]
        )
        if any(it[0] != versions_by_rank[0][0] for it in versions_by_rank):
            exit_with_error(
                "the hosts have different checkpoints; restart all processes with `cluster resume`"
            )
        if recovery_checkpoint is None:
            return None

        is_newer = (
            user_checkpoint
            and user_checkpoint.position["step"] > recovery_checkpoint.position["step"]
        )
        # Several calls may save into the same output folder of the script.
        is_same_call = user_checkpoint and all(
            user_checkpoint.position.get(it) == recovery_checkpoint.position[it]
            for it in ("call", "recipe")
        )
        is_usable = is_same_call and all(it == versions_by_rank[0] for it in versions_by_rank)
        checkpoint = (
            user_checkpoint if user_checkpoint and is_newer and is_usable else recovery_checkpoint
        )

        self.resume_position = checkpoint.position
        self.shape, self.order.records = (
            self.resume_position["shape"],
            self.resume_position["order"],
        )
        self._serial, self._previous_collective_save = (
            self.resume_position["serial"],
            sort_key(recovery_checkpoint.position),
        )

        step = self.resume_position["step"]
        source = "" if checkpoint is recovery_checkpoint else f", from {checkpoint.path}"
        if self.resume_position["is_finished"]:
            tell(f"--recover: this training has already finished, at step {step}")
        else:
            tell(f"--recover: training continues after step {step}{source}")
        return checkpoint

    def begin(self, model: torch.nn.Module, sharded_by: str | None) -> None:
        """Starts protecting the training loop, and must be called just before it.

        `sharded_by` names the sharding, if any, that prevents a single process from saving.
        """
        self._snapshot, self.phase = None, StepPhase.BETWEEN
        if self.is_running:
            return

        self.is_running = True
        self._checked = (time.monotonic(), self._serial)
        # Save the first step immediately, to record the global batch size and to check that saving works.
        self._next_save_at = time.monotonic() + self._interval(0) if self.resume_position else 0.0

        if sharded_by:
            tell(
                f"warning: --recover: with {sharded_by}, no process can save alone; "
                "a failure or a stop returns to the last periodic checkpoint"
            )
            return

        self.weights = WeightTracker(model)
        if threading.current_thread() is threading.main_thread():
            self._catch_sigterm()
            if _parent_shell_exits_on_sigterm():
                tell(
                    "warning: --recover may have no time to save on a stop or a preemption notice, because the shell exits first; "
                    "start Python with `exec`, or begin the shell script with `trap 'exit 143' TERM;`"
                )
        else:
            tell(
                "warning: --recover cannot save on a stop or a preemption notice: train in the main thread"
            )

    def enter(self, phase: StepPhase) -> None:
        with self._lock:
            if self._received_sigterm and self.phase == StepPhase.BETWEEN:
                self._save_and_exit()
            self.phase = max(self.phase, phase)

    def skip_step(self) -> None:
        """Records that a batch finished without a weight update."""
        with self._lock:
            self.phase = StepPhase.BETWEEN

    def position(
        self, library_position: TrainingPosition, is_finished: bool = False
    ) -> TrainingPosition:
        return {
            **library_position,
            **self._identity,
            "serial": self._serial,
            "is_finished": is_finished,
            "rank": rank(),
            "shape": self.shape,
            "random": self.order.states(),
            "order": self.order.records,
        }

    def restore_rng_states(self) -> None:
        assert self.resume_position is not None
        self.order.restore(self.resume_position["random"], self.resume_position["rank"])

    def mark(self, is_finished: bool = False) -> None:
        """Marks a point from which training can resume. All ranks must call this at the same points."""
        if is_finished and self.resume_position and self.resume_position["is_finished"]:
            return

        with self._lock:
            self._serial += 1
            if self.weights:
                self._take_snapshot(is_finished)
            self.phase = StepPhase.BETWEEN
            if self._received_sigterm:
                self._save_and_exit()

        if is_finished or self._is_save_due():
            started_at = time.monotonic()
            if self.weights:
                self._save_periodically()
            else:
                self._save_collectively(is_finished)
            self._next_save_at = time.monotonic() + self._interval(time.monotonic() - started_at)

        if is_finished:
            # Wait for rank 0, so that another rank can save if rank 0 is lost first.
            peers.all_gather(None)

    def _take_snapshot(self, is_finished: bool) -> tuple[TrainingPosition, SnapshotWriter]:
        if self.weights:
            self.weights.record_step()
        position, write = self.snapshot()
        self._snapshot = self.position(position, is_finished), write
        return self._snapshot

    def _interval(self, save_duration: float) -> float:
        return (
            max(SECONDS, MIN_TRAIN_TO_SAVE_RATIO * save_duration)
            if self._configured_interval is None
            else self._configured_interval
        )

    def _is_save_due(self) -> bool:
        """Returns whether a periodic save is due.

        Rank 0 decides, and also broadcasts when to check next, so that few steps need a collective.
        """
        if self._serial < self._next_check:
            return False

        now = time.monotonic()
        (last_check_time, last_check_serial) = self._checked
        seconds_per_step = max(now - last_check_time, 1e-6) / max(
            self._serial - last_check_serial, 1
        )
        steps_until_check = int(min(max((self._next_save_at - now) / seconds_per_step / 2, 1), 100))
        is_due, steps_until_check = peers.broadcast((now >= self._next_save_at, steps_until_check))
        self._checked, self._next_check = (now, self._serial), self._serial + steps_until_check
        return is_due

    def _save_periodically(self) -> None:
        assert self._snapshot is not None
        try:
            if rank() == 0:
                with self._lock:
                    self._save_locally()
            else:
                self._snapshot[1](None)
        except Exception as error:
            if peers.is_peer_failure(error):
                raise
            tell(f"warning: --recover could not save step {self._snapshot[0]['step']}: {error}")

    def _save_collectively(self, is_finished: bool) -> None:
        position, write = self._take_snapshot(is_finished)
        directory = self._folder.create(position, calls.attempt_id())
        entry = write(directory)

        # Wait until all ranks have written their files.
        peers.all_gather(None)
        files = {
            name: size
            for it in peers.all_gather(list_file_sizes(directory))
            for name, size in it.items()
        }
        if rank() == 0:
            self._folder.commit(directory, entry, files, position)

        # Keep the previous checkpoint, because a lost host may not have uploaded its shard of the newest.
        self._folder.prune_before(self._previous_collective_save)
        self._previous_collective_save = sort_key(position)

    def _save_locally(self) -> bool:
        """Saves the snapshot without other ranks. Returns False if this host already has that step."""
        assert self._snapshot is not None and self.weights is not None
        position, write = self._snapshot
        with self._folder.locked(), self.weights.readable():
            newest_checkpoint = self._folder.newest()
            if newest_checkpoint and sort_key(newest_checkpoint.position) >= sort_key(position):
                return False
            if self.weights.have_diverged():
                raise RuntimeError("its weights contain NaN, so the previous checkpoint is kept")

            with self._folder.create_with_cleanup(
                position, f"{calls.attempt_id()}-r{rank()}"
            ) as directory:
                entry = None if self.weights.have_changed() else write(directory)
                if entry is None or self.weights.have_changed():
                    raise RuntimeError("the program has changed the weights since that step")
                self._folder.commit(directory, entry, list_file_sizes(directory), position)
            self._folder.prune_before(sort_key(position))
        return True

    def _save_last_step(self, reason: str) -> None:
        """Saves the last completed step if possible, and logs the outcome."""
        try:
            if self.weights is None:
                return
            if self.phase == StepPhase.UPDATING:
                raise RuntimeError("it happened in the middle of updating the weights")
            if self.phase == StepPhase.UPDATED:
                self._serial += 1
                self._take_snapshot(False)
            if self._snapshot and self._save_locally():
                log_line(f"--recover: saved step {self._snapshot[0]['step']} after {reason}")
        except Exception as error:  # noqa: BLE001
            log_line(f"warning: --recover could not save after {reason}: {error}")

    def _save_and_exit(self, error: BaseException | None = None) -> NoReturn:
        """Saves and exits the process. No more user code runs, because it might report success."""
        with self._lock:
            self._save_last_step("the loss of another process" if error else "SIGTERM")

            # Flush in another thread, because the main thread may hold the stdout or stderr lock.
            flusher = threading.Thread(target=flush, daemon=True)
            flusher.start()
            flusher.join(0.2)

            # Wait for SIGTERM, so that the cluster sees the lost process exit first.
            deadline = time.monotonic() + 1
            while not self._received_sigterm and time.monotonic() < deadline:
                time.sleep(0.002)
            if not self._received_sigterm:
                log_line(f"error: another process was lost: {str(error).partition('. ')[0][:300]}")
                os._exit(1)

            # Restore the default handler through libc, because `signal.signal` works only in the main thread.
            ctypes.CDLL(None).signal(signal.SIGTERM, ctypes.c_void_p(0))
            signal.raise_signal(signal.SIGTERM)
            os._exit(128 + signal.SIGTERM)

    @contextmanager
    def guarded(self) -> Iterator[None]:
        """Wraps the library's training loop, and saves if the loop fails or is interrupted."""
        try:
            yield
        except Exception as error:
            if peers.is_peer_failure(error) or self._received_sigterm:
                self._save_and_exit(None if self._received_sigterm else error)
            with self._lock:
                self._save_last_step("an error")
            raise
        finally:
            with self._lock:
                if self._received_sigterm:
                    self._save_and_exit()
                self._snapshot, self.phase = None, StepPhase.BETWEEN
                self.undo.close()

    def _catch_sigterm(self) -> None:
        global _restore_handler
        reader, writer = os.pipe()
        os.set_blocking(writer, False)

        def on_sigterm(signal_number: int, frame: object) -> None:
            self._received_sigterm = True
            # DataLoader workers also get the signal, and PyTorch would raise an error mid-step when they exit.
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)

        def release() -> None:
            # At the end of `fit`, Lightning restores the script's handler. The handler saved here is then
            # Lightning's, and must not be reinstalled.
            if signal.getsignal(signal.SIGTERM) is on_sigterm:
                signal.signal(
                    signal.SIGTERM, signal.SIG_DFL if previous_handler is None else previous_handler
                )
            signal.set_wakeup_fd(previous_wakeup_fd)
            os.close(writer)

        previous_handler = signal.signal(signal.SIGTERM, on_sigterm)
        previous_wakeup_fd = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        _restore_handler = release
        self.undo.callback(_release_sigterm)
        threading.Thread(
            target=self._watch_for_sigterm, args=[reader], name="recover", daemon=True
        ).start()

    def _watch_for_sigterm(self, reader: int) -> None:
        while signal.SIGTERM not in (signal_numbers := os.read(reader, 64)):
            if not signal_numbers:
                return os.close(reader)

        self._received_sigterm, received_at = True, time.monotonic()
        while True:
            with self._lock:
                if time.monotonic() - received_at >= GRACE_SECONDS[self.phase]:
                    self._save_and_exit()
            time.sleep(0.005)
