"""Measures a release build beside its peers, and writes docs/benchmarks.md with its chart.

It also rewrites the figures of README.md and docs/what-to-expect.md. A run takes about an hour
on two idle cores, after the installation. Results are kept for one program on one machine, so
after an interruption or a failure, the same command measures only what is missing.

The exit code is 1 if a target is missed, and 2 if the documents were not written for an error.
"""

import argparse
import contextlib
import fcntl
import hashlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import results
import watched

from . import BENCHES, ROOT, Refused, document, machine
from .parts import PARTS, Part
from .peers import Cache, install_system

PART_SECONDS_MAX, CLEANUP_SECONDS = 1800, 20
QUIET = "HF_HUB_DISABLE_TELEMETRY MLFLOW_DISABLE_TELEMETRY DO_NOT_TRACK PYTHONUNBUFFERED"
# These scripts import the checkout's Python. After a new __pycache__ there, cargo builds again.
IMPORTING = ("flows", "drift")
BEGUN = time.monotonic()


def say(text: str) -> None:
    minutes, seconds = divmod(int(time.monotonic() - BEGUN), 60)
    print(f"[{minutes:02}:{seconds:02}] {text}", flush=True)


def build() -> Path:
    say("building a release")
    words = ["cargo", "build", "--release", "--locked", "--bin", "cluster"]
    if subprocess.run(words, cwd=ROOT, check=False).returncode:
        raise Refused("the build has failed")
    return ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "release/cluster"


def commit_of(program: Path, is_trial: bool) -> str:
    printed = subprocess.run([program, "--version"], capture_output=True, text=True, check=False)
    found = re.fullmatch(r"cluster \S+ \((.*)\)\n", printed.stdout)
    if not found:
        raise Refused(f"`{program} --version` does not print `cluster VERSION (COMMIT)`")
    if found[1] in document.DEVELOPMENT and not is_trial:
        raise Refused(f"`{program}` is a development build; leave out --program, or add --trial")
    return found[1]


