"""Runs a documentation page's commands in an empty folder on two cores, and compares their output with the page.

Usage: tutorials.py CLUSTER PAGE

- Each `sh` block is run and must succeed within the timeout. The next block inherits its working directory,
  exported variables and functions.
- Blocks that build the project or need other machines are tested elsewhere. A block without a language is a
  diagram.
- A job that runs long only to give the reader time is shortened.
- A block containing only `cluster up` keeps running. It gets a free port, which replaces 7080 in later blocks.
- A `python` or `toml` block is saved to the file named in its first-line comment.
- Each line of a `text` block must appear in the output of the preceding commands. Numbers, bars and whitespace may
  differ, but model versions may not. `…` matches any text.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

CODE_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
TESTED_ELSEWHERE = ["bash examples/gpt/run.sh", "bash tests/run", "cluster launch ssh"]
SHORTEN_JOB_REPLACEMENT = ("stop.max_steps=10000\n", "stop.max_steps=1500\n")
DOCUMENTED_ADDRESS = "127.0.0.1:7080"
TIMEOUT_SECONDS = 600
DOWNLOAD_SCRIPT = "import sys, huggingface_hub as hub; hub.snapshot_download(sys.argv[1], allow_patterns=['*.json', '*.safetensors'])"


def find_missing_lines(expected: str, output: str) -> list[str]:
    """Returns the expected lines that do not appear in the output."""

    def normalize(line: str) -> str:
        line = re.sub(r"(?<![a-z]:)\d+([.,]\d+)*(e-\d+)?", "0", line)
        return " ".join(re.sub("█+", "█", line).split())

    lines = [normalize(line) for line in output.splitlines()]

    def is_printed(line: str) -> bool:
        pattern = ".*".join(re.escape(part.strip()) for part in normalize(line).split("…"))
        return any(re.fullmatch(pattern, it) for it in lines)

    return [line for line in expected.splitlines() if line.strip() and not is_printed(line)]


def ensure_model_cached(model: str) -> bool:
    """Downloads a Hub model into the cache, because the test cluster is offline. Returns whether that worked."""
    command = [os.environ["COHORT_TEST_PYTHON"], "-c", DOWNLOAD_SCRIPT, model]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        print(f"SKIPPED: {model} cannot be downloaded: {result.stderr.strip().splitlines()[-1]}")
    return not result.returncode


class Terminal:
    """Runs blocks of commands one after another."""

    def __init__(self, scratch: Path) -> None:
        self.scratch = scratch
        self.folder = scratch / "empty"
        self.folder.mkdir()
        self.shells: list[subprocess.Popen[bytes]] = []
        self.address = ""

    def start(self, commands: str) -> tuple[subprocess.Popen[bytes], Path]:
        log = self.scratch / f"{len(self.shells)}.log"
        with log.open("w") as output:
            shell = subprocess.Popen(
                ["bash", "-euo", "pipefail", "-c", commands],
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self.shells.append(shell)
        return shell, log

    def up(self) -> str:
        shell, log = self.start("exec cluster up --port 0")
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not (
            match := re.search(r"HTTP at http://(\S+)\n.*Ctrl-C", log.read_text(), re.DOTALL)
        ):
            assert shell.poll() is None and time.monotonic() < deadline, log.read_text()
            time.sleep(0.05)

        self.address = match[1]
        return log.read_text()

    def run(self, commands: str) -> str:
        cwd_file = self.scratch / "folder"
        state_file = self.scratch / "state.sh"
        state_file.touch()
        save_state = f"pwd >'{cwd_file}'; (export -p; declare -f) >'{state_file}'"

        shell, log = self.start(
            f"source '{state_file}'\n{commands.replace(*SHORTEN_JOB_REPLACEMENT)}\n{save_state}"
        )
        try:
            code: int | str = shell.wait(TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            code = f"none within {TIMEOUT_SECONDS} s"
        assert code == 0, f"exit code: {code}\n{log.read_text()}"

        self.folder = Path(cwd_file.read_text().strip())
        return log.read_text()

    def close(self) -> None:
        for shell in self.shells:
            # A shell that has ended may have left servers in its process group.
            is_id_reused = shell.poll() is not None and Path(f"/proc/{shell.pid}").exists()
            if not is_id_reused:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(shell.pid, signal.SIGKILL)
            shell.wait()


def run_page(page: str, terminal: Terminal) -> None:
    output = ""
    compared_blocks = 0
    for language, text in CODE_BLOCK.findall(page):
        if language == "text":
            missing_lines = find_missing_lines(text, output)
            assert not missing_lines, "the page shows, but nothing has printed:\n" + "\n".join(
                missing_lines
            )
            compared_blocks += 1
        elif language in ("python", "toml"):
            name = re.match(r"# (\w+\.(py|toml))\n", text)
            assert name, f"expected the name of a file in the first line:\n{text}"
            (terminal.folder / name[1]).write_text(
                text.replace(DOCUMENTED_ADDRESS, terminal.address)
            )
        elif language and not any(command in text for command in TESTED_ELSEWHERE):
            assert language == "sh", f"expected a block of sh, python, toml or text:\n{text}"
            if not all(map(ensure_model_cached, re.findall(r"hf://([\w./-]+)", text))):
                return

            print(f"$ {text}", end="", flush=True)
            started_at = time.monotonic()
            if text.partition("#")[0].strip() == "cluster up" and text.count("\n") == 1:
                output = terminal.up()
            else:
                output = terminal.run(text.replace(DOCUMENTED_ADDRESS, terminal.address))
            print(f"{output}({time.monotonic() - started_at:.0f} s)\n", flush=True)
    assert compared_blocks, "the page shows no output"


def main() -> None:
    assert not find_missing_lines("a:1 has  0.5 …\n…", "a:1 has 1,200 rows")
    assert find_missing_lines("a:2 has 0.5 …\nhas", "a:1 has 1,200 rows") == [
        "a:2 has 0.5 …",
        "has",
    ]

    binary = Path(sys.argv[1])
    page = Path(sys.argv[2]).read_text()
    # Spread concurrently tested pages over different cores.
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[(os.getpid() + offset) % len(cores)] for offset in range(2)})

    with tempfile.TemporaryDirectory() as scratch:
        path_dirs = [str(binary.parent), os.environ["PATH"]]
        # If the page tells the reader to install packages, use an environment that already has them.
        if "`pip install" in page:
            path_dirs.insert(1, str(Path(os.environ["COHORT_TEST_PYTHON"]).parent))
        if "weed server" in page:
            path_dirs.insert(1, os.environ["COHORT_TEST_SEAWEEDFS"])
            os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
        os.environ.update(PATH=":".join(path_dirs), XDG_CONFIG_HOME=scratch, BROWSER="true")

        terminal = Terminal(Path(scratch))
        try:
            run_page(page, terminal)
        finally:
            terminal.close()


if __name__ == "__main__":
    main()
