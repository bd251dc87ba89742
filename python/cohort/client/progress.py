"""Shows the documents of `cluster follow` and `cluster logs` as lines of text."""

from __future__ import annotations

import io
import json
import sys
import time
from collections.abc import Sequence

from .program import call, shown

# Jupyter keeps every update in memory, and drops those that come too quickly.
STEP_SECONDS = 0.5
# In a file or a pipe, each update is a line.
FILE_STEP_SECONDS = 10.0
ENDED = ("succeeded", "failed", "stopped")


class Progress:
    """Steps replace each other in one line. All goes to one stream, which keeps the order in Jupyter."""

    def __init__(self) -> None:
        self.state, self.step, self.step_time, self.has_ended = "", "", 0.0, False
        # Jupyter's stream is no terminal either, but is of another class.
        self.is_file = isinstance(sys.stdout, io.TextIOWrapper) and not sys.stdout.isatty()
        self.pause = FILE_STEP_SECONDS if self.is_file else STEP_SECONDS

    def say(self, text: str, is_step: bool = False) -> None:
        is_step = is_step and not self.is_file
        erased = f"\r{' ' * len(self.step)}\r" if self.step else ""
        self.step = text if is_step else ""
        sys.stdout.write(erased + text + ("" if is_step else "\n"))

    def show(self, line: str) -> None:
        it = json.loads(line)
        event = it.get("event")
        if "stream" in it:
            # As in a terminal, a program's colours and progress bars work.
            self.say(f"r{it['rank']}: {it['text']}" if it["rank"] else it["text"])
        elif event == "step" and "last_step" in it:
            if it["step"] == it["last_step"] or time.monotonic() > self.step_time + self.pause:
                self.step_time = time.monotonic()
                loss = f": loss {it['loss']:.4f}" if isinstance(it.get("loss"), float) else ""
                self.say(f"step {it['step']}/{it['last_step']}{loss}", is_step=True)
                sys.stdout.flush()
        elif event == "note":
            # The others repeat the status.
            if it.get("is_warning") or it["rank"] is not None:
                self.say(shown(it["text"]))
        elif event:
            # A status, why it waits, or the step of a pipeline.
            keys = ("step", "state", "details") if event == "step" else ("phase", "reason")
            parts = [str(it[key]) for key in keys if it.get(key)]
            state = ": ".join(parts[len(parts) == 2 and parts[1].startswith(parts[0]) :])
            if state and state != self.state:
                self.state, self.has_ended = state, it.get("phase") in ENDED
                if not self.has_ended:
                    self.say(shown(state))


def follow(commands: Sequence[Sequence[str]], left: str = "") -> None:
    """Runs commands, and shows what they print."""
    progress = Progress()
    try:
        call(commands, progress.show, left)
    finally:
        if progress.step:
            print()
    # After the last output. An exception says it itself.
    if progress.has_ended:
        print(shown(progress.state))
