#!/usr/bin/env python3
"""Builds the fuzzers, and runs each until it has used --seconds of CPU time since its last finding.

A finding is a panic, a wrong result, a stack overflow, a hang or memory use above 1 GB. Its input is stored in
FOLDER/NAME/findings, and the next run retries it first. An interrupted run resumes where it stopped. The exit code
is 1 while any finding is unfixed.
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
CACHE_DIR = Path(os.environ.get("COHORT_TEST_CACHE", Path.home() / ".cache/cohort-tests"))
TARGET_DIR = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target/fuzz")).resolve()
FUZZERS = tomllib.loads((HERE / "fuzzers.toml").read_text())
PYTHON = CACHE_DIR / "fuzz/bin/python"
PACKAGES = ["atheris==3.*", "openpyxl", "pandas", "protobuf", "pyarrow"]
# The CPU time limit for one input. Instrumented parsers are many times slower than a release build.
HANG_SECONDS = 20
LIBFUZZER_FLAGS = ["-rss_limit_mb=1000", "-artifact_prefix=new/"]
# The sandbox has no network, and a small tmpfs for anything a parser writes.
SANDBOX_COMMAND = [
    "unshare",
    "-rnm",
    "sh",
    "-ec",
    'mount -t tmpfs -o size=512m none scratch; exec "$@"',
    "-",
]
FAILURE_PATTERN = re.compile(
    r"panicked at (?!.*/registry/).*\n.*|^\w*Error\b.*|libFuzzer: .*", re.MULTILINE
)


@dataclass
class FuzzerState:
    runs: int = 0
    coverage: int = 0
    seconds: float = 0
    # CPU seconds since the last finding.
    clean_seconds: float = 0
    findings: int = 0


def install_tools() -> None:
    if not (CACHE_DIR / "bin/cargo-fuzz").exists():
        install_command = [
            "cargo",
            "install",
            "cargo-fuzz",
            "--locked",
            "--debug",
            "--root",
            str(CACHE_DIR),
        ]
        subprocess.run([*install_command, "--target-dir", str(TARGET_DIR / "tool")], check=True)
        shutil.rmtree(TARGET_DIR / "tool")

    if not PYTHON.with_name("complete").exists():
        flow_requirements = ROOT / "python/cohort/flows/requirements.txt"
        subprocess.run([sys.executable, "-m", "venv", CACHE_DIR / "fuzz"], check=True)
        subprocess.run(
            [PYTHON, "-m", "pip", "install", "-q", "-r", flow_requirements, *PACKAGES], check=True
        )
        PYTHON.with_name("complete").touch()


def extract_included_items() -> None:
    """Extracts the Rust items that `items!` includes, preserving their line numbers."""
    for target in (HERE / "targets").glob("*.rs"):
        for call in re.findall(r"items!\((.*?)\);", target.read_text(), re.DOTALL):
            file, *names = call.split('"')[1::2]
            source = (ROOT / file).read_text()
            text = ""
            # After rustfmt, an item ends on its first line or on the next line that starts with `}`.
            item_pattern = rf"^(?:pub\S* )?(?:{'|'.join(names)})\b(?:.*;$|(?s:.*?)^}}.*)"
            matches = list(re.finditer(item_pattern, source, re.MULTILINE))
            if len(matches) != len(names):
                sys.exit(f"{target.name} includes {names}, but {file} has {len(matches)} of them")

            for it in matches:
                text += "\n" * (source.count("\n", 0, it.start()) - text.count("\n")) + it[0]

            path = HERE / ".items" / target.stem / file
            if not path.exists() or path.read_text() != text:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text)


def build_fuzzers(programs: list[str]) -> None:
    """Builds the given fuzz targets, or all of them if the list is empty."""
    extract_included_items()
    shutil.copy(HERE / "manifest.toml", HERE / "Cargo.toml")
    shutil.copy(ROOT / "Cargo.lock", HERE)
    env = os.environ | {"CARGO_TARGET_DIR": str(TARGET_DIR), "RUSTC_WRAPPER": str(HERE / "rustc")}
    env["PATH"] += f":{CACHE_DIR}/bin"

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
    for target_args in [[program] for program in programs] or [[]]:
        subprocess.run(command + target_args, check=True, env=env, cwd=ROOT)


def start_fuzzer(name: str, folder: Path, arguments: list[str]) -> subprocess.Popen[bytes]:
    program = FUZZERS[name].get("program", name)
    if program.endswith(".py"):
        command = [str(PYTHON), "-B", str(HERE / "targets" / program)]
    elif not (command := [str(path) for path in TARGET_DIR.glob(f"*/release/{program}")]):
        sys.exit(f"the fuzzer {name} is not built in {TARGET_DIR}: leave out --built")

    env = os.environ | {
        "FUZZER": name,
        "TMPDIR": "scratch",
        "RAYON_NUM_THREADS": "1",
        "OMP_NUM_THREADS": "1",
    }
    with (folder / "log").open("w") as log:
        sandboxed_command = [*SANDBOX_COMMAND, *command, *LIBFUZZER_FLAGS, *arguments]
        return subprocess.Popen(sandboxed_command, cwd=folder, env=env, stdout=log, stderr=log)


def wait(process: subprocess.Popen[bytes], seconds: float, ending: signal.Signals) -> float:
    """Waits for the process, signalling it after `seconds` of CPU time. Returns the CPU time used."""
    cpu_seconds = 0.0
    try:
        while process.poll() is None:
            fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
            # The two fields are utime and stime.
            cpu_seconds = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
            if cpu_seconds >= seconds:
                process.send_signal(ending)
            time.sleep(0.1)
    finally:
        process.kill()
    return cpu_seconds


def reproduce_failure(name: str, folder: Path, file: Path) -> str:
    """Runs one input, and returns why it fails, or an empty string if it passes."""
    process = start_fuzzer(name, folder, ["-timeout=0", str(file.relative_to(folder))])
    if wait(process, HANG_SECONDS, signal.SIGKILL) >= HANG_SECONDS:
        return f"it takes more than {HANG_SECONDS} s"
    if not process.returncode:
        return ""

    log = (folder / "log").read_text(errors="replace")
    reasons = FAILURE_PATTERN.findall(log) or [
        f"exit code {process.returncode}, perhaps a stack overflow"
    ]
    return " ".join(reasons[0].split())[:300]


def fuzz_until_failure(name: str, folder: Path, state: FuzzerState, seconds: float) -> Path | None:
    """Fuzzes until the time is up or an input fails. Returns the failing input, if any."""
    options = [f"-max_len={FUZZERS[name]['bytes']}", f"-timeout={HANG_SECONDS}", "-dict=words"]
    options += ["-print_final_stats=1", "-close_fd_mask=3", "-report_slow_units=1000"]
    process = start_fuzzer(name, folder, [*options, "corpus", "seeds"])
    cpu_seconds = wait(process, seconds, signal.SIGUSR1)
    log = (folder / "log").read_text(errors="replace")

    state.seconds += cpu_seconds
    state.runs += int(["0", *re.findall(r"number_of_executed_units: (\d+)", log)][-1])
    state.coverage = int([state.coverage, *re.findall(r" cov: (\d+)", log)][-1])

    artifact = next((folder / "new").iterdir(), None)
    if artifact is None and not process.returncode:
        state.clean_seconds += cpu_seconds
        return None
    if artifact is None and not (folder / "input").exists():
        sys.exit(f"the fuzzer {name} failed to initialize:\n{log[-2000:]}")
    failing_input = artifact or folder / "input"
    return failing_input.replace(
        folder / "findings" / hashlib.sha256(failing_input.read_bytes()).hexdigest()[:8]
    )


def fuzz(name: str, folder: Path, seconds: float, max_findings: int) -> tuple[FuzzerState, int]:
    """Retries earlier findings, then fuzzes. Returns the state and the number of unfixed findings."""
    for subfolder in ("corpus", "findings", "new", "scratch"):
        (folder / subfolder).mkdir(parents=True, exist_ok=True)
    state_path = folder / "state.json"
    state = (
        FuzzerState(**json.loads(state_path.read_text())) if state_path.exists() else FuzzerState()
    )

    def still_fails(file: Path) -> bool:
        if reason := reproduce_failure(name, folder, file):
            print(f"{name}: {file}: {reason}", flush=True)
        else:
            file.replace(folder / "corpus" / file.name)
        return bool(reason)

    open_findings = sum(map(still_fails, sorted((folder / "findings").iterdir())))

    # Cap the total time, because a busy machine can cause endless spurious hangs.
    max_total_seconds = state.seconds + 2 * seconds
    while (
        open_findings < max_findings
        and state.clean_seconds < seconds
        and state.seconds < max_total_seconds
    ):
        print(f"{name}: {state.clean_seconds:.0f} of {seconds:.0f} s", flush=True)
        file = fuzz_until_failure(name, folder, state, seconds - state.clean_seconds)
        if file and still_fails(file):
            open_findings = open_findings + 1
            state.findings = state.findings + 1
            state.clean_seconds = 0
        state_path.write_text(json.dumps(asdict(state)))

    if open_findings:
        state.clean_seconds = 0
        state_path.write_text(json.dumps(asdict(state)))
    return state, open_findings


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(FUZZERS))
    parser.add_argument("--seconds", type=float, default=300, help="0: only build (default: 300)")
    parser.add_argument(
        "--findings", type=int, default=1, help="at which a fuzzer stops (default: 1)"
    )
    parser.add_argument(
        "--folder", type=Path, default=TARGET_DIR / "work", help="for inputs and times"
    )
    parser.add_argument("--built", action="store_true", help="use the fuzzers of the last build")
    options = parser.parse_args()
    if unknown := set(options.names) - set(FUZZERS):
        parser.error(f"there is no fuzzer {unknown.pop()}: expected {', '.join(FUZZERS)}")

    if not options.built:
        install_tools()
        programs = {FUZZERS[name].get("program", name) for name in options.names}
        build_fuzzers(sorted(program for program in programs if not program.endswith(".py")))
    if not options.seconds:
        return

    folder = options.folder.resolve()
    names = options.names or list(FUZZERS)
    os.environ["PYTHONPATH"] = str(ROOT / "python")
    subprocess.run([PYTHON, "-B", HERE / "seeds.py", folder, *names], check=True)
    results = {name: fuzz(name, folder / name, options.seconds, options.findings) for name in names}

    print("\n| fuzzer | runs | edges covered | findings | not mended | seconds since the last |")
    print("|---|--:|--:|--:|--:|--:|")
    for name, (state, open_findings) in results.items():
        print(
            f"| {name} | {state.runs:,} | {state.coverage:,} | {state.findings} | {open_findings} | {state.clean_seconds:.0f} |"
        )
    sys.exit(any(state.clean_seconds < options.seconds for state, _ in results.values()))


if __name__ == "__main__":
    main()
