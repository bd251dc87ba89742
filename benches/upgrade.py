#!/usr/bin/env python3
"""Disturbs upgrades and checks that nothing is lost.

Usage: benches/upgrade.py CLUSTER [--kills 20] [--seed 1] [--former CLUSTER_2E51E9C]

It kills the upgrade of the folder of ffd6ef9 at random moments, and lets it meet a full disk (root
is needed to mount a small file system). With --former, it also replaces three coordinators of that
program one after another while a job trains.
"""

import argparse
import collections
import contextlib
import json
import os
import random
import shutil
import socket
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

ARCHIVE = Path(__file__).resolve().parent.parent / "tests/releases/ffd6ef9.tar.gz"
RAFT = ".cohort/raft/n1"
LIMIT_SECONDS = 300

Process = subprocess.Popen[bytes]


def ask(program: Path, home: Path, *args: str) -> list[Any]:
    """The JSON lines of a command; none if it fails."""
    done = subprocess.run(
        [program, "--json", *args],
        cwd=home,
        capture_output=True,
        check=False,
        timeout=LIMIT_SECONDS,
    )
    return [json.loads(line) for line in done.stdout.splitlines()] if done.returncode == 0 else []


def wait(what: str, look: Callable[[], object], pause: float = 0.05) -> None:
    deadline = time.monotonic() + LIMIT_SECONDS
    while not look():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(pause)


@contextlib.contextmanager
def running(program: Path, home: Path, *args: str) -> Iterator[Process]:
    with (home / "output.log").open("ab") as log:
        process = subprocess.Popen([program, *args], cwd=home, stdout=log, stderr=log)
    try:
        yield process
    finally:
        process.terminate()
        process.wait()


def up(program: Path, home: Path) -> contextlib.AbstractContextManager[Process]:
    return running(program, home, "up", "--slots", "2", "--port", "0")


def unpack(home: Path) -> bytes:
    """Returns the database of the release."""
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(home, filter="data")
    return (home / RAFT / "raft.redb").read_bytes()


def contents(program: Path, home: Path) -> list[Any]:
    """Starts the cluster, checks it against the answers of the release, and returns its records."""
    expected = json.loads((home / "expected.json").read_text())
    with up(program, home):
        predict = ("predict", "reader", "--input", "sample.json")
        wait("the endpoint", lambda: ask(program, home, *predict))
        assert ask(program, home, *predict)[0]["label"] == expected["answer"]["label"]
        assert ask(program, home, "checkpoint", "verify", "half")
        questions = [("job", "digits"), ("job", "half"), ("models",), ("checkpoints", "half")]
        answers = [ask(program, home, *question) for question in questions]
    assert all(answers), answers
    facts = [[one["fact"] for one in all_] for all_ in (answers[-1], expected["checkpoints"])]
    assert facts[0] == facts[1], facts
    return answers


def begun(home: Path) -> bool:
    return any((home / RAFT / name).exists() for name in ("raft.redb.new", "raft.redb.format1"))


def done(home: Path) -> bool:
    return (home / RAFT / "raft.redb.format1").exists() and not (
        home / RAFT / "raft.redb.new"
    ).exists()


def undisturbed(program: Path, home: Path) -> tuple[float, float]:
    """Seconds until the new database appears, and from then until it replaces the former one."""
    unpack(home)
    start = time.monotonic()
    with up(program, home):
        wait("the upgrade", lambda: begun(home), 0.0001)
        writing = time.monotonic()
        wait("its end", lambda: done(home), 0.0001)
        return writing - start, time.monotonic() - writing


def kill(program: Path, home: Path, while_writing: bool, delay: float) -> str:
    """Kills one upgrade, and says how far it had come."""
    original = unpack(home)
    with up(program, home) as process:
        wait("the upgrade", lambda: not while_writing or begun(home), 0.0001)
        time.sleep(delay)
        process.kill()
    kept = home / RAFT / ("raft.redb.format1" if done(home) else "raft.redb")
    assert kept.read_bytes() == original
    return (
        "after the rename" if done(home) else "while writing" if begun(home) else "before writing"
    )


