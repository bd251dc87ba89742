#!/usr/bin/env python3
"""Builds the fuzzers, and runs each until it has had so many seconds of processor time since its last finding.

A finding is a panic, a wrong result, a stack overflow, a hang or more than 1 GB. Its input stays in FOLDER/NAME/findings,
and is tried first by the next run. An interrupted run continues. Exits with 1 while there is a finding.
"""

import argparse
import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import tomllib
from dataclasses import asdict, dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
CACHE = Path(os.environ.get("COHORT_TEST_CACHE", Path.home() / ".cache/cohort-tests"))
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target/fuzz")).resolve()
FUZZERS = tomllib.loads((HERE / "fuzzers.toml").read_text())
PYTHON = CACHE / "fuzz/bin/python"
PACKAGES = ["atheris==3.*", "openpyxl", "pandas", "protobuf", "pyarrow"]
# Of processor time, for one input. The instrumented parsers are many times slower than those of a release.
HANG_SECONDS = 20
LIMITS = ["-rss_limit_mb=1000", "-artifact_prefix=new/"]
# No network, and a small file system for all that a parser writes.
SANDBOX = [
    "unshare",
    "-rnm",
    "sh",
    "-ec",
    'mount -t tmpfs -o size=512m none scratch; exec "$@"',
    "-",
]
REASON = re.compile(r"panicked at (?!.*/registry/).*\n.*|^\w*Error\b.*|libFuzzer: .*", re.MULTILINE)


@dataclass
class State:
    runs: int = 0
    coverage: int = 0
    seconds: float = 0
    clean_seconds: float = 0
    findings: int = 0


def install() -> None:
    if not (CACHE / "bin/cargo-fuzz").exists():
        tool = ["cargo", "install", "cargo-fuzz", "--locked", "--debug", "--root", str(CACHE)]
        subprocess.run([*tool, "--target-dir", str(TARGET / "tool")], check=True)
        shutil.rmtree(TARGET / "tool")
    if not PYTHON.with_name("complete").exists():
        flows = ROOT / "python/cohort/flows/requirements.txt"
        subprocess.run([sys.executable, "-m", "venv", CACHE / "fuzz"], check=True)
        subprocess.run([PYTHON, "-m", "pip", "install", "-q", "-r", flows, *PACKAGES], check=True)
        PYTHON.with_name("complete").touch()


def cut_items() -> None:
    """Writes what `items!` includes. The lines keep their numbers."""
    for target in (HERE / "targets").glob("*.rs"):
        for call in re.findall(r"items!\((.*?)\);", target.read_text(), re.DOTALL):
            file, *names = call.split('"')[1::2]
            source, text = (ROOT / file).read_text(), ""
            # rustfmt ends an item in its first line, or in the next one that begins with `}`.
            item = rf"^(?:pub\S* )?(?:{'|'.join(names)})\b(?:.*;$|(?s:.*?)^}}.*)"
            found = list(re.finditer(item, source, re.MULTILINE))
            if len(found) != len(names):
                sys.exit(f"{target.name} includes {names}, but {file} has {len(found)} of them")
            for it in found:
                text += "\n" * (source.count("\n", 0, it.start()) - text.count("\n")) + it[0]
            path = HERE / ".items" / target.stem / file
            if not path.exists() or path.read_text() != text:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text)


def build(programs: list[str]) -> None:
    """No program: all."""
    cut_items()
    shutil.copy(ROOT / "Cargo.lock", HERE)
    variables = os.environ | {"CARGO_TARGET_DIR": str(TARGET), "RUSTC_WRAPPER": str(HERE / "rustc")}
    variables["PATH"] += f":{CACHE}/bin"
    # No parser has unsafe code, and without a sanitizer the stable toolchain is enough.
    command = [
        "cargo",
        "fuzz",
        "build",
        "--sanitizer",
        "none",
        "--release",
        "--fuzz-dir",
        str(HERE),
    ]
    for chosen in [[it] for it in programs] or [[]]:
        subprocess.run(command + chosen, check=True, env=variables, cwd=ROOT)


def start(name: str, folder: Path, arguments: list[str]) -> subprocess.Popen[bytes]:
    program = FUZZERS[name].get("program", name)
    if program.endswith(".py"):
        command = [str(PYTHON), "-B", str(HERE / "targets" / program)]
    elif not (command := [str(it) for it in TARGET.glob(f"*/release/{program}")]):
        sys.exit(f"the fuzzer {name} is not built in {TARGET}: leave out --built")
    variables = os.environ | {
        "FUZZER": name,
        "TMPDIR": "scratch",
        "RAYON_NUM_THREADS": "1",
        "OMP_NUM_THREADS": "1",
    }
    with (folder / "log").open("w") as log:
        whole = [*SANDBOX, *command, *LIMITS, *arguments]
        return subprocess.Popen(whole, cwd=folder, env=variables, stdout=log, stderr=log)


