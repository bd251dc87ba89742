#!/usr/bin/env python3
"""Measures Cohort's peak memory while it handles one large asynchronous request.

The request goes to a container with its own HTTP server, then to a Python handler. Both echo their input, and the
benchmark fails if an output differs.

Usage: benches/speed/async_payload.py CLUSTER [MIB]

CLUSTER is the path to the `cluster` binary. The payload defaults to 1,024 MiB. Requires boto3, `cc -static`, and
four times the payload size on disk. The models hold up to three times the payload size in memory.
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

import boto3

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from endpoint_kills import children_of
from harness.cluster import Cluster

ECHO_SERVER_SOURCE = r"""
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
INFERENCE_SCRIPT = (
    "def model_fn(folder): pass\ndef transform_fn(model, body, kind, accept): return body"
)


def create_tar(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mode = 0o755
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def write_image(path: Path) -> None:
    """Builds the echo server and writes it as an image in `docker save` format."""
    subprocess.run(
        ["cc", "-static", "-xc", "-o", path, "-"], input=ECHO_SERVER_SOURCE.encode(), check=True
    )
    layer = create_tar({"echo": path.read_bytes()})
    config = {
        "architecture": "arm64" if platform.machine() == "aarch64" else "amd64",
        "config": {"Entrypoint": ["/echo"]},
        "rootfs": {"diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    parts = {"manifest.json": [{"Config": "config", "Layers": ["layer"]}], "config": config}
    documents = {name: json.dumps(part).encode() for name, part in parts.items()}
    path.write_bytes(create_tar(documents | {"layer": layer}))


def anonymous_rss_mb(pid: int) -> float:
    """Returns a process's anonymous resident memory in MB, or 0 if it has exited."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0
    return sum(int(it.split()[1]) for it in lines if it.startswith("RssAnon")) * 1024 / 1e6


def measure(cluster: Cluster, cluster_pid: int, mebibytes: int) -> None:
    folder = cluster.folder
    env = cluster.run_json("env")
    sagemaker = boto3.client(
        "sagemaker",
        "us-east-1",
        endpoint_url=env["AWS_ENDPOINT_URL"],
        aws_access_key_id=env["AWS_ACCESS_KEY_ID"],
        aws_secret_access_key=env["AWS_SECRET_ACCESS_KEY"],
    )

    write_image(folder / "image.tar")
    sagemaker.create_model(ModelName="http", PrimaryContainer={"Image": str(folder / "image.tar")})
    (folder / "inference.py").write_text(INFERENCE_SCRIPT)
    copy_command = ["sh", "-c", "cp inference.py $CLUSTER_MODEL_DIR"]
    cluster.run_json("run", "--name", "python", "--shared-folder", "--", *copy_command)
    with open(folder / "input", "wb") as payload:
        payload.writelines(os.urandom(1 << 20) for _ in range(mebibytes))

    print("anonymous memory in MB: before the request → the most, read every 10 ms")
    for model in ("http", "python"):
        cluster.run_json("deploy", model, "--async")
        [replica] = children_of(cluster_pid, b"replica")

        baseline_mb = [anonymous_rss_mb(cluster_pid), anonymous_rss_mb(replica), 0]
        started_at = time.monotonic()
        args = ["--json", "predict", model, "--async", "--input", "input", "--output", "output"]
        client = subprocess.Popen([cluster.program, *args], cwd=folder, stdout=subprocess.DEVNULL)
        peak_mb = baseline_mb
        while client.poll() is None:
            current_mb = map(anonymous_rss_mb, (cluster_pid, replica, client.pid))
            peak_mb = [max(pair) for pair in zip(peak_mb, current_mb, strict=True)]
            time.sleep(0.01)
        seconds = time.monotonic() - started_at

        assert client.returncode == 0 and filecmp.cmp(folder / "input", folder / "output", False)
        print(
            f"{model}: {mebibytes} MiB each way in {seconds:.1f} s; coordinator with worker "
            f"{baseline_mb[0]:.0f} → {peak_mb[0]:.0f}, replica {baseline_mb[1]:.0f} → {peak_mb[1]:.0f}, "
            f"`cluster predict` {peak_mb[2]:.0f}"
        )

        cluster.run_json("stop", model, "--endpoint")
        for path in [folder / "output", *folder.glob("**/buckets/cohort/async/*/*")]:
            path.unlink()
        while children_of(cluster_pid, b"replica"):
            time.sleep(0.1)


def main() -> None:
    mebibytes = int((sys.argv[2:] or ["1024"])[0])
    with tempfile.TemporaryDirectory(prefix="cohort-async-payload.") as folder:
        cluster = Cluster(sys.argv[1], Path(folder))
        with cluster.up("--slots=2") as cluster_pid:
            measure(cluster, cluster_pid, mebibytes)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
