"""One call of `train` or `fit`: finds its checkpoint, and saves the last finished step when it is interrupted.

The main thread tells the phase of its step, and takes a cheap snapshot after each. It may be stuck in a collective when
SIGTERM comes, so a second thread waits for the signal. Whichever thread saves keeps `_lock` until the process ends, and the
main thread needs that lock before it changes the weights.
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
from typing import Any, NoReturn

from . import calls, peers
from .batch import Shape
from .folder import Checkpoint, Folder, Position, age, listing, root
from .hooks import flush, rank, refuse, say, tell
from .order import Order
from .state import Weights

#: Writes a snapshot into a folder, and returns the name of what the library loads. In a periodic save, the ranks that write
#: nothing call it with None, because hooks of the program may expect all ranks.
Write = Callable[[Path | None], str]

SECONDS_VARIABLE = "COHORT_RECOVER_SECONDS"
SECONDS = 60.0
#: By default, training lasts at least this many times as long as its periodic saves.
TRAINING_PER_SAVE = 50


class Phase(IntEnum):
    #: The weights are those of the snapshot.
    BETWEEN = 0
    #: The last backward pass of a step. A peer may have finished this step already.
    BACKWARD = 1
    UPDATING = 2
    #: The step has finished, and callbacks run.
    UPDATED = 3


#: For how many seconds after SIGTERM the main thread may try to finish its step.
PATIENCE = {Phase.BETWEEN: 0, Phase.BACKWARD: 1, Phase.UPDATING: 20, Phase.UPDATED: 1}

#: Gives SIGTERM back to the program.
_release: Callable[[], None] | None = None


def _release_sigterm() -> None:
    global _release
    if _release:
        _release()
        _release = None


# A child's SIGTERM, such as that of `Pool.terminate`, must not look like ours.
os.register_at_fork(after_in_child=_release_sigterm)


def _is_below_a_hasty_shell() -> bool:
    """Whether a shell leads this process's group and ends at SIGTERM. The worker then kills the group."""
    try:
        lines = Path(f"/proc/{os.getpgrp()}/status").read_text().splitlines()
    except OSError:
        return False
    status = {name: value.strip() for name, _, value in (it.partition(":") for it in lines)}
    handled = int(status["SigCgt"], 16) | int(status["SigIgn"], 16)
    return status["Name"] in ("sh", "bash", "dash") and not handled >> signal.SIGTERM - 1 & 1


def _seconds() -> float | None:
    text = os.environ.get(SECONDS_VARIABLE)
    try:
        if text is None or float(text) >= 0:
            return None if text is None else float(text)
    except ValueError:
        pass
    refuse(f"{SECONDS_VARIABLE} is `{text}`; expected a number of seconds, such as 60")


