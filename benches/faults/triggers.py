#!/usr/bin/env python3
"""Repeatedly kills the leader of three coordinators while new files arrive in a folder with many old ones.

One trigger starts a command for the new files. Another reports each command's completion to a webhook that rejects
a fifth of its requests. Fails if a file is processed never, twice or before it is complete, or if an event is lost,
has two ids or has a wrong signature.

Usage: benches/faults/triggers.py CLUSTER [KILLS] [OLD_FILES]
The defaults are 20 kills and 100,000 old files. Needs boto3 and standardwebhooks.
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

from standardwebhooks import Webhook

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import wait_until
from harness.replicated import ReplicatedCluster

SECRET = "whsec_" + base64.b64encode(random.randbytes(32)).decode()
LOAD_SCRIPT = """import json, os, pathlib
for path in json.loads(os.environ["FILES"]):
    with open("loaded", "a") as log:
        print(os.path.basename(path), pathlib.Path(path).read_text(), file=log)
"""
# Filled by the webhook receiver's thread.
message_ids_by_command: dict[str, list[str]] = collections.defaultdict(list)
signature_errors: list[str] = []


class WebhookReceiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        try:
            event = Webhook(SECRET).verify(body, dict(self.headers))
        except Exception as error:
            signature_errors.append(repr(error))
            raise

        if is_accepted := random.random() > 0.2:
            message_ids_by_command[event["data"]["id"]].append(self.headers["webhook-id"])
        self.send_response(204 if is_accepted else 503)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def write_files(folder: Path, names: list[str], stop: threading.Event) -> None:
    """Writes bursts of files until `stop` is set. Each file is written in two pieces."""
    for burst in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
        new_names = [f"{burst}-{number}" for number in range(random.choice([1, 1, 3, 30]))]
        for piece in ("wh", "ole"):
            for name in new_names:
                with open(folder / name, "a") as file:
                    file.write(piece)
            time.sleep(0.2)
        names += new_names
        time.sleep(random.uniform(0, 2))


def check_triggers(cluster: ReplicatedCluster, kills: int, old_file_count: int) -> None:
    folder = cluster.folder
    names = list[str]()
    stop = threading.Event()
    (inbox := folder / "in").mkdir()
    for number in range(old_file_count):
        (inbox / f"old-{number}").touch()
    (folder / "load.py").write_text(LOAD_SCRIPT)
    (folder / "loaded").touch()
    (folder / "key").write_text(SECRET)
    command = json.dumps([sys.executable, "-S", "load.py"])
    (folder / "load.toml").write_text(
        f"[run]\nname = 'load'\nshared-folder = true\ncommand = {command}"
    )

    server = http.server.HTTPServer(("127.0.0.1", 0), WebhookReceiver)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    wait_until("a leader", cluster.leader)

    started_at = time.monotonic()
    options = "--objects in --every 200ms --settle 1s --batch 25 --submit load.toml"
    cluster.run_json("trigger", "create", "load", *options.split(), "--pass=FILES=uris")
    first_scan_seconds = time.monotonic() - started_at

    webhook_flags = ["--webhook", f"http://127.0.0.1:{server.server_port}/", "--secret", "KEY=key"]
    event_flags = ["--on", "command", "--filter", "name = load and state = succeeded"]
    cluster.run_json("trigger", "create", "tell", *event_flags, *webhook_flags)

    writer = threading.Thread(target=write_files, args=(inbox, names, stop), daemon=True)
    writer.start()
    for _ in range(kills):
        time.sleep(random.uniform(1, 4))
        cluster.kill_leader(for_good=False)
    stop.set()
    writer.join()

    def loaded_lines() -> list[str]:
        return (folder / "loaded").read_text().splitlines()

    wait_until("all files", lambda: len(set(loaded_lines())) >= len(names))
    runs = cluster.run_json("trigger", "show", "load")["status"]["runs"]
    wait_until("all events", lambda: len(message_ids_by_command) >= runs or signature_errors)
    time.sleep(3)

    assert not signature_errors, signature_errors
    assert sorted(loaded_lines()) == sorted(f"{name} whole" for name in names), loaded_lines()
    assert (
        len(message_ids_by_command)
        == runs
        == cluster.run_json("trigger", "show", "tell")["status"]["runs"]
    )
    assert all(len(set(ids)) == 1 for ids in message_ids_by_command.values()), (
        message_ids_by_command
    )

    duplicate_count = sum(map(len, message_ids_by_command.values())) - runs
    print(
        f"{kills} kills; {len(names)} new files beside {old_file_count} old ones got {runs} runs, each file "
        f"one; all {runs} events arrived, {duplicate_count} of them twice with the same id; "
        f"the first look took {first_scan_seconds:.1f} s"
    )


def main() -> None:
    binary, *numbers = sys.argv[1:]
    # The defaults fill in for missing arguments.
    kills, old_file_count = [*map(int, numbers), *[20, 100_000][len(numbers) :]]
    with (
        tempfile.TemporaryDirectory() as folder,
        ReplicatedCluster(str(Path(binary).resolve()), Path(folder)) as cluster,
    ):
        check_triggers(cluster, kills, old_file_count)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
