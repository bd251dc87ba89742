"""The cases of `binaries.rs`. Usage, in an empty folder: binaries.py CLUSTER_BINARY CASE."""

import contextlib
import json
import os
import platform
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

CLUSTER, CASE = sys.argv[1:]
ROOT = Path.cwd()
PROJECT = ROOT / "project"
LONG_LEASE = (Path(__file__).parent / "common/long_lease.toml").read_text()
BINARY = "target/release/my-model"
# Prints its build's name, and runs its argument as a shell command.
PROGRAM = """
#include <stdio.h>
#include <stdlib.h>
int main(int count, char **arguments) {
    puts("BUILD");
    fflush(stdout);
    return count > 1 && system(arguments[1]);
}
"""
# Makes a binary count as a program that uses cohort-burn. It is beyond the first chunk searched.
BURN_MARKER = 'struct { char padding[1 << 20], text[16]; } marker = {"", "cohort-burn: "};'
SERVER = """#!/usr/bin/env python3
import http.server, json, os, sys

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.do_GET()
        words = [request["word"], sys.argv[1], os.environ["MODE"], open("weights").read()]
        self.wfile.write(" ".join(words).encode())

http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""


def cluster(line, code=0):
    """Runs a command in the project, and returns its output."""
    result = subprocess.run(
        [CLUSTER, *shlex.split(line)], cwd=PROJECT, capture_output=True, text=True, check=False
    )
    assert result.returncode == code, result
    return result.stdout + result.stderr


def expect(text, output):
    assert text in output, f"{text!r} is not in {output!r}"


@contextlib.contextmanager
def running_cluster(name, is_remote=False):
    """Starts a cluster on the shared store, and afterwards deletes everything but that store."""
    folder = ROOT / name
    config = ROOT / "cluster.toml"
    config.write_text(f'{LONG_LEASE}[store]\nuri = "file://{ROOT}/store"\n')
    os.environ["COHORT_DIR"] = str(folder)
    command = [CLUSTER, "--config", config, "--json", "up", "--port", "0", "--slots", "2"]

    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert any(json.loads(line).get("event") == "up" for line in process.stdout)
            if is_remote:
                # Without a process id, the client treats the cluster as one on other hosts.
                client_file = folder / "client.json"
                client_file.write_text(json.dumps(json.loads(client_file.read_text()) | {"pid": 0}))
            yield
        finally:
            process.terminate()
    shutil.rmtree(folder)


def compile_c(source, path, *options):
    (PROJECT / path).parent.mkdir(parents=True, exist_ok=True)
    command = ["cc", "-x", "c", "-", "-o", path, *options]
    subprocess.run(command, input=source, text=True, cwd=PROJECT, check=True)


def build(name, path=BINARY, uses_burn=False):
    compile_c(PROGRAM.replace("BUILD", name) + (BURN_MARKER if uses_burn else ""), path)


def upload():
    build("unrelated", "target/release/other")
    with running_cluster("remote", is_remote=True):
        for path in [BINARY, f"./{BINARY}", f"../{BINARY}", PROJECT / BINARY, ROOT / BINARY]:
            build("mine", path)
            output = cluster(f"run -- {path} 'find . -type f | LC_ALL=C sort'")
            assert output.split() == ["mine", "./.cohort-bin/my-model", "./.gitignore"], output

        build("tracked", "tool")
        installed_program = Path(shutil.which("env")).resolve()
        cluster("run -- ./tool 'test ! -e .cohort-bin'")
        cluster(f"run -- {installed_program} test ! -e .cohort-bin")
        expect("No such file", cluster("run -- target/release/missing", code=127))


def wait_until_stored(name):
    """Waits until the store says that the run has failed, so that it can be adopted at once."""
    deadline = time.monotonic() + 60
    folder = ROOT / "store/runs" / name
    while not any('"failed"' in path.read_text() for path in folder.rglob("*.json")):
        assert time.monotonic() < deadline, list(folder.rglob("*"))
        time.sleep(0.1)


def rebuild():
    for name, path in [("local", BINARY), ("outside", ROOT / BINARY), ("remote", BINARY)]:
        build("first-build", path, uses_burn=True)
        build("second-build", ROOT / "next", uses_burn=True)
        may_finish = ROOT / f"{name}-may-finish"
        script = f"mv {ROOT}/next {PROJECT / path}; test -e {may_finish}"

        with running_cluster(name, is_remote=name == "remote"):
            output = cluster(f"run --name {name} --retries 1 -- {path} '{script}'", code=1)
            assert output.count("first-build") >= 2 and "second-build" not in output, output
            expect("second-build", cluster(f"run -- {path}"))
            wait_until_stored(name)

        (PROJECT / path).unlink()
        may_finish.touch()
        with running_cluster(f"after-{name}"):
            expect("first-build", cluster(f"resume {name} --attach"))

    with running_cluster("in-place"):
        # An unchanged binary runs from its own path, in the user's folder.
        build("first-build", uses_burn=True)
        line = f"run --resume --name again -- {BINARY} 'readlink /proc/$PPID/exe; test -e fixed'"
        expect(str(PROJECT / BINARY), cluster(line, code=1))
        build("second-build", uses_burn=True)
        (PROJECT / "fixed").touch()
        expect("second-build", cluster(line))
        assert "has changed" not in cluster("rerun again")

    expect("second-build", cluster(f"run --local -- {BINARY}"))
    check_current_build_runs()


def check_current_build_runs():
    """Without cohort-burn, the host's build runs even if it is not the submitted one."""
    path = ROOT / BINARY
    for name in ["local", "remote"]:
        with running_cluster(name, is_remote=name == "remote"):
            build("first-build", path)
            cluster(f"run --name plain-{name} -- {path} false", code=1)
            build("second-build", path)
            expect("second-build", cluster(f"resume plain-{name} --attach", code=1))


