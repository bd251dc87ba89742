#!/usr/bin/env python3
"""Kills the leader of three coordinators again and again, while files arrive beside many old ones. A
trigger starts a command for them, and another one sends the end of each command to a webhook that
refuses a fifth of its requests. Fails if a file gets no run or two, if one is read before it is
whole, or if an event is lost, has two ids or a wrong signature.

Usage: benches/triggers.py CLUSTER [KILLS] [OLD_FILES]
20 kills and 100,000 old files by default. Needs boto3 and standardwebhooks.
"""

import base64
import collections
import http.server
import itertools
import json
import os
import random
import sys
import tempfile
import threading
import time
from pathlib import Path

from leader_kills import Cluster, until
from standardwebhooks import Webhook

SECRET = "whsec_" + base64.b64encode(random.randbytes(32)).decode()
LOAD = """import json, os, pathlib
for path in json.loads(os.environ["FILES"]):
    with open("loaded", "a") as log:
        print(os.path.basename(path), pathlib.Path(path).read_text(), file=log)
"""
# By the id of a command, the ids of the messages about it.
received: dict[str, list[str]] = collections.defaultdict(list)
forged: list[str] = []


class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        try:
            event = Webhook(SECRET).verify(body, dict(self.headers))
        except Exception as error:
            forged.append(repr(error))
            raise
        if is_accepted := random.random() > 0.2:
            received[event["data"]["id"]].append(self.headers["webhook-id"])
        self.send_response(204 if is_accepted else 503)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def write(folder: Path, names: list[str], stop: threading.Event) -> None:
    """Bursts of files, each in two pieces."""
    for burst in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
        new = [f"{burst}-{number}" for number in range(random.choice([1, 1, 3, 30]))]
        for piece in ("wh", "ole"):
            for name in new:
                with open(folder / name, "a") as file:
                    file.write(piece)
            time.sleep(0.2)
        names += new
        time.sleep(random.uniform(0, 2))


def check(cluster: Cluster, kills: int, old: int) -> None:
    folder, names, stop = cluster.folder, list[str](), threading.Event()
    (inbox := folder / "in").mkdir()
    for number in range(old):
        (inbox / f"old-{number}").touch()
    (folder / "load.py").write_text(LOAD)
    (folder / "loaded").touch()
    (folder / "key").write_text(SECRET)
    command = json.dumps([sys.executable, "-S", "load.py"])
    (folder / "load.toml").write_text(
        f"[run]\nname = 'load'\nshared-folder = true\ncommand = {command}"
    )
    server = http.server.HTTPServer(("127.0.0.1", 0), Receiver)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    until("a leader", cluster.leader)
    began = time.monotonic()
    options = "--objects in --every 200ms --settle 1s --batch 25 --submit load.toml"
    cluster.ask("trigger", "create", "load", *options.split(), "--pass=FILES=uris")
    first_look = time.monotonic() - began
    hook = ["--webhook", f"http://127.0.0.1:{server.server_port}/", "--secret", "KEY=key"]
    ends = ["--on", "command", "--filter", "name = load and state = succeeded"]
    cluster.ask("trigger", "create", "tell", *ends, *hook)
    writer = threading.Thread(target=write, args=(inbox, names, stop), daemon=True)
    writer.start()
    for _ in range(kills):
        time.sleep(random.uniform(1, 4))
        cluster.kill_leader(for_good=False)
    stop.set()
    writer.join()

    def loaded() -> list[str]:
        return (folder / "loaded").read_text().splitlines()

    until("all files", lambda: len(set(loaded())) >= len(names))
    runs = cluster.ask("trigger", "show", "load")["status"]["runs"]
    until("all events", lambda: len(received) >= runs or forged)
    time.sleep(3)
    assert not forged, forged
    assert sorted(loaded()) == sorted(f"{name} whole" for name in names), loaded()
    assert len(received) == runs == cluster.ask("trigger", "show", "tell")["status"]["runs"]
    assert all(len(set(ids)) == 1 for ids in received.values()), received
    repeated = sum(map(len, received.values())) - runs
    print(
        f"{kills} kills; {len(names)} new files beside {old} old ones got {runs} runs, each file "
        f"one; all {runs} events arrived, {repeated} of them twice with the same id; "
        f"the first look took {first_look:.1f} s"
    )


def main() -> None:
    program, *numbers = sys.argv[1:]
    kills, old = [*map(int, numbers), *[20, 100_000][len(numbers) :]]
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(str(Path(program).resolve()), Path(folder))
        try:
            check(cluster, kills, old)
        finally:
            for _, process in sorted(cluster.processes.items()):
                process.terminate()
                process.wait()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
