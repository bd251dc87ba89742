#!/usr/bin/env python3
"""Sends one large asynchronous request to a container that speaks HTTP, and one to functions in
Python. Both answer with their input. Prints the peak memory of our processes, and fails if an
output differs.

Usage: benches/async_payload.py CLUSTER [MIB]
CLUSTER is the path of the program `cluster`. 1,024 MiB by default. Needs boto3, `cc -static`, and
four times that size on the disk; the models hold up to three times that size in memory.
"""

import filecmp
import hashlib
import io
import json
import os
import platform
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

import boto3
from endpoint_kills import children_of

SERVER = r"""
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <strings.h>
int main(void) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(8080)};
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 8)) return 1;
    for (;;) {
        FILE *peer = fdopen(accept(listener, 0, 0), "r+");
        char line[4096];
        long bytes = 0;
        while (fgets(line, sizeof line, peer) && line[0] != '\r')
            if (!strncasecmp(line, "content-length:", 15)) bytes = atol(line + 15);
        char *body = malloc(bytes + 1);
        bytes = fread(body, 1, bytes, peer);
        fprintf(peer, "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: %ld\r\n\r\n", bytes);
        fwrite(body, 1, bytes, peer);
        fclose(peer);
        free(body);
    }
}
"""
INFERENCE = "def model_fn(folder): pass\ndef transform_fn(model, body, kind, accept): return body"


def pack(files: dict[str, bytes]) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            archive.addfile(entry, io.BytesIO(content))
    return packed.getvalue()


def write_image(path: Path) -> None:
    """An archive as `docker save` writes it."""
    subprocess.run(["cc", "-static", "-xc", "-o", path, "-"], input=SERVER.encode(), check=True)
    layer = pack({"echo": path.read_bytes()})
    config = {
        "architecture": "arm64" if platform.machine() == "aarch64" else "amd64",
        "config": {"Entrypoint": ["/echo"]},
        "rootfs": {"diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    parts = {"manifest.json": [{"Config": "config", "Layers": ["layer"]}], "config": config}
    documents = {name: json.dumps(part).encode() for name, part in parts.items()}
    path.write_bytes(pack(documents | {"layer": layer}))


def memory(pid: int) -> float:
    """The resident memory of a process in MB, without the pages of its program; 0 if it has ended."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0
    return sum(int(it.split()[1]) for it in lines if it.startswith("RssAnon")) * 1024 / 1e6


def measure(program: str, folder: Path, up: subprocess.Popen[bytes], mebibytes: int) -> None:
    def ask(*words: str) -> Any:
        done = subprocess.check_output([program, "--json", *words], cwd=folder)
        return json.loads((done.splitlines() or [b"{}"])[-1])

    keys = ask("env")
    sagemaker = boto3.client(
        "sagemaker",
        "us-east-1",
        endpoint_url=keys["AWS_ENDPOINT_URL"],
        aws_access_key_id=keys["AWS_ACCESS_KEY_ID"],
        aws_secret_access_key=keys["AWS_SECRET_ACCESS_KEY"],
    )
    write_image(folder / "image.tar")
    sagemaker.create_model(ModelName="http", PrimaryContainer={"Image": str(folder / "image.tar")})
    (folder / "inference.py").write_text(INFERENCE)
    copy = ["sh", "-c", "cp inference.py $CLUSTER_MODEL_DIR"]
    ask("run", "--name", "python", "--shared-folder", "--", *copy)
    with open(folder / "input", "wb") as payload:
        payload.writelines(os.urandom(1 << 20) for _ in range(mebibytes))
    print("anonymous memory in MB: before the request → the most, read every 10 ms")
    for model in ("http", "python"):
        ask("deploy", model, "--async")
        [replica] = children_of(up.pid, b"replica")
        before, began = [memory(up.pid), memory(replica), 0], time.monotonic()
        words = ["--json", "predict", model, "--async", "--input", "input", "--output", "output"]
        client = subprocess.Popen([program, *words], cwd=folder, stdout=subprocess.DEVNULL)
        most = before
        while client.poll() is None:
            now = map(memory, (up.pid, replica, client.pid))
            most = [max(pair) for pair in zip(most, now, strict=True)]
            time.sleep(0.01)
        seconds = time.monotonic() - began
        assert client.returncode == 0 and filecmp.cmp(folder / "input", folder / "output", False)
        print(
            f"{model}: {mebibytes} MiB each way in {seconds:.1f} s; coordinator with worker "
            f"{before[0]:.0f} → {most[0]:.0f}, replica {before[1]:.0f} → {most[1]:.0f}, "
            f"`cluster predict` {most[2]:.0f}"
        )
        ask("stop", model, "--endpoint")
        for path in [folder / "output", *folder.glob("**/buckets/cohort/async/*/*")]:
            path.unlink()
        while children_of(up.pid, b"replica"):
            time.sleep(0.1)


def main() -> None:
    program, mebibytes = os.path.abspath(sys.argv[1]), int((sys.argv[2:] or ["1024"])[0])
    with tempfile.TemporaryDirectory(prefix="cohort-async-payload.") as folder:
        words = [program, "--json", "up", "--port", "0", "--slots", "2"]
        with subprocess.Popen(words, cwd=folder, stdout=subprocess.PIPE) as up:
            try:
                assert up.stdout and up.stdout.readline()
                measure(program, Path(folder), up, mebibytes)
            finally:
                up.terminate()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