def full_disk(program: Path, home: Path, expected: list[Any]) -> None:
    """Starts with more and more room, until the upgrade fits."""
    home.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=32m", "tmpfs", home], check=True)
    try:
        original = unpack(home)
        (home / "output.log").symlink_to(home.parent / "full.log")
        with (home / "filler").open("wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(home).free)
        failed = 0
        while not done(home):
            assert (home / RAFT / "raft.redb").read_bytes() == original
            assert not (home / RAFT / "raft.redb.new").exists()
            os.truncate(home / "filler", (home / "filler").stat().st_size - 8192)
            with up(program, home) as process:
                wait("the upgrade", lambda: done(home) or process.poll() is not None)
            failed += not done(home)
        lines = (home / "output.log").read_text().splitlines()
        messages = [line for line in lines if "cannot upgrade" in line]
        assert messages, lines
        (home / "filler").unlink()
        assert contents(program, home) == expected
        print(
            f"full disk: {failed} starts failed, {len(messages)} of them in the upgrade; nothing lost"
        )
        print(f"  {messages[-1]}")
    finally:
        subprocess.run(["umount", "--lazy", home], check=True)


def configure(program: Path, home: Path) -> None:
    """Writes certificates, and cluster.toml files for three coordinators and a worker."""
    subprocess.run([program, "certs", "--output", home / "tls"], check=True, capture_output=True)
    with contextlib.ExitStack() as stack:
        held = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        ports = [one.getsockname()[1] for one in held]
    members = ", ".join(
        f'{{ node = {node}, address = "127.0.0.1:{port}" }}' for node, port in enumerate(ports, 1)
    )
    for name, node in (("n1", 1), ("n2", 2), ("n3", 3), ("worker", 1)):
        (home / f"{name}.toml").write_text(
            f'[cluster]\nid = "upgrade"\ndir = "{home}/{name}"\ntoken_file = "{home}/tls/token"\n'
            f"[coordinator]\nnode = {node}\nmembers = [{members}]\n"
            f'[store]\nuri = "file://{home}/store"\n[http]\nlisten = "127.0.0.1:0"\n'
            f'[tls]\nca = "{home}/tls/ca.pem"\ncertificate = "{home}/tls/host.pem"\n'
            f'key = "{home}/tls/host.key"\n'
        )


def rolling(program: Path, former: Path, home: Path) -> None:
    unpack(home)
    configure(former, home)

    def client(*args: str) -> list[Any]:
        return ask(program, home, "--config", "n1.toml", *args)

    def status() -> Any:
        wait("a leader", lambda: client("job", "digits"))
        return client("job", "digits")[0]["status"]

    def progress() -> int:
        """Waits for two more checkpoints."""

        def step() -> int:
            return int((status()["checkpoint"] or {"step": 0})["step"])

        wanted = step() + 10
        wait("checkpoints", lambda: step() >= wanted, 0.3)
        return wanted

    def all_answer() -> bool:
        states = [one["state"] for found in client("status") for one in found["coordinators"]]
        return sorted(states) == ["follower", "follower", "leader"]

    with contextlib.ExitStack() as stack:

        def start(binary: Path, name: str, *args: str) -> Process:
            return stack.enter_context(running(binary, home, "--config", f"{name}.toml", *args))

        nodes = {name: start(former, name, "coordinator") for name in ("n1", "n2", "n3")}
        worker_args = ("worker", "--slots", "1", "--name", "w1")
        worker = start(former, "worker", *worker_args)
        wait("the worker", lambda: client("workers"))
        sets = ["hyperparameters.width=8", "hyperparameters.stages=1", "resources.ranks=1"]
        sets += ["checkpoint.every_steps=5", "evaluate.every_steps=0", "stop.max_epochs=100000"]
        changes = [f"--set={one}" for one in sets]
        assert ask(former, home, "--config", "n1.toml", "submit", "job.toml", *changes)
        progress()
        for name, process in nodes.items():
            process.terminate()
            process.wait()
            start(program, name, "coordinator")
            wait("all coordinators", all_answer)
            print(f"rolling: {name} upgraded, checkpoint at step {progress()}")
        found = status()
        assert (found["generation"], found["failures"]) == (1, 0), found
        print("rolling: the job trained in one generation, without a restart")
        worker.terminate()
        worker.wait()
        start(program, "worker", *worker_args)
        step, found = progress(), status()
        assert found["failures"] == 0 and found["goodput"]["steps_redone"] == 0, found
        print(f"rolling: worker upgraded, checkpoint at step {step}, no step computed again")
        client("stop", "digits")
        wait("the end", lambda: status()["phase"] == "stopped")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--former", type=Path)
    args = parser.parse_args()
    program, chance = args.cluster.resolve(), random.Random(args.seed)
    # It stays after a failure, with the output of the processes.
    root = Path(tempfile.mkdtemp(prefix="cohort-upgrade."))

    before, writing = undisturbed(program, root / "undisturbed")
    print(f"undisturbed: writing begins after {before:.3f} s and takes {writing:.3f} s")
    expected = contents(program, root / "undisturbed")
    moments: collections.Counter[str] = collections.Counter()
    for number in range(args.kills):
        # Most kills aim at the short time in which files change.
        home, while_writing = root / f"kill-{number}", number % 5 != 0
        delay = chance.uniform(0, 1.3 * writing if while_writing else before)
        moments[kill(program, home, while_writing, delay)] += 1
        assert contents(program, home) == expected
    print(f"{args.kills} kills, nothing lost: {dict(moments)}")
    full_disk(program, root / "full", expected)
    if args.former:
        rolling(program, args.former.resolve(), root / "rolling")
    shutil.rmtree(root)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