def run_script(words: list[str], variables: dict[str, str], log: Path) -> None:
    """Leaves no process and no temporary file behind, also if it is interrupted."""
    with tempfile.TemporaryDirectory(prefix="bench", ignore_cleanup_errors=True) as folder:
        with log.open("w") as output:
            script = subprocess.Popen(
                words,
                cwd=folder,
                env=variables | {"TMPDIR": folder},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        try:
            script.wait(PART_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            say(f"not finished after {PART_SECONDS_MAX} s")
        finally:
            # Python runs its `finally` after this signal.
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(script.pid, signal.SIGINT)
                script.wait(CLEANUP_SECONDS)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(script.pid, signal.SIGKILL)
            for pid in watched.processes(Path(folder)):
                watched.send(pid, signal.SIGKILL, Path(folder))


class Run:
    """The results of one program on this machine."""

    def __init__(self, program: Path, cache: Cache, is_trial: bool) -> None:
        self.program, self.cache, self.is_trial = program, cache, is_trial
        self.commit = commit_of(program, is_trial)
        key = hashlib.sha256(program.read_bytes() + machine.identity().encode()).hexdigest()
        self.folder = cache.folder / ("trials" if is_trial else "results") / key[:12]

    def kept(self, part: Part) -> dict[str, Any] | None:
        path = self.folder / part.name / "result.json"
        found = json.loads(path.read_text()) if path.exists() else None
        return (
            found if found and found["command"] == shlex.join(part.words(self.is_trial)) else None
        )

    def check_checkout(self, chosen: list[Part]) -> None:
        """The document names one commit, also for the Python that runs from the checkout."""
        if self.is_trial or all(self.kept(it) for it in chosen if it.name in IMPORTING):
            return
        words = ["git", "diff", "--quiet", self.commit, "--", "python/cohort"]
        if subprocess.run(words, cwd=ROOT, check=False).returncode:
            raise Refused(f"python/cohort is not that of the program; check out `{self.commit}`")

    def measure(self, part: Part) -> None:
        folder, words = self.folder / part.name, part.words(self.is_trial)
        folder.mkdir(parents=True, exist_ok=True)
        lines, log = folder / "rows.jsonl", folder / "log"
        lines.write_text("")
        places = {name: self.cache.get(name) for name in part.needs(self.is_trial)}
        places |= {"cluster": self.program, "kept": folder}
        python = self.cache.python(part.python)
        command = [
            str(python),
            str(BENCHES / words[0]),
            *(it.format_map(places) for it in words[1:]),
        ]
        # The scripts choose the threads and the clusters, and Python must keep its bytecode.
        ignored = re.compile(r".*_NUM_THREADS|PYTHONDONTWRITEBYTECODE|COHORT_(DIR|CONFIG|PROJECT)")
        variables = {name: it for name, it in os.environ.items() if not ignored.fullmatch(name)}
        variables |= dict.fromkeys(QUIET.split(), "1")
        variables |= {results.VARIABLE: str(lines), "COHORT_PROGRAM": str(self.program)}
        if part.name in IMPORTING:
            variables["PYTHONPYCACHEPREFIX"] = str(self.cache.folder / "bytecode")
        if not self.is_trial and not machine.becomes_idle():
            raise Refused("other processes keep this machine busy; end them, and run this again")
        run_script(command, variables, log)
        found = [json.loads(line) for line in lines.read_text().splitlines()]
        # A text is a false claim, and `None` the end.
        if len(found) < 2 or found.pop() is not None or not all(type(it) is dict for it in found):
            print(*log.read_text(errors="replace").splitlines()[-20:], sep="\n")
            say(f"{part.name} has FAILED; see {log}")
            return
        for row in found:
            print(f"        {results.Row(**row)}", flush=True)
        result = {"command": shlex.join(words), "date": time.strftime("%F"), "rows": found}
        (folder / "result.new").write_text(json.dumps(result))
        (folder / "result.new").rename(folder / "result.json")

    def measured(self) -> dict[str, Any]:
        about = {"commit": self.commit, "is_trial": self.is_trial, "peers": self.cache.versions()}
        return machine.describe() | about | {"parts": {it.name: self.kept(it) for it in PARTS}}


def measure_all(args: argparse.Namespace) -> int:
    cache, chosen = Cache(args.cache), [it for it in PARTS if not args.only or it.name in args.only]
    args.cache.mkdir(parents=True, exist_ok=True)
    lock = os.open(args.cache, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise Refused(f"another run uses `{args.cache}`; wait for it") from None
    run = None if args.install else Run(args.program or build(), cache, args.trial)
    if run:
        for part in chosen if args.again else []:
            shutil.rmtree(run.folder / part.name, ignore_errors=True)
        run.check_checkout(chosen)
    install_system()
    for part in chosen:
        for name in part.needs(args.trial):
            cache.get(name)
    if run is None:
        return 0
    for number, part in enumerate(chosen, 1):
        is_kept = run.kept(part) is not None
        say(f"{number}/{len(chosen)} {part.name}{': kept from an earlier run' * is_kept}")
        if not is_kept:
            run.measure(part)
    if failed := [it.name for it in chosen if not run.kept(it)]:
        raise Refused(f"failed: {', '.join(failed)}; the same command repeats only these")
    if missing := [it.name for it in PARTS if not run.kept(it)]:
        say(f"the documents also need: {', '.join(missing)}")
        return 0
    measured = run.measured()
    folder = run.folder / "preview" if args.trial else ROOT
    document.write(measured, folder)
    say(f"written: {folder / document.PAGE}")
    missed = [] if args.trial else document.missed(measured)
    for row in missed:
        print(f"        {row}")
    return 1 if missed else 0


def options() -> argparse.Namespace:
    def path(text: str) -> Path:
        return Path(text).resolve()

    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, names = parser.add_argument, [it.name for it in PARTS]
    add("--program", type=path, help="default: a release build of this checkout")
    add("--cache", type=path, default=ROOT / "target/benches", help="for peers, data and results")
    add("--only", nargs="+", choices=names, metavar="PART", help="measure only these")
    add("--again", action="store_true", help="forget their results first")
    add("--trial", action="store_true", help="tiny sizes, one round; writes only into the cache")
    instead = parser.add_mutually_exclusive_group().add_argument
    instead("--list", action="store_true", help="only print the parts and their commands")
    instead("--install", action="store_true", help="only install the peers and fetch the data")
    instead("--rewrite", action="store_true", help="write the documents from docs/benchmarks.json")
    return parser.parse_args()


def main() -> None:
    args = options()
    # Background jobs of a shell ignore SIGINT, and the scripts would inherit that.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        if args.list:
            for part in PARTS:
                print(f"{part.name:14}benches/{shlex.join(part.words(args.trial))}")
        elif args.rewrite:
            document.write(json.loads((ROOT / document.MEASURED).read_text()), ROOT)
        else:
            sys.exit(measure_all(args))
    except (Refused, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        say("interrupted; the same command continues")
        sys.exit(130)
