"""Finds the program `cluster`, runs it without a shell, and turns its failures into exceptions."""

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
Word = str | int | float | os.PathLike[str]
#: True is a flag without a value, False and None are none, a list repeats it, and a dict gives it as KEY=VALUE.
Option = Word | Sequence[Word] | Mapping[str, Word] | None

WHEEL = "cohort-cluster"
# The flags that every command has.
OF_CLUSTER = ("dir", "config", "project")
CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class Error(Exception):
    """A command has failed.

    `kind` is its class, such as `usage`, `not-found` or `job-failed`, if it has one, and `code` its exit code.
    `document` is the last that it has printed: for a training whose model was not deployed, the report.
    """

    def __init__(self, message: str, code: int = 1, document: Document | None = None) -> None:
        super().__init__(message)
        self.code, self.document = code, document or {}
        self.kind: str | None = self.document.get("class")

    def _render_traceback_(self) -> list[str]:
        """Jupyter shows this instead of our frames."""
        return shown(f"cohort.Error: {self}").splitlines()


def shown(text: str) -> str:
    """Text that cannot change a terminal."""
    return CONTROLS.sub("\ufffd", text)


def find() -> str:
    """The path of `cluster`. A kernel's PATH often lacks the folder in which its wheel has put it."""
    if named := os.environ.get("COHORT_PROGRAM"):
        return named
    for wheel in metadata.distributions(name=WHEEL, path=[str(Path(__file__).parents[2])]):
        for file in wheel.files or ():
            if file.name == "cluster" and (found := shutil.which(str(file.locate()))):
                return found
    if found := shutil.which("cluster"):
        return found
    raise Error(f"`cluster` is not on PATH: install the wheel {WHEEL}, or set COHORT_PROGRAM")


def word(value: object) -> str:
    if not isinstance(value, (str, numbers.Real, os.PathLike)):
        raise TypeError(f"found a {type(value).__name__}, expected a text, a number or a path")
    return os.fspath(value) if isinstance(value, os.PathLike) else str(value)


def words(command: str, arguments: Iterable[Word], options: Mapping[str, Option]) -> list[str]:
    """A command line in which no value can be taken for a flag."""
    flags = []
    for name, value in options.items():
        flag = "--" + name.replace("_", "-")
        if value is None or isinstance(value, bool):
            flags += [flag] if value else []
        elif isinstance(value, Mapping):
            if wrong := [key for key in value if "=" in word(key)]:
                raise ValueError(f"{name} has the key {wrong[0]!r}, expected one without `=`")
            flags += [f"{flag}={word(key)}={word(it)}" for key, it in value.items()]
        else:
            several = value if isinstance(value, (list, tuple)) else [value]
            flags += [f"{flag}={word(it)}" for it in several]
    return [command, "--json", *flags, "--", *map(word, arguments)]


def of_cluster(options: Mapping[str, Option]) -> dict[str, Option]:
    return {name: value for name, value in options.items() if name in OF_CLUSTER}


class Command:
    """A process of `cluster`. `take` gets each line of its output; its messages are shown at once."""

    def __init__(self, words: Sequence[str], take: Callable[[str], None]) -> None:
        self.take, self.last = take, ""
        # Its last words, which become the exception.
        self.error: list[str] = []
        program, pipe = find(), subprocess.PIPE
        try:
            # Jupyter interrupts a whole process group. A second signal would mean "do not wait".
            self.process = subprocess.Popen(
                [program, *words],
                stdin=subprocess.DEVNULL,
                stdout=pipe,
                stderr=pipe,
                start_new_session=True,
            )
        except OSError as error:
            raise Error(f"cannot start `{program}`: {error.strerror}") from None

    def output(self, line: str) -> None:
        self.last = line
        self.take(line)

    def message(self, line: str) -> None:
        if self.error or line.startswith("error: "):
            self.error.append(line)
        else:
            print(line, file=sys.stderr, flush=True)

    def check(self) -> None:
        code, text = self.process.wait(), "\n".join(self.error).strip()
        if code:
            document = {}
            with suppress(ValueError, TypeError):
                document = dict(json.loads(self.last))
            text = text.removeprefix("error: ") or f"`cluster` has ended with the code {code}"
            raise Error(text, code, document)
        if text:
            print(text, file=sys.stderr)


def pump(pipes: selectors.BaseSelector) -> None:
    """Passes on whole lines until all pipes are closed. It can go on after an interrupt."""
    while pipes.get_map():
        for key, _ in pipes.select():
            take, rest = key.data
            piece = os.read(key.fd, 1 << 16)
            rest += piece or (b"\n" if rest else b"")
            if not piece:
                pipes.unregister(key.fileobj)
            if not piece or b"\n" in piece:
                *lines, rest[:] = rest.split(b"\n")
                for line in lines:
                    take(line.decode(errors="replace"))


def call(lines: Sequence[Sequence[str]], take: Callable[[str], None], left: str = "") -> None:
    """Runs commands at the same time. `left`: what to say after an interrupt, which they get as Ctrl-C."""
    with ExitStack() as stack:
        pipes, commands = stack.enter_context(selectors.DefaultSelector()), []
        for words in lines:
            commands.append(command := Command(words, take))
            process = stack.enter_context(command.process)
            # After a second interrupt, or an exception of `take`.
            stack.callback(process.terminate)
            for pipe, to in ((process.stdout, command.output), (process.stderr, command.message)):
                assert pipe
                pipes.register(pipe, selectors.EVENT_READ, (to, bytearray()))
        try:
            pump(pipes)
        except KeyboardInterrupt as interrupt:
            if left:
                print("\n" + shown(left), file=sys.stderr, flush=True)
            for command in commands:
                command.process.send_signal(signal.SIGINT)
            pump(pipes)
            for line in (line for command in commands for line in command.error):
                print(line, file=sys.stderr)
            # In Jupyter, our frames would bury these lines.
            vars(interrupt)["_render_traceback_"] = lambda: ["KeyboardInterrupt"]
            raise
        for command in commands:
            command.check()


def documents(words: Sequence[str], left: str = "") -> list[Document]:
    lines: list[str] = []
    call([words], lines.append, left)
    return [json.loads(line) for line in lines]


def result(words: Sequence[str], left: str = "") -> Document:
    return documents(words, left)[-1]
