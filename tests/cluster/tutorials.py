"""Types the commands of a page into a shell, in an empty folder and on two cores, and compares what they print with the page.

Usage: tutorials.py CLUSTER PAGE

- A block of `sh` is run, and must succeed in time. The next one starts with its folder, exported variables and functions.
- Blocks that build, or that need other machines, have tests of their own. A block without a language is a diagram.
- A job that is long only to give the reader time gets fewer steps.
- A block with only `cluster up` keeps running. It gets a free port, which replaces 7080 in the later blocks.
- A block of `python` or `toml` begins with a comment that names its file, and is saved there.
- Each line of a block of `text` must be among those that the commands before it have printed. Numbers, bars and spaces may differ,
  but not the version of a model. `…` stands for any text.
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

BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
TESTED_ELSEWHERE = ["bash examples/gpt/run.sh", "bash tests/run", "cluster launch ssh"]
SHORTER_JOB = ("stop.max_steps=10000\n", "stop.max_steps=1500\n")
ADDRESS = "127.0.0.1:7080"
SECONDS_MAX = 600
DOWNLOAD = "import sys, huggingface_hub as hub; hub.snapshot_download(sys.argv[1], allow_patterns=['*.json', '*.safetensors'])"


def missing(shown: str, printed: str) -> list[str]:
    """The lines of a page that were not printed."""

    def plain(line: str) -> str:
        line = re.sub(r"(?<![a-z]:)\d+([.,]\d+)*(e-\d+)?", "0", line)
        return " ".join(re.sub("█+", "█", line).split())

    lines = [plain(line) for line in printed.splitlines()]

    def is_printed(line: str) -> bool:
        pattern = ".*".join(re.escape(part.strip()) for part in plain(line).split("…"))
        return any(re.fullmatch(pattern, it) for it in lines)

    return [line for line in shown.splitlines() if line.strip() and not is_printed(line)]


def is_cached(model: str) -> bool:
    """The tests are offline, so the cluster takes a model of the hub from the cache."""
    command = [os.environ["COHORT_TEST_PYTHON"], "-c", DOWNLOAD, model]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    if ended.returncode:
        print(f"SKIPPED: {model} cannot be downloaded: {ended.stderr.strip().splitlines()[-1]}")
    return not ended.returncode


class Terminal:
    """Runs blocks of commands one after another."""

    def __init__(self, scratch: Path) -> None:
        self.scratch, self.folder = scratch, scratch / "empty"
        self.folder.mkdir()
        self.started: list[subprocess.Popen[bytes]] = []
        self.address = ""

    def start(self, commands: str) -> tuple[subprocess.Popen[bytes], Path]:
        log = self.scratch / f"{len(self.started)}.log"
        with log.open("w") as output:
            shell = subprocess.Popen(
                ["bash", "-euo", "pipefail", "-c", commands],
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self.started.append(shell)
        return shell, log

    def up(self) -> str:
        shell, log = self.start("exec cluster up --port 0")
        deadline = time.monotonic() + SECONDS_MAX
        while not (
            found := re.search(r"HTTP at http://(\S+)\n.*Ctrl-C", log.read_text(), re.DOTALL)
        ):
            assert shell.poll() is None and time.monotonic() < deadline, log.read_text()
            time.sleep(0.05)
        self.address = found[1]
        return log.read_text()

    def run(self, commands: str) -> str:
        after = self.scratch / "folder"
        state = self.scratch / "state.sh"
        state.touch()
        save = f"pwd >'{after}'; (export -p; declare -f) >'{state}'"
        shell, log = self.start(f"source '{state}'\n{commands.replace(*SHORTER_JOB)}\n{save}")
        try:
            code: int | str = shell.wait(SECONDS_MAX)
        except subprocess.TimeoutExpired:
            code = f"none within {SECONDS_MAX} s"
        assert code == 0, f"exit code: {code}\n{log.read_text()}"
        self.folder = Path(after.read_text().strip())
        return log.read_text()

    def close(self) -> None:
        for shell in self.started:
            # A shell that has ended may have left servers in its process group.
            is_id_reused = shell.poll() is not None and Path(f"/proc/{shell.pid}").exists()
            if not is_id_reused:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(shell.pid, signal.SIGKILL)
            shell.wait()


def follow(page: str, terminal: Terminal) -> None:
    printed, compared = "", 0
    for language, text in BLOCK.findall(page):
        if language == "text":
            absent = missing(text, printed)
            assert not absent, "the page shows, but nothing has printed:\n" + "\n".join(absent)
            compared += 1
        elif language in ("python", "toml"):
            name = re.match(r"# (\w+\.(py|toml))\n", text)
            assert name, f"expected the name of a file in the first line:\n{text}"
            (terminal.folder / name[1]).write_text(text.replace(ADDRESS, terminal.address))
        elif language and not any(command in text for command in TESTED_ELSEWHERE):
            assert language == "sh", f"expected a block of sh, python, toml or text:\n{text}"
            if not all(map(is_cached, re.findall(r"hf://([\w./-]+)", text))):
                return
            print(f"$ {text}", end="", flush=True)
            begun = time.monotonic()
            if text.partition("#")[0].strip() == "cluster up" and text.count("\n") == 1:
                printed = terminal.up()
            else:
                printed = terminal.run(text.replace(ADDRESS, terminal.address))
            print(f"{printed}({time.monotonic() - begun:.0f} s)\n", flush=True)
    assert compared, "the page shows no output"


def main() -> None:
    assert not missing("a:1 has  0.5 …\n…", "a:1 has 1,200 rows")
    assert missing("a:2 has 0.5 …\nhas", "a:1 has 1,200 rows") == ["a:2 has 0.5 …", "has"]
    program, page = Path(sys.argv[1]), Path(sys.argv[2]).read_text()
    # Pages that are tested at the same time should not all get the same cores.
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[(os.getpid() + at) % len(cores)] for at in range(2)})
    with tempfile.TemporaryDirectory() as scratch:
        folders = [str(program.parent), os.environ["PATH"]]
        # A page that tells its reader to install packages gets an environment that has them.
        if "`pip install" in page:
            folders.insert(1, str(Path(os.environ["COHORT_TEST_PYTHON"]).parent))
        if "weed server" in page:
            folders.insert(1, os.environ["COHORT_TEST_SEAWEEDFS"])
            os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
        os.environ.update(PATH=":".join(folders), XDG_CONFIG_HOME=scratch, BROWSER="true")
        terminal = Terminal(Path(scratch))
        try:
            follow(page, terminal)
        finally:
            terminal.close()


if __name__ == "__main__":
    main()