def wait(process: subprocess.Popen[bytes], seconds: float, ending: signal.Signals) -> float:
    """Sends the signal after so much processor time, and returns the time that was used."""
    used = 0.0
    try:
        while process.poll() is None:
            fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
            used = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
            if used >= seconds:
                process.send_signal(ending)
            time.sleep(0.1)
    finally:
        process.kill()
    return used


def fault(name: str, folder: Path, file: Path) -> str:
    """What goes wrong with one input, if anything."""
    process = start(name, folder, ["-timeout=0", str(file.relative_to(folder))])
    if wait(process, HANG_SECONDS, signal.SIGKILL) >= HANG_SECONDS:
        return f"it takes more than {HANG_SECONDS} s"
    if not process.returncode:
        return ""
    log = (folder / "log").read_text(errors="replace")
    reasons = REASON.findall(log) or [f"exit code {process.returncode}, perhaps a stack overflow"]
    return " ".join(reasons[0].split())[:300]


def run(name: str, folder: Path, state: State, seconds: float) -> Path | None:
    """Fuzzes until the time is used up or an input fails. Returns that."""
    options = [f"-max_len={FUZZERS[name]['bytes']}", f"-timeout={HANG_SECONDS}", "-dict=words"]
    options += ["-print_final_stats=1", "-close_fd_mask=3", "-report_slow_units=1000"]
    process = start(name, folder, [*options, "corpus", "seeds"])
    used, log = wait(process, seconds, signal.SIGUSR1), (folder / "log").read_text(errors="replace")
    state.seconds += used
    state.runs += int(["0", *re.findall(r"number_of_executed_units: (\d+)", log)][-1])
    state.coverage = int([state.coverage, *re.findall(r" cov: (\d+)", log)][-1])
    saved = next((folder / "new").iterdir(), None)
    if saved is None and not process.returncode:
        state.clean_seconds += used
        return None
    if saved is None and not (folder / "input").exists():
        sys.exit(f"the fuzzer {name} does not start:\n{log[-2000:]}")
    failed = saved or folder / "input"
    return failed.replace(folder / "findings" / hashlib.sha256(failed.read_bytes()).hexdigest()[:8])


def fuzz(name: str, folder: Path, seconds: float, findings: int) -> tuple[State, int]:
    """Also returns the number of findings that are not mended."""
    for inner in ("corpus", "findings", "new", "scratch"):
        (folder / inner).mkdir(parents=True, exist_ok=True)
    kept = folder / "state.json"
    state = State(**json.loads(kept.read_text())) if kept.exists() else State()

    def fails(file: Path) -> bool:
        if reason := fault(name, folder, file):
            print(f"{name}: {file}: {reason}", flush=True)
        else:
            file.replace(folder / "corpus" / file.name)
        return bool(reason)

    left = sum(map(fails, sorted((folder / "findings").iterdir())))
    # Also ends if a busy machine makes inputs seem to hang again and again.
    end = state.seconds + 2 * seconds
    while left < findings and state.clean_seconds < seconds and state.seconds < end:
        print(f"{name}: {state.clean_seconds:.0f} of {seconds:.0f} s", flush=True)
        file = run(name, folder, state, seconds - state.clean_seconds)
        if file and fails(file):
            left, state.findings, state.clean_seconds = left + 1, state.findings + 1, 0
        kept.write_text(json.dumps(asdict(state)))
    if left:
        state.clean_seconds = 0
        kept.write_text(json.dumps(asdict(state)))
    return state, left


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(FUZZERS))
    parser.add_argument("--seconds", type=float, default=300, help="0: only build (default: 300)")
    parser.add_argument(
        "--findings", type=int, default=1, help="at which a fuzzer stops (default: 1)"
    )
    parser.add_argument("--folder", type=Path, default=TARGET / "work", help="for inputs and times")
    parser.add_argument("--built", action="store_true", help="use the fuzzers of the last build")
    options = parser.parse_args()
    if unknown := set(options.names) - set(FUZZERS):
        parser.error(f"there is no fuzzer {unknown.pop()}: expected {', '.join(FUZZERS)}")
    if not options.built:
        install()
        programs = {FUZZERS[name].get("program", name) for name in options.names}
        build(sorted(it for it in programs if not it.endswith(".py")))
    if not options.seconds:
        return
    folder, names = options.folder.resolve(), options.names or list(FUZZERS)
    os.environ["PYTHONPATH"] = str(ROOT / "python")
    subprocess.run([PYTHON, "-B", HERE / "seeds.py", folder, *names], check=True)
    results = {name: fuzz(name, folder / name, options.seconds, options.findings) for name in names}
    print("\n| fuzzer | runs | edges covered | findings | not mended | seconds since the last |")
    print("|---|--:|--:|--:|--:|--:|")
    for name, (it, left) in results.items():
        print(
            f"| {name} | {it.runs:,} | {it.coverage:,} | {it.findings} | {left} | {it.clean_seconds:.0f} |"
        )
    sys.exit(any(it.clean_seconds < options.seconds for it, _ in results.values()))


if __name__ == "__main__":
    main()