class Training:
    """The libraries' subclasses provide `snapshot` and `own_checkpoint`."""

    def __init__(self) -> None:
        self.undo = ExitStack()
        self.order = Order()
        self.phase = Phase.BETWEEN
        #: Where this call has resumed.
        self.resumed: Position | None = None
        self.shape: Shape | None = None
        self.weights: Weights | None = None
        self._lock = threading.RLock()
        self._snapshot: tuple[Position, Write] | None = None
        self.is_running = self._is_terminated = False
        self._serial = self._next_check = 0
        self._seconds = _seconds()
        self._due = 0.0
        self._former_together = (0, 0)
        self._checked = (time.monotonic(), 0)

    def snapshot(self) -> tuple[Position, Write]:
        """The library's part of the position, with `step`, and a function that writes this state later."""
        raise NotImplementedError

    def own_checkpoint(self) -> Checkpoint | None:
        """The checkpoint from which the program wants to resume, if it is complete and has a position."""
        raise NotImplementedError

    def find(self, recipe: calls.Recipe) -> Checkpoint | None:
        """Chooses the folder of this call, and the checkpoint from which all ranks resume. It is a collective."""
        top = root()
        assert top is not None
        recipe, size = peers.gather(recipe)[0], peers.size()
        call, turn = peers.from_first(
            calls.choose(top, recipe, size) if size == 1 or rank() == 0 else (0, 0)
        )
        calls.take(top, call)
        self._identity = {
            "call": call,
            "turn": turn,
            "recipe": recipe,
            "processes": size,
            "start": calls.start(),
        }
        self._folder = Folder(top, call)
        ours = self._folder.newest()
        own = self.own_checkpoint() if ours else None
        ages = peers.gather([it and age(it.position) for it in (ours, own)])
        if any(it[0] != ages[0][0] for it in ages):
            refuse(
                "the hosts have different checkpoints; start all processes again with `cluster resume`"
            )
        if ours is None:
            return None
        is_newer = own and own.position["step"] > ours.position["step"]
        # Several calls may save into one folder of the program.
        is_same = own and all(
            own.position.get(it) == ours.position[it] for it in ("call", "recipe")
        )
        is_usable = is_same and all(it == ages[0] for it in ages)
        chosen = own if own and is_newer and is_usable else ours
        self.resumed = chosen.position
        self.shape, self.order.records = self.resumed["shape"], self.resumed["order"]
        self._serial, self._former_together = self.resumed["serial"], age(ours.position)
        step, source = self.resumed["step"], "" if chosen is ours else f", from {chosen.path}"
        if self.resumed["is_finished"]:
            tell(f"--recover: this training has already finished, at step {step}")
        else:
            tell(f"--recover: training continues after step {step}{source}")
        return chosen

    def begin(self, model: Any, divided_by: str | None) -> None:
        """Call this just before the loop. `divided_by` names what keeps a single process from saving."""
        self._snapshot, self.phase = None, Phase.BETWEEN
        if self.is_running:
            return
        self.is_running = True
        self._checked = (time.monotonic(), self._serial)
        # The first step is saved at once: that fixes the global batch, and shows whether saving works.
        self._due = time.monotonic() + self._interval(0) if self.resumed else 0.0
        if divided_by:
            tell(
                f"warning: --recover: with {divided_by}, no process can save alone; "
                "a failure or a stop returns to the last periodic checkpoint"
            )
            return
        self.weights = Weights(model)
        if threading.current_thread() is threading.main_thread():
            self._catch_sigterm()
            if _is_below_a_hasty_shell():
                tell(
                    "warning: --recover may have no time to save at a stop or a notice, because the shell ends first; "
                    "start Python with `exec`, or begin the shell's script with `trap 'exit 143' TERM;`"
                )
        else:
            tell("warning: --recover cannot save at a stop or a notice: train in the main thread")

    def enter(self, phase: Phase) -> None:
        with self._lock:
            if self._is_terminated and self.phase == Phase.BETWEEN:
                self._end()
            self.phase = max(self.phase, phase)

    def skip_step(self) -> None:
        """A batch has ended without an update."""
        with self._lock:
            self.phase = Phase.BETWEEN

    def position(self, of_library: Position, is_finished: bool = False) -> Position:
        return {
            **of_library,
            **self._identity,
            "serial": self._serial,
            "is_finished": is_finished,
            "rank": rank(),
            "shape": self.shape,
            "random": self.order.states(),
            "order": self.order.records,
        }

    def restore_random(self) -> None:
        assert self.resumed is not None
        self.order.restore(self.resumed["random"], self.resumed["rank"])

    def mark(self, is_finished: bool = False) -> None:
        """Training can resume from here. All ranks call this at the same places."""
        if is_finished and self.resumed and self.resumed["is_finished"]:
            return
        with self._lock:
            self._serial += 1
            if self.weights:
                self._take(is_finished)
            self.phase = Phase.BETWEEN
            if self._is_terminated:
                self._end()
        if is_finished or self._is_due():
            begun = time.monotonic()
            if self.weights:
                self._save_periodically()
            else:
                self._save_together(is_finished)
            self._due = time.monotonic() + self._interval(time.monotonic() - begun)
        if is_finished:
            # If rank 0 is lost before it has saved, another one does it.
            peers.gather(None)

    def _take(self, is_finished: bool) -> tuple[Position, Write]:
        if self.weights:
            self.weights.remember()
        position, write = self.snapshot()
        self._snapshot = self.position(position, is_finished), write
        return self._snapshot

    def _interval(self, save: float) -> float:
        return max(SECONDS, TRAINING_PER_SAVE * save) if self._seconds is None else self._seconds

    def _is_due(self) -> bool:
        """Rank 0 decides, and tells the others when to ask again, so that few steps need a collective."""
        if self._serial < self._next_check:
            return False
        now, (then, serial) = time.monotonic(), self._checked
        pace = max(now - then, 1e-6) / max(self._serial - serial, 1)
        wait = int(min(max((self._due - now) / pace / 2, 1), 100))
        is_due, wait = peers.from_first((now >= self._due, wait))
        self._checked, self._next_check = (now, self._serial), self._serial + wait
        return is_due

    def _save_periodically(self) -> None:
        assert self._snapshot is not None
        try:
            if rank() == 0:
                with self._lock:
                    self._save_alone()
            else:
                self._snapshot[1](None)
        except Exception as error:
            if peers.is_lost(error):
                raise
            tell(f"warning: --recover could not save step {self._snapshot[0]['step']}: {error}")

    def _save_together(self, is_finished: bool) -> None:
        position, write = self._take(is_finished)
        place = self._folder.place(position, calls.start_id())
        entry = write(place)
        peers.gather(None)
        files = {name: size for it in peers.gather(listing(place)) for name, size in it.items()}
        if rank() == 0:
            self._folder.commit(place, entry, files, position)
        # The one before stays, because a lost host may not have uploaded its part of the newest.
        self._folder.prune_before(self._former_together)
        self._former_together = age(position)

    def _save_alone(self) -> bool:
        """False if this host has that step already."""
        assert self._snapshot is not None and self.weights is not None
        position, write = self._snapshot
        with self._folder.locked(), self.weights.readable():
            known = self._folder.newest()
            if known and age(known.position) >= age(position):
                return False
            if self.weights.have_diverged():
                raise RuntimeError("its weights have NaN, so the checkpoint before stays")
            with self._folder.writing(position, f"{calls.start_id()}-r{rank()}") as place:
                entry = None if self.weights.have_changed() else write(place)
                if entry is None or self.weights.have_changed():
                    raise RuntimeError("the program has changed the weights since that step")
                self._folder.commit(place, entry, listing(place), position)
            self._folder.prune_before(age(position))
        return True

    def _save_last(self, reason: str) -> None:
        """Saves what can be saved, and says what has happened."""
        try:
            if self.weights is None:
                return
            if self.phase == Phase.UPDATING:
                raise RuntimeError("it came in the middle of an update of the weights")
            if self.phase == Phase.UPDATED:
                self._serial += 1
                self._take(False)
            if self._snapshot and self._save_alone():
                say(f"--recover: saved step {self._snapshot[0]['step']} after {reason}")
        except Exception as error:  # noqa: BLE001
            say(f"warning: --recover could not save after {reason}: {error}")

    def _end(self, error: BaseException | None = None) -> NoReturn:
        """Saves, and ends the process. Nothing of the program runs any more: it could report a success."""
        with self._lock:
            self._save_last("the loss of another process" if error else "SIGTERM")
            # The main thread may hold the lock of a stream.
            flusher = threading.Thread(target=flush, daemon=True)
            flusher.start()
            flusher.join(0.2)
            # The cluster should see the process that was lost end first. It then sends SIGTERM.
            deadline = time.monotonic() + 1
            while not self._is_terminated and time.monotonic() < deadline:
                time.sleep(0.002)
            if not self._is_terminated:
                say(f"error: another process was lost: {str(error).partition('. ')[0][:300]}")
                os._exit(1)
            # `signal.signal` works only in the main thread.
            ctypes.CDLL(None).signal(signal.SIGTERM, ctypes.c_void_p(0))
            signal.raise_signal(signal.SIGTERM)
            os._exit(128 + signal.SIGTERM)

    @contextmanager
    def guarded(self) -> Iterator[None]:
        """Surrounds the library's loop."""
        try:
            yield
        except Exception as error:
            if peers.is_lost(error) or self._is_terminated:
                self._end(None if self._is_terminated else error)
            with self._lock:
                self._save_last("an error")
            raise
        finally:
            with self._lock:
                if self._is_terminated:
                    self._end()
                self._snapshot, self.phase = None, Phase.BETWEEN
                self.undo.close()

    def _catch_sigterm(self) -> None:
        global _release
        reader, writer = os.pipe()
        os.set_blocking(writer, False)

        def note(number: int, frame: object) -> None:
            self._is_terminated = True
            # A DataLoader's workers get the signal, too. PyTorch would raise an error for them in the middle of a step.
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)

        def release() -> None:
            # At the end of `fit`, Lightning has put the program's handler back. `handler` is then Lightning's own.
            if signal.getsignal(signal.SIGTERM) is note:
                signal.signal(signal.SIGTERM, signal.SIG_DFL if handler is None else handler)
            signal.set_wakeup_fd(wakeup)
            os.close(writer)

        handler = signal.signal(signal.SIGTERM, note)
        wakeup = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        _release = release
        self.undo.callback(_release_sigterm)
        threading.Thread(target=self._watch, args=[reader], name="recover", daemon=True).start()

    def _watch(self, reader: int) -> None:
        while signal.SIGTERM not in (numbers := os.read(reader, 64)):
            if not numbers:
                return os.close(reader)
        self._is_terminated, since = True, time.monotonic()
        while True:
            with self._lock:
                if time.monotonic() - since >= PATIENCE[self.phase]:
                    self._end()
            time.sleep(0.005)