def cannot_start():
    def expect_reason(reason, code):
        expect(f"cluster: {BINARY}: {reason}", cluster(f"run -- {BINARY}", code))

    build("native")
    native = (PROJECT / BINARY).read_bytes()
    with running_cluster("remote", is_remote=True):
        # No emulator accepts this header, because s390x is big-endian.
        foreign_binaries = {"s390x": native[:18] + b"\x16\0" + native[20:]}
        foreign_binaries["macOS"] = b"\xcf\xfa\xed\xfe" + bytes(100)
        for target, content in foreign_binaries.items():
            (PROJECT / BINARY).write_bytes(content)
            host = f"this host runs Linux on {platform.machine()}"
            expect_reason(f"it was built for {target}, but {host}", 126)

        (PROJECT / BINARY).write_bytes(native.replace(b"GLIBC_2.", b"GLIBC_9."))
        expect_reason("it needs glibc 9.", 127)

        compile_c(PROGRAM, BINARY, "-Wl,--dynamic-linker=/absent/ld.so")
        expect_reason("it needs the loader /absent/ld.so, which this host lacks", 127)

        compile_c("int answer() { return 0; }", ROOT / "libanswer.so", "-shared", "-fPIC")
        compile_c("int answer(); int main() { return answer(); }", BINARY, f"-L{ROOT}", "-lanswer")
        expect_reason("it needs the library libanswer.so, which this host lacks", 127)
        cluster(f"run --env LD_LIBRARY_PATH={ROOT} -- {BINARY}")


def model_server():
    model = PROJECT / "files"
    model.mkdir()
    (model / "weights").write_text("weights")
    (model / "server").write_text(SERVER)
    (model / "server").chmod(0o755)
    server_file = model / "cohort-server.json"
    server_file.write_text('{"command": ["./server", "argument"], "environment": {"MODE": "on"}}')
    (PROJECT / "request.json").write_text('{"word": "hello"}')
    save_model = "sh -c 'cp files/* $CLUSTER_MODEL_DIR'"

    with running_cluster("local"):
        cluster(f"run --name trained -- {save_model}")
        for name, reference in [("from-run", "trained"), ("from-folder", "./files")]:
            cluster(f"deploy {reference} --name {name}")
            expect("hello argument on weights", cluster(f"predict {name} --input request.json"))
            cluster(f"stop {name}")

        (model / "server").write_text("#!/bin/sh\necho 'Error: no weights' >&2\nexit 1\n")
        command = [CLUSTER, "deploy", "./files", "--name", "broken"]
        with subprocess.Popen(command, cwd=PROJECT, stderr=subprocess.PIPE, text=True) as deploy:
            assert any("Error: no weights" in line for line in deploy.stderr)
            deploy.terminate()
        cluster("stop broken --endpoint")

        server_file.write_text('{"command": []}')
        expect("`command` is empty", cluster("deploy ./files", code=2))
        output = cluster(f"run --name invalid -- {save_model}")
        expect("cohort-server.json is invalid: `command` is empty", output)
        expect("saved model `invalid:1`", output)
        refusal = cluster("deploy invalid", code=2)
        expect("`invalid:1` cannot be served: its cohort-server.json is invalid", refusal)


def example():
    cluster("example burn --git file:///mirror/cohort")
    expect('git = "file:///mirror/cohort"', (PROJECT / "burn/Cargo.toml").read_text())
    expect("/target", (PROJECT / "burn/.gitignore").read_text())


os.environ["COHORT_OFFLINE"] = "1"
os.environ.pop("COHORT_CONFIG", None)
PROJECT.mkdir()
(PROJECT / ".gitignore").write_text("/target\n")
globals()[CASE]()
