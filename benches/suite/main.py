"""Benchmarks a release build against comparable tools (its peers), and writes the benchmark pages in docs.

Also updates the figures in README.md and docs/what-to-expect.md. After installation, a run takes over three hours
on two idle cores. The result of each part (benchmark) is cached per binary and machine, so after an interruption
or a failure the same command measures only what is missing.

Exits with 1 if a target is missed, and with 2 if an error prevented writing the documents.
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

from . import BENCHES, ROOT, SuiteError, document, machine
from .parts import PARTS, Part
from .peers import DependencyCache, install_system

PART_TIMEOUT_SECONDS = 3600
CLEANUP_SECONDS = 20
# These environment variables are set to 1 for every script.
ENABLED_VARIABLES = (
    "HF_HUB_DISABLE_TELEMETRY MLFLOW_DISABLE_TELEMETRY DO_NOT_TRACK PYTHONUNBUFFERED"
)
# These scripts import the checkout's Python package, where a new __pycache__ would trigger a cargo rebuild.
PARTS_IMPORTING_CHECKOUT = ("flows", "drift")
STARTED_AT = time.monotonic()


def log_progress(text: str) -> None:
    minutes, seconds = divmod(int(time.monotonic() - STARTED_AT), 60)
    print(f"[{minutes:02}:{seconds:02}] {text}", flush=True)


def build_release() -> Path:
    log_progress("building a release")
    arguments = ["cargo", "build", "--release", "--locked", "--bin", "cluster"]
    if subprocess.run(arguments, cwd=ROOT, check=False).returncode:
        raise SuiteError("the build has failed")
    return ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "release/cluster"


def read_commit(program: Path, is_trial: bool) -> str:
    result = subprocess.run([program, "--version"], capture_output=True, text=True, check=False)
    match = re.fullmatch(r"cluster \S+ \((.*)\)\n", result.stdout)
    if not match:
        raise SuiteError(f"`{program} --version` does not print `cluster VERSION (COMMIT)`")
    if match[1] in document.DEVELOPMENT_LABELS and not is_trial:
        raise SuiteError(f"`{program}` is a development build; leave out --program, or add --trial")
    return match[1]


def run_script(arguments: list[str], environment: dict[str, str], log: Path) -> None:
    """Runs a benchmark script, and removes its processes and temporary files even if interrupted."""
    with tempfile.TemporaryDirectory(prefix="bench", ignore_cleanup_errors=True) as folder:
        with log.open("w") as output:
            script = subprocess.Popen(
                arguments,
                cwd=folder,
                env=environment | {"TMPDIR": folder},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

        try:
            script.wait(PART_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            log_progress(f"not finished after {PART_TIMEOUT_SECONDS} s")
        finally:
            # SIGINT lets the script run its `finally` blocks.
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(script.pid, signal.SIGINT)
                script.wait(CLEANUP_SECONDS)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(script.pid, signal.SIGKILL)
            for pid in watched.processes_in_folder(Path(folder)):
                watched.signal_if_in_folder(pid, signal.SIGKILL, Path(folder))


class SuiteRun:
    """The results of one binary on this machine."""

    def __init__(self, program: Path, cache: DependencyCache, is_trial: bool) -> None:
        self.program = program
        self.cache = cache
        self.is_trial = is_trial
        self.commit = read_commit(program, is_trial)
        key = hashlib.sha256(program.read_bytes() + machine.identity().encode()).hexdigest()
        self.folder = cache.folder / ("trials" if is_trial else "results") / key[:12]

    def kept(self, part: Part) -> dict[str, Any] | None:
        path = self.folder / part.name / "result.json"
        result = json.loads(path.read_text()) if path.exists() else None
        return (
            result
            if result and result["command"] == shlex.join(part.words(self.is_trial))
            else None
        )

    def check_checkout(self, selected_parts: list[Part]) -> None:
        """Checks that the checkout's Python package is from the binary's commit. Some benchmarks import that
        package, and all results are published under that one commit.
        """
        if self.is_trial or all(
            self.kept(it) for it in selected_parts if it.name in PARTS_IMPORTING_CHECKOUT
        ):
            return

        arguments = ["git", "diff", "--quiet", self.commit, "--", "python/cohort"]
        if subprocess.run(arguments, cwd=ROOT, check=False).returncode:
            raise SuiteError(f"python/cohort is not that of the program; check out `{self.commit}`")

    def measure(self, part: Part) -> None:
        folder = self.folder / part.name
        arguments = part.words(self.is_trial)
        folder.mkdir(parents=True, exist_ok=True)
        rows_file = folder / "rows.jsonl"
        log = folder / "log"
        rows_file.write_text("")

        placeholders = {
            name: self.cache.get(name) for name in part.required_cache_entries(self.is_trial)
        }
        placeholders |= {"cluster": self.program, "kept": folder}
        python = self.cache.python(part.python)
        command = [
            str(python),
            str(BENCHES / arguments[0]),
            *(it.format_map(placeholders) for it in arguments[1:]),
        ]

        # The scripts choose their own thread counts and clusters, and Python must cache its bytecode.
        ignored_variables = re.compile(
            r".*_NUM_THREADS|PYTHONDONTWRITEBYTECODE|COHORT_(DIR|CONFIG|PROJECT)"
        )
        environment = {
            name: it for name, it in os.environ.items() if not ignored_variables.fullmatch(name)
        }
        environment |= dict.fromkeys(ENABLED_VARIABLES.split(), "1")
        environment |= {results.VARIABLE: str(rows_file), "COHORT_PROGRAM": str(self.program)}
        if part.name in PARTS_IMPORTING_CHECKOUT:
            environment["PYTHONPYCACHEPREFIX"] = str(self.cache.folder / "bytecode")

        if not self.is_trial and not machine.wait_until_idle():
            raise SuiteError("other processes keep this machine busy; end them, and run this again")
        run_script(command, environment, log)

        rows = [json.loads(line) for line in rows_file.read_text().splitlines()]
        # A string is a failed check, and a final `None` means that the script finished.
        if len(rows) < 2 or rows.pop() is not None or not all(type(it) is dict for it in rows):
            print(*log.read_text(errors="replace").splitlines()[-20:], sep="\n")
            log_progress(f"{part.name} has FAILED; see {log}")
            return

        for row in rows:
            print(f"        {results.Row(**row)}", flush=True)
        result = {"command": shlex.join(arguments), "date": time.strftime("%F"), "rows": rows}
        (folder / "result.new").write_text(json.dumps(result))
        (folder / "result.new").rename(folder / "result.json")

    def collect_measurements(self) -> dict[str, Any]:
        metadata = {
            "commit": self.commit,
            "is_trial": self.is_trial,
            "peers": self.cache.versions(),
        }
        parts = {part.name: result for part in PARTS if (result := self.kept(part))}
        return machine.describe() | metadata | {"parts": parts}


def measure_all(args: argparse.Namespace) -> int:
    cache = DependencyCache(args.cache)
    selected_parts = [it for it in PARTS if not args.only or it.name in args.only]
    args.cache.mkdir(parents=True, exist_ok=True)
    lock = os.open(args.cache, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise SuiteError(f"another run uses `{args.cache}`; wait for it") from None

    run = None if args.install else SuiteRun(args.program or build_release(), cache, args.trial)
    if run:
        for part in selected_parts if args.again else []:
            shutil.rmtree(run.folder / part.name, ignore_errors=True)
        run.check_checkout(selected_parts)

    install_system()
    for part in selected_parts:
        for name in part.required_cache_entries(args.trial):
            cache.get(name)
    if run is None:
        return 0

    for number, part in enumerate(selected_parts, 1):
        is_cached = run.kept(part) is not None
        log_progress(
            f"{number}/{len(selected_parts)} {part.name}{': kept from an earlier run' * is_cached}"
        )
        if not is_cached:
            run.measure(part)

    if failed := [it.name for it in selected_parts if not run.kept(it)]:
        raise SuiteError(f"failed: {', '.join(failed)}; the same command repeats only these")
    missing = [it.name for it in PARTS if not run.kept(it)]
    if missing and not args.update:
        log_progress(f"the documents need --update, or also: {', '.join(missing)}")
        return 0

    measurements = run.collect_measurements()
    if missing:
        measurements = document.add_published_parts(measurements)
    folder = run.folder / "preview" if args.trial else ROOT
    document.write(measurements, folder)
    log_progress(f"written: {folder / document.PAGE}")

    missed_targets = [] if args.trial else document.missed_targets(measurements)
    for row in missed_targets:
        print(f"        {row}")
    return 1 if missed_targets else 0


def parse_args() -> argparse.Namespace:
    def absolute_path(text: str) -> Path:
        return Path(text).resolve()

    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    names = [it.name for it in PARTS]
    add("--program", type=absolute_path, help="default: a release build of this checkout")
    add(
        "--cache",
        type=absolute_path,
        default=ROOT / "target/benches",
        help="for peers, data and results",
    )
    add("--only", nargs="+", choices=names, metavar="PART", help="measure only these")
    add("--again", action="store_true", help="forget their results first")
    add("--update", action="store_true", help="keep the published results of the other parts")
    add("--trial", action="store_true", help="tiny sizes, one round; writes only into the cache")

    add_mode = parser.add_mutually_exclusive_group().add_argument
    add_mode("--list", action="store_true", help="only print the parts and their commands")
    add_mode("--install", action="store_true", help="only install the peers and fetch the data")
    add_mode("--rewrite", action="store_true", help="write the documents from docs/benchmarks.json")
    return parser.parse_args()


def main() -> None:
    args = parse_args()
    # Background jobs of a shell ignore SIGINT, and the scripts would inherit that.
    for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signal_number, signal.default_int_handler)

    try:
        if args.list:
            for part in PARTS:
                print(f"{part.name:14}benches/{shlex.join(part.words(args.trial))}")
        elif args.rewrite:
            document.write(json.loads((ROOT / document.RESULTS_FILE).read_text()), ROOT)
        else:
            sys.exit(measure_all(args))
    except (SuiteError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        log_progress("interrupted; the same command continues")
        sys.exit(130)
