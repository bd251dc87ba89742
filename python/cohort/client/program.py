"""Locates the `cluster` binary, runs it without a shell, and turns its failures into exceptions."""

from __future__ import annotations

import json
import numbers
import os
import re
import selectors
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from importlib import metadata
from pathlib import Path
from typing import Any

Document = dict[str, Any]
Argument = str | int | float | os.PathLike[str]
#: True gives a bare flag, False and None omit it, a list repeats it, and a dict gives KEY=VALUE pairs.
Option = Argument | Sequence[Argument] | Mapping[str, Argument] | None

WHEEL_NAME = "cohort-cluster"
# If `cluster env` has unpacked this package, this file beside it holds the path of that `cluster`.
PROGRAM_FILE = "cohort-program"
# Flags accepted by every command.
GLOBAL_FLAGS = ("dir", "config", "project")
CONTROL_CHARACTERS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class Error(Exception):
    """Raised when a command fails.

    `kind` is the error class, if any, such as `usage`, `not-found` or `job-failed`, and `code` is the exit code.
    `document` is the last JSON document printed; if training did not deploy its model, that is the report.
    """

    def __init__(self, message: str, code: int = 1, document: Document | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.document = document or {}
        self.kind: str | None = self.document.get("class")

    def _render_traceback_(self) -> list[str]:
        """Returns the lines that Jupyter shows instead of a stack trace."""
        return sanitize(f"cohort.Error: {self}").splitlines()


def sanitize(text: str) -> str:
    """Replaces control characters so that the text is safe to print to a terminal."""
    return CONTROL_CHARACTERS.sub("\ufffd", text)


def find() -> str:
    """Returns the path of `cluster`. A Jupyter kernel's PATH often lacks the wheel's script directory."""
    if configured_path := os.environ.get("COHORT_PROGRAM"):
        return configured_path

    install_dir = Path(__file__).parents[2]
    for wheel in metadata.distributions(name=WHEEL_NAME, path=[str(install_dir)]):
        for file in wheel.files or ():
            if file.name == "cluster" and (executable := shutil.which(str(file.locate()))):
                return executable

    with suppress(OSError):
        if executable := shutil.which(os.fsdecode((install_dir / PROGRAM_FILE).read_bytes())):
            return executable

    if executable := shutil.which("cluster"):
        return executable
    raise Error(f"`cluster` is not on PATH: install the wheel {WHEEL_NAME}, or set COHORT_PROGRAM")


def word(value: object) -> str:
    if not isinstance(value, (str, numbers.Real, os.PathLike)):
        raise TypeError(f"found a {type(value).__name__}, expected a string, a number or a path")
    return os.fspath(value) if isinstance(value, os.PathLike) else str(value)


def words(command: str, arguments: Iterable[Argument], options: Mapping[str, Option]) -> list[str]:
    """Builds a command line in which no value can be mistaken for a flag."""
    flags = []
    for name, value in options.items():
        flag = "--" + name.replace("_", "-")
        if value is None or isinstance(value, bool):
            flags += [flag] if value else []
        elif isinstance(value, Mapping):
            if invalid_keys := [key for key in value if "=" in word(key)]:
                raise ValueError(
                    f"{name} has the key {invalid_keys[0]!r}, expected one without `=`"
                )
            flags += [f"{flag}={word(key)}={word(item)}" for key, item in value.items()]
        else:
            items = value if isinstance(value, (list, tuple)) else [value]
            flags += [f"{flag}={word(item)}" for item in items]

    return [command, "--json", *flags, "--", *map(word, arguments)]


def global_options(options: Mapping[str, Option]) -> dict[str, Option]:
    return {name: value for name, value in options.items() if name in GLOBAL_FLAGS}


class Command:
    """A running `cluster` process. Stdout lines go to a callback, and stderr is shown immediately."""

    def __init__(self, argv: Sequence[str], on_line: Callable[[str], None]) -> None:
        self.take = on_line
        self.last = ""
        # Stderr from the `error:` line onward, which becomes the exception message.
        self.error: list[str] = []

        executable = find()
        pipe = subprocess.PIPE
        try:
            # Use a new session, because Jupyter interrupts the whole process group. The command would then get both
            # that signal and the forwarded one, and a second signal makes it exit without waiting.
            self.process = subprocess.Popen(
                [executable, *argv],
                stdin=subprocess.DEVNULL,
                stdout=pipe,
                stderr=pipe,
                start_new_session=True,
            )
        except OSError as error:
            raise Error(f"cannot start `{executable}`: {error.strerror}") from None

    def output(self, line: str) -> None:
        self.last = line
        self.take(line)

    def message(self, line: str) -> None:
        if self.error or line.startswith("error: "):
            self.error.append(line)
        else:
            print(line, file=sys.stderr, flush=True)

    def check(self) -> None:
        code = self.process.wait()
        text = "\n".join(self.error).strip()
        if code:
            document = {}
            with suppress(ValueError, TypeError):
                document = dict(json.loads(self.last))
            text = text.removeprefix("error: ") or f"`cluster` exited with code {code}"
            raise Error(text, code, document)
        if text:
            print(text, file=sys.stderr)


def forward_lines(pipes: selectors.BaseSelector) -> None:
    """Forwards complete lines until all pipes close. Can be resumed after an interrupt."""
    while pipes.get_map():
        for key, _ in pipes.select():
            on_line, pending = key.data
            chunk = os.read(key.fd, 1 << 16)
            pending += chunk or (b"\n" if pending else b"")
            if not chunk:
                pipes.unregister(key.fileobj)
            if not chunk or b"\n" in chunk:
                *lines, pending[:] = pending.split(b"\n")
                for line in lines:
                    on_line(line.decode(errors="replace"))


def call(lines: Sequence[Sequence[str]], take: Callable[[str], None], left: str = "") -> None:
    """Runs commands concurrently. On an interrupt, prints the given message and forwards Ctrl-C to the commands."""
    with ExitStack() as stack:
        pipes = stack.enter_context(selectors.DefaultSelector())
        commands = []
        for argv in lines:
            commands.append(command := Command(argv, take))
            process = stack.enter_context(command.process)
            # Clean up after a second interrupt or an exception in the callback.
            stack.callback(process.terminate)
            for pipe, handler in (
                (process.stdout, command.output),
                (process.stderr, command.message),
            ):
                assert pipe
                pipes.register(pipe, selectors.EVENT_READ, (handler, bytearray()))

        try:
            forward_lines(pipes)
        except KeyboardInterrupt as interrupt:
            if left:
                print("\n" + sanitize(left), file=sys.stderr, flush=True)
            for command in commands:
                command.process.send_signal(signal.SIGINT)
            forward_lines(pipes)

            for line in (line for command in commands for line in command.error):
                print(line, file=sys.stderr)
            # In Jupyter, a stack trace would bury the messages above.
            vars(interrupt)["_render_traceback_"] = lambda: ["KeyboardInterrupt"]
            raise

        for command in commands:
            command.check()


def run_for_documents(argv: Sequence[str], left: str = "") -> list[Document]:
    lines: list[str] = []
    call([argv], lines.append, left)
    return [json.loads(line) for line in lines]


def result(words: Sequence[str], left: str = "") -> Document:
    return run_for_documents(words, left)[-1]
