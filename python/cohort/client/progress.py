"""Renders the JSON output of `cluster follow` and `cluster logs` as text."""

from __future__ import annotations

import io
import json
import sys
import time
from collections.abc import Sequence

from .program import call, sanitize

# Jupyter keeps every update in memory, and drops those that come too quickly.
UPDATE_INTERVAL_SECONDS = 0.5
# In a file or a pipe, each update is a line.
FILE_UPDATE_INTERVAL_SECONDS = 10.0
TERMINAL_PHASES = ("succeeded", "failed", "stopped")


class Progress:
    """Prints progress, updating the step line in place. Uses only stdout, so Jupyter keeps the order."""

    def __init__(self) -> None:
        self.state = ""
        self.step = ""
        self.step_time = 0.0
        self.has_finished = False
        # Jupyter's stdout is not a TTY either, but it has a different class.
        self.is_file = isinstance(sys.stdout, io.TextIOWrapper) and not sys.stdout.isatty()
        self.pause = FILE_UPDATE_INTERVAL_SECONDS if self.is_file else UPDATE_INTERVAL_SECONDS

    def say(self, text: str, is_step: bool = False) -> None:
        is_step = is_step and not self.is_file
        erase_sequence = f"\r{' ' * len(self.step)}\r" if self.step else ""
        self.step = text if is_step else ""
        sys.stdout.write(erase_sequence + text + ("" if is_step else "\n"))

    def show(self, line: str) -> None:
        document = json.loads(line)
        event = document.get("event")

        if "stream" in document:
            # Leave job output unsanitized, so that colours and progress bars work.
            self.say(
                f"r{document['rank']}: {document['text']}" if document["rank"] else document["text"]
            )
        elif event == "step" and "last_step" in document:
            if (
                document["step"] == document["last_step"]
                or time.monotonic() > self.step_time + self.pause
            ):
                self.step_time = time.monotonic()
                loss = (
                    f": loss {document['loss']:.4f}"
                    if isinstance(document.get("loss"), float)
                    else ""
                )
                self.say(f"step {document['step']}/{document['last_step']}{loss}", is_step=True)
                sys.stdout.flush()
        elif event == "note":
            # Other notes only repeat the status.
            if document.get("is_warning") or document["rank"] is not None:
                self.say(sanitize(document["text"]))
        elif event:
            # The event is a status change, a reason for waiting, or a pipeline step.
            keys = ("step", "state", "details") if event == "step" else ("phase", "reason")
            parts = [str(document[key]) for key in keys if document.get(key)]
            # Drop the first part if the second already starts with it.
            state = ": ".join(parts[len(parts) == 2 and parts[1].startswith(parts[0]) :])
            if state and state != self.state:
                self.state, self.has_finished = state, document.get("phase") in TERMINAL_PHASES
                if not self.has_finished:
                    self.say(sanitize(state))


def follow(commands: Sequence[Sequence[str]], left: str = "") -> None:
    """Runs commands and renders their output."""
    progress = Progress()
    try:
        call(commands, progress.show, left)
    finally:
        if progress.step:
            print()

    # Print the final state after all output. On failure, the exception reports it instead.
    if progress.has_finished:
        print(sanitize(progress.state))
