"""Manages one `train` or `fit` call, and saves the last completed step on interruption.

The main thread reports each step's phase and takes a cheap snapshot after every step. It may be stuck in a
collective when SIGTERM arrives, so a second thread waits for the signal. Whichever thread saves holds `_lock` until
the process exits, and the main thread needs that lock to update the weights. It never waits for a peer under the
lock. A "position" is the extra state needed to resume exactly.

If no process has the whole state, there are no snapshots. The ranks then vote after each step, and save together.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from enum import IntEnum
from typing import Any, NoReturn

import torch

from ..torch import notices
from . import calls, files, hangs, peers, signals, worker
from .batch import BatchLayout
from .fallback import find_raising_file
from .folder import Checkpoint, TrainingPosition
from .hooks import flush, log_line, rank, read_seconds, tell
from .loader_workers import LoaderWorkerWatch
from .order import RngTracker
from .saving import Checkpoints, Snapshot, SnapshotWriter
from .script.holders import is_script_file
from .script.kept import Capture, KeptState
from .script.tensors import TensorWatch
from .state import WeightTracker

SAVE_INTERVAL_VARIABLE = "COHORT_RECOVER_SECONDS"
SECONDS = 60.0
# By default, the interval between periodic saves is at least this multiple of a save's duration.
MIN_TRAIN_TO_SAVE_RATIO = 50
# Ranks that save together cannot vote during an evaluation, so they save before one that may take this long.
LONG_EVALUATION_SECONDS = 15
# The steps in which tensors are watched for changes before the update. An average does not move in the first.
WATCHED_STEPS = 3
WATCHDOG_INTERVAL_SECONDS = 0.25


class StepPhase(IntEnum):
    # Between updates: the weights match the snapshot.
    BETWEEN = 0
    #: The last backward pass of a step. A peer may have finished this step already.
    BACKWARD = 1
    UPDATING = 2
    #: The step has finished, and callbacks run.
    UPDATED = 3
    #: The ranks vote, and exchange their own state.
    SHARING = 4
    SAVING_TOGETHER = 5


# How many seconds the main thread gets to leave a phase after SIGTERM.
GRACE_SECONDS = {
    StepPhase.BETWEEN: 0,
    StepPhase.BACKWARD: 1,
    StepPhase.UPDATING: 20,
    StepPhase.UPDATED: 1,
    StepPhase.SHARING: 2,
    StepPhase.SAVING_TOGETHER: float("inf"),
}
# The time to finish a step that cannot be saved otherwise.
FINISH_STEP_SECONDS = 20


class Training:
    """Shared recovery logic. Each library's subclass implements the methods that raise `NotImplementedError`."""

    # `find` sets this.
    checkpoints: Checkpoints

    def __init__(self) -> None:
        self.undo = ExitStack()
        self.order = RngTracker()
        self.loader_workers = LoaderWorkerWatch()
        self.script = KeptState()
        self.hangs = hangs.HangDetector()
        self.phase = StepPhase.BETWEEN
        # The position from which this call resumed, if any.
        self.resume_position: TrainingPosition | None = None
        self.shape: BatchLayout | None = None
        # None if only the library can write the weights.
        self.weights: WeightTracker | None = None
        self.is_running = False
        # Whether the script has saved a checkpoint with a position since the last mark.
        self.has_own_checkpoint = False

        self._lock = threading.RLock()
        self._snapshot: Snapshot | None = None
        # The script's state of the snapshot, until the ranks have exchanged it.
        self._unshared: Capture | None = None
        self.saves_together = False
        self._received_sigterm = False
        self._listener: notices.NoticeListener | None = None
        # The serial number counts the resume points that `mark` has recorded.
        self._serial = 0
        self._configured_interval = read_seconds(SAVE_INTERVAL_VARIABLE)
        self._next_save_at = 0.0
        self._initial_objects: dict[str, list[Any]] = {}
        self._update_count = 0
        self._step_watch: TensorWatch | None = None
        self._evaluation_started_at: float | None = None
        self._evaluation_seconds = float("inf")

    def step(self) -> int:
        raise NotImplementedError

    def snapshot(self) -> tuple[TrainingPosition, SnapshotWriter]:
        """Returns the library's part of the position, including `step`, and a function that later writes this
        state.
        """
        raise NotImplementedError

    def own_checkpoint(self) -> Checkpoint | None:
        """Returns the checkpoint that the script asked to resume from, if it is complete and has a position."""
        raise NotImplementedError

    def named_paths(self) -> list[str]:
        """Returns the files and folders that the library's state refers to."""
        raise NotImplementedError

    def loop_objects(self) -> dict[str, list[Any]]:
        """Returns the trainer's objects that a restart creates anew, so that replacing them has no lasting effect."""
        raise NotImplementedError

    # Starting

    def find(self, recipe: calls.Recipe) -> Checkpoint | None:
        """Chooses the checkpoint from which all ranks resume. All ranks must call this."""
        self.checkpoints = Checkpoints(recipe, self.script)
        checkpoint = self.checkpoints.find(self.own_checkpoint)
        if checkpoint:
            self.resume_position = checkpoint.position
            self.shape = checkpoint.position["shape"]
            self.order.records = checkpoint.position["order"]
            self._serial = checkpoint.position["serial"]
        return checkpoint

    def begin(self, model: torch.nn.Module, obstacle: str | None) -> None:
        """Starts protecting the training loop, and must be called just before it.

        `obstacle` names the feature, if any, that leaves saving to the library.
        """
        self._snapshot, self.phase = None, StepPhase.BETWEEN
        if self.is_running:
            return

        self.is_running = True
        self.hangs.set_busy(True)
        # Save the first step immediately, to record the global batch size and to check that saving works.
        self._next_save_at = time.monotonic() + self._interval(0) if self.resume_position else 0.0
        self._start_watchdog()
        peers.connect()

        if obstacle:
            self._start_saving_together(obstacle)
        else:
            self.weights = WeightTracker(model)

        if threading.current_thread() is threading.main_thread():
            signals.catch_sigterm(self._note_sigterm, self._handle_sigterm, self.undo)
            if self._listener is None:
                signals.warn_if_shell_exits_first()
        elif self._listener is None:
            tell(
                "warning: --recover cannot save on a stop or a preemption notice: train in the main thread"
            )

    def _start_saving_together(self, obstacle: str) -> None:
        tell(
            f"warning: --recover: with {obstacle}, no process can save alone; a stop or a notice saves the "
            "current step, but a failure returns to the last periodic checkpoint; "
            f"{SAVE_INTERVAL_VARIABLE} sets their interval"
        )
        with self._lock:
            self.saves_together = True
            self._snapshot = None
        self._listener = worker.listen_for_notices(self.undo)

    def finish_start_hooks(self) -> None:
        self.script.tracker.settle()
        self.script.tracker.name_iterators()
        self._initial_objects = self.loop_objects()

    def restore_script(self, is_final: bool = True) -> None:
        self.script.restore(self.checkpoints.files.relocate, is_final)

    def restore_rng_states(self) -> None:
        assert self.resume_position is not None
        self.order.restore(self.resume_position["random"], self.resume_position["rank"])
        if not self.script.is_resized:
            saved = {name: self.script.saved(f"random {name}") for name in self.order.states()}
            self.order.put({name: it for name, it in saved.items() if it is not None})

    def follow_loaders(self, loaders: list[Any]) -> None:
        self.order.follow(loaders)
        self.script.data.follow(loaders)
        self.loader_workers.follow(loaders, self.undo)

    def record_epoch_start(self, moment: int, is_last: bool) -> None:
        self.script.loop_values[f"data at {moment}"] = self.script.data.capture()
        self.order.record(moment, is_last)

    def replay_epoch_start(self, moment: int) -> None:
        self.script.data.put(self.script.saved(f"data at {moment}"))
        self.order.replay(moment)

    # A step

    def start_batch(self) -> None:
        self.hangs.set_busy(False)
        if self._update_count < WATCHED_STEPS and not (self.saves_together or self._step_watch):
            self._step_watch = self.script.tracker.watch_tensors()

    def enter(self, phase: StepPhase) -> None:
        if phase == StepPhase.UPDATING and not self.saves_together:
            # Otherwise the update would be queued behind a collective that may never finish.
            peers.wait_for_device()
            self._check_early_step()

        with self._lock:
            if (
                self._received_sigterm
                and self.phase == StepPhase.BETWEEN
                and not self.saves_together
            ):
                self._save_and_exit()
            self.phase = max(self.phase, phase)

    def _check_early_step(self) -> None:
        """Finds a tensor that changes before the update, such as a momentum encoder's. No snapshot has it right."""
        watch = self._step_watch
        self._step_watch = None
        self._update_count += 1
        if watch and (name := self.script.tracker.find_touched(watch)):
            self.script.obstacle = f"`{name}` changing in the middle of a step"

    def skip_step(self) -> None:
        """Records that a batch finished without a weight update."""
        with self._lock:
            self.phase = StepPhase.BETWEEN

    def position(
        self, library_position: TrainingPosition, is_finished: bool = False
    ) -> TrainingPosition:
        return {
            **library_position,
            **self.checkpoints.identity,
            "serial": self._serial,
            "is_finished": is_finished,
            "rank": rank(),
            "folders": files.current_folders(),
            "shape": self.shape,
            "random": self.order.states(),
            "order": self.order.records,
        }

    def mark(self, is_finished: bool = False, will_evaluate: bool = False) -> None:
        """Marks a point from which training can resume. All ranks must call this at the same points."""
        if is_finished and self.resume_position and self.resume_position["is_finished"]:
            return

        self.checkpoints.fallback.record_progress(self.step(), is_finished)
        self.loader_workers.warn_once()
        is_step = self.phase == StepPhase.UPDATED
        if self._evaluation_started_at is not None:
            self._evaluation_seconds = time.monotonic() - self._evaluation_started_at

        is_due = is_finished or rank() == 0 and time.monotonic() >= self._next_save_at
        if not self.saves_together:
            self._mark_with_snapshot(is_finished, is_due)
            # If an obstacle has just appeared, the last snapshot may be the only record of many steps.
            is_due = True
        else:
            self._serial += 1
        if self.saves_together:
            is_due |= will_evaluate and self._evaluation_seconds > LONG_EVALUATION_SECONDS
            self._mark_together(is_finished, is_due)

        self.has_own_checkpoint = False
        self._evaluation_started_at = time.monotonic() if will_evaluate else None
        if is_finished:
            self.hangs.disable()
        if is_step:
            self.hangs.record_step()
        if will_evaluate or not is_step:
            self.hangs.set_busy(True)

    def _take_snapshot(self, is_finished: bool) -> Snapshot:
        library_position, write = self.snapshot()
        position = self.position(library_position, is_finished)
        # A plain checkpoint is written from a snapshot instead of by the library.
        position["is_plain"] = self.weights is not None
        return Snapshot(position, write)

    def _capture_script(self, position: TrainingPosition, is_thorough: bool) -> Capture:
        script = self.script
        if peers.size() > 1:
            script.loop_values.update(
                {f"random {name}": it for name, it in position["random"].items()}
            )

        for name, objects in self.loop_objects().items():
            if list(map(id, objects)) != list(map(id, self._initial_objects[name])):
                script.tracker.lost[f"trainer.{name}", ""] = (
                    "the script has replaced it during training"
                )

        def keep_files() -> files.FileList:
            return self.checkpoints.files.keep(
                self.named_paths() + script.tracker.named_paths(), is_thorough
            )

        return script.capture(keep_files, is_each_step=not self.saves_together)

    def _mark_with_snapshot(self, is_finished: bool, is_due: bool) -> None:
        assert self.weights is not None
        script = self.script
        is_step = self.phase == StepPhase.UPDATED
        # After an evaluation or a save, the previous snapshot stays until all ranks have finished that work.
        if not is_step:
            peers.vote(False)
        peers.wait_for_device()

        with self._lock:
            self._serial += 1
            self.weights.record_step()
            snapshot = self._take_snapshot(is_finished)
            capture = self._capture_script(
                snapshot.position, self.has_own_checkpoint or not is_step
            )
            self._snapshot, self._unshared = snapshot, capture
            self.phase = StepPhase.SHARING

        has_news = script.has_new_tensors(capture) or script.obstacle is not None
        has_changes, has_news, has_own_checkpoint, is_due = peers.vote(
            bool(capture.changes), has_news, self.has_own_checkpoint, is_due
        )
        self._share(capture, has_changes)
        if has_news or has_own_checkpoint or is_due:
            self.hangs.set_busy(True)
            if obstacle := self._find_obstacle(snapshot.position):
                return self._start_saving_together(obstacle)

        with self._lock:
            self.phase = StepPhase.BETWEEN
            if self._received_sigterm:
                self._save_and_exit()

        if is_due and self.checkpoints.fallback.may_save:
            self._save_periodically(snapshot)
        elif has_own_checkpoint:
            self.checkpoints.save_supplement(snapshot.position)
        if has_changes or is_due:
            self.checkpoints.prune_files()

    def _share(self, capture: Capture, has_changes: bool = True) -> None:
        changes_by_rank = peers.all_gather(capture.changes) if has_changes else []
        with self._lock:
            self.script.accept(capture, changes_by_rank)
            self._unshared = None

    def _inspect_script(self, position: TrainingPosition) -> None:
        """Captures the script's state with the checks that are too slow for each step. All ranks must call this."""
        with self._lock:
            self.script.tracker.compare_checksums()
            capture = self._capture_script(position, is_thorough=True)
            self._unshared = capture
        self._share(capture)
        self.script.compare_tensors()
        if self.weights:
            self.weights.warn_if_ranks_differ(self.script.tracker.shared_buffers())

    def _find_obstacle(self, position: TrainingPosition) -> str | None:
        self._inspect_script(position)
        return next(filter(None, peers.all_gather(self.script.obstacle)), None)

    def _mark_together(self, is_finished: bool, is_due: bool) -> None:
        has_notice = self._received_sigterm or bool(self._listener and self._listener.has_notice())
        must_stop, has_own_checkpoint, is_due = peers.vote(
            has_notice, self.has_own_checkpoint, is_due
        )
        if must_stop or has_own_checkpoint or is_due:
            with worker.reporting_progress(self.checkpoints.folder.path):
                is_saved = self._save_together(
                    is_finished, only_supplement=not (must_stop or is_due)
                )
            if must_stop:
                if is_saved:
                    tell(f"--recover: saved step {self.step()} on all processes before stopping")
                flush()
                signals.exit_by_sigterm()
        self.phase = StepPhase.BETWEEN

    def _save_together(self, is_finished: bool, only_supplement: bool) -> bool:
        if not self.checkpoints.fallback.may_save:
            return False

        started_at = time.monotonic()
        self.hangs.set_busy(True)
        with self._lock:
            self.phase = StepPhase.SAVING_TOGETHER
        if self.weights:
            self.weights.record_step()
            if peers.vote(self.weights.have_diverged())[0]:
                tell(
                    f"warning: --recover does not save step {self.step()}: its weights contain NaN"
                )
                self._schedule_next_save(started_at)
                return False

        snapshot = self._take_snapshot(is_finished)
        self._inspect_script(snapshot.position)
        if self.script.has_shards and rank() == 0:
            worker.report_fitting_sizes([peers.size()], peers.size())
        if only_supplement:
            self.checkpoints.save_supplement(snapshot.position)
            return False

        is_saved = self.checkpoints.save_together(snapshot)
        self.checkpoints.prune_files()
        self._schedule_next_save(started_at)
        return is_saved

    def _interval(self, save_duration: float) -> float:
        if self._configured_interval is not None:
            return self._configured_interval
        return max(SECONDS, MIN_TRAIN_TO_SAVE_RATIO * save_duration)

    def _schedule_next_save(self, started_at: float) -> None:
        self._next_save_at = time.monotonic() + self._interval(time.monotonic() - started_at)

    def _save_periodically(self, snapshot: Snapshot) -> None:
        assert self.weights is not None
        started_at = time.monotonic()
        has_failed = False
        try:
            if rank() == 0:
                with self._lock, worker.reporting_progress(self.checkpoints.folder.path):
                    self.checkpoints.save_alone(snapshot, self.weights)
            else:
                snapshot.write(None)
        except Exception as error:
            if peers.is_peer_failure(error):
                raise
            has_failed = True
            tell(f"warning: --recover could not save step {snapshot.position['step']}: {error}")

        # Wait for rank 0, so that another rank can save the last step if rank 0 is lost first.
        if not peers.vote(has_failed)[0]:
            self.checkpoints.record_files("newest")
        self._schedule_next_save(started_at)

    # Interruptions

    def _save_last_step(self, reason: str) -> None:
        """Saves the last completed step if possible, and logs the outcome."""
        if self.weights is None or self.saves_together or not self.checkpoints.fallback.may_save:
            return

        try:
            if self.phase == StepPhase.UPDATING:
                raise RuntimeError("it happened in the middle of updating the weights")
            if self.script.obstacle:
                raise RuntimeError(f"no process can save alone with {self.script.obstacle}")
            if self.phase == StepPhase.UPDATED:
                self._snapshot_during_callbacks(self.weights)
            if self._unshared:
                self.script.accept_for_all(self._unshared)
                self._unshared = None

            with worker.reporting_progress(self.checkpoints.folder.path):
                if self._snapshot and self.checkpoints.save_alone(self._snapshot, self.weights):
                    log_line(
                        f"--recover: saved step {self._snapshot.position['step']} after {reason}"
                    )
        except Exception as error:  # noqa: BLE001
            log_line(f"warning: --recover could not save after {reason}: {error}")

    def _snapshot_during_callbacks(self, weights: WeightTracker) -> None:
        """Takes the snapshot of a step whose callbacks were interrupted, if they have never changed any state."""
        if not self.script.has_script_values:
            weights.record_step()
            with weights.readable():
                self._serial += 1
                self._snapshot = self._take_snapshot(False)
                self._unshared = self._capture_script(self._snapshot.position, is_thorough=False)
        if self.script.has_script_values:
            raise RuntimeError("it happened while callbacks were updating their state")

        self.phase = StepPhase.BETWEEN
        log_line(
            f"warning: --recover: the callbacks after step {self.step()} were interrupted, and do not run again"
        )

    def _save_and_flush(self, reason: str) -> None:
        self._save_last_step(reason)

        # Flush in another thread, because the main thread may hold the stdout or stderr lock.
        flusher = threading.Thread(target=flush, daemon=True)
        flusher.start()
        flusher.join(0.2)

    def _save_and_exit(self, error: object = None) -> NoReturn:
        """Saves and exits the process. No more user code runs, because it might report success."""
        with self._lock:
            self.hangs.disable()
            self._save_and_flush("the loss of another process" if error else "SIGTERM")

            # Wait for SIGTERM, so that the cluster sees the lost process exit first.
            deadline = time.monotonic() + 1
            while not self._received_sigterm and time.monotonic() < deadline:
                time.sleep(0.002)
            if not self._received_sigterm:
                log_line(f"error: another process was lost: {str(error).partition('. ')[0][:300]}")
                os._exit(1)
            signals.exit_by_sigterm()

    @contextmanager
    def guarded(self) -> Iterator[None]:
        """Wraps the library's training loop, and saves if the loop fails or is interrupted."""
        try:
            yield
        except Exception as error:
            if peers.is_peer_failure(error) or self._received_sigterm:
                self._save_and_exit(None if self._received_sigterm else error)
            self.hangs.disable()
            with self._lock:
                self._save_last_step("an error")
            if self.script.has_saved_values and self.is_running:
                self._arrange_fallback(error)
            raise
        finally:
            with self._lock:
                if self._received_sigterm:
                    self._save_and_exit()
                self._snapshot, self.phase = None, StepPhase.BETWEEN
                self.undo.close()

    def _arrange_fallback(self, error: Exception) -> None:
        tracker = self.script.tracker
        # If only some of the state was kept, that may be why the script's own check has failed.
        is_deliberate = is_script_file(find_raising_file(error)) and not tracker.has_lost_state
        guards = tracker.restored_guards() | self.script.data.restored_guards()
        self.checkpoints.fallback.handle_error(error, self.step(), guards, is_deliberate)

    def _note_sigterm(self) -> None:
        self._received_sigterm = True

    def _handle_sigterm(self) -> None:
        self._received_sigterm = True
        phase, since = self.phase, time.monotonic()
        while True:
            with self._lock:
                if self.phase != phase:
                    phase, since = self.phase, time.monotonic()
                if time.monotonic() - since >= self._grace_seconds():
                    self._save_and_exit()
            time.sleep(0.005)

    def _grace_seconds(self) -> float:
        seconds = GRACE_SECONDS[self.phase]
        if self.saves_together:
            # A worker that announces notices sends SIGTERM only after a peer's failure, when waiting is in vain.
            is_peer_lost = self._listener is not None and peers.size() > 1
            margin = 1 if is_peer_lost else FINISH_STEP_SECONDS
            return max(seconds, margin + self.hangs.longest_step)
        if self.phase == StepPhase.UPDATED and self.script.has_script_values:
            return FINISH_STEP_SECONDS
        return seconds

    def _start_watchdog(self) -> None:
        training_thread = threading.current_thread()
        is_over = threading.Event()
        self.undo.callback(is_over.set)

        def watch() -> None:
            while not is_over.wait(WATCHDOG_INTERVAL_SECONDS) and not self._received_sigterm:
                if error := peers.find_backend_error():
                    self._save_and_exit(error)
                if seconds := self.hangs.hung_seconds():
                    self._end_hang(seconds, training_thread)

        threading.Thread(target=watch, name="recover-watchdog", daemon=True).start()

    def _end_hang(self, seconds: float, training_thread: threading.Thread) -> None:
        where = hangs.describe_position(training_thread)
        log_line(f"warning: --recover: no step for {seconds:.0f} s; rank {rank()} is in {where}")
        # The training thread may hang while it holds the lock.
        if self._lock.acquire(timeout=FINISH_STEP_SECONDS):
            self._save_and_flush("a hang")

        count = hangs.count_hang(self.checkpoints.folder.path, self.step(), calls.attempt_id())
        if count >= hangs.MAX_HANGS_AT_ONE_STEP:
            log_line(
                f"error: --recover: training has hung {count} times after step {self.step()}; fix the script, or raise --hang-min"
            )
            os._exit(1)
        # The cluster takes SIGKILL for a loss, which uses up no retry.
        os.kill(os.getpid(), signal.SIGKILL)
