"""More scenarios of streaming.rs. Usage: streamed_channels.py CLUSTER FOLDER SCENARIO"""

import hashlib
import io
import json
import math
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile

sys.dont_write_bytecode = True
from streaming import (
    BIG,
    MIB,
    PIPE,
    STREAM,
    cluster,
    folder,
    logs,
    md5,
    resume_script,
    run_script,
    script_words,
    server,
    start_cluster,
    start_paused_script,
    status,
    submit,
    wait_for_end,
    weights,
)

# isort: split
from harness import object_stores
from harness.cluster import wait_until
from harness.generated_s3 import GeneratedObject


def many_objects():
    start_cluster(settings="[worker]\nstream_cache_size = '64MiB'")
    # A path sorts by its parts, so `a/` precedes `a-b/`, unlike in the server's listing.
    names = [f"{label}/{number:04}.jpg" for label in ("a", "a-b", "c") for number in range(700)]
    server.objects |= {f"many/{name}": GeneratedObject(100) for name in names}
    server.objects |= {f"many/{name}/": GeneratedObject(0) for name in ("a", "b", "d/e")}
    content = b"".join(b"".join(server.content(f"many/{name}", 0, 100)) for name in names)
    expected = [hashlib.md5(content).hexdigest(), "-"]

    many = ["--data", "in=s3://generated/many"]
    script = "cd $CLUSTER_DATA_IN; cat a/* a-b/* c/* | md5sum; find * -type d"
    assert script_words(many + STREAM, script) == [*expected, "a", "a-b", "b", "c", "d", "d/e"]
    assert server.sent_bytes == len(content)
    assert script_words(many + PIPE, "md5sum < $SM_INPUT_DIR/data/in_0") == expected

    # The cache has room for only 1,024 objects.
    assert not list(folder.glob("c/*/scratch/blocks/objects/*"))
    (mounts,) = folder.glob("c/*/scratch/mounts")
    assert not list(mounts.iterdir())

    long_name = f"{'x' * 251}.csv"
    server.objects[f"small/{long_name}"] = GeneratedObject(1)
    result = run_script(["--data", "in=s3://generated/small", *STREAM], "ls $CLUSTER_DATA_IN")
    assert "downloading it, because it is small" in result.stderr, result
    assert result.stdout.strip() == long_name, result


def links_during_an_outage():
    start_cluster(settings="[worker]\nstream_cache_size = '0B'")
    script = "cd $CLUSTER_OUTPUT_DIR; ln -s $CLUSTER_DATA_IN/a"

    def is_result_stored(name):
        files = (it for it in folder.glob("c/store/**/*") if it.is_file())
        return any(it.read_bytes() == f"kept-{name}\n".encode() for it in files)

    def start(name, ending):
        start_paused_script(name, BIG + STREAM, f"{script}; echo kept-{name} > result; {ending}")

    start("failed", "exit 3")
    start("patient", "ln -s $CLUSTER_DATA_IN/a $CLUSTER_MODEL_DIR")
    server.freeze_at_bytes = 0
    resume_script("patient")
    resume_script("failed")
    assert wait_for_end("failed")["phase"] == "failed"
    assert "a link, because its target is on a disconnected mount" in logs("failed")

    # A program that has succeeded waits, so that its model is complete.
    assert "waiting for the store" in status("patient")["reason"], status("patient")
    server.freeze_at_bytes = math.inf
    assert wait_for_end("patient")["phase"] == "succeeded"
    cluster.run("export", "patient", "--format=files", "--output=model")
    assert hashlib.md5((folder / "model/a").read_bytes()).hexdigest() == md5("big/a")

    start("stopped", "sleep infinity")
    server.freeze_at_bytes = 0
    resume_script("stopped")
    wait_until("the outage", lambda: "waiting for the store" in status("stopped")["reason"])
    cluster.run("stop", "stopped")
    cluster.wait_for_phase("command", "stopped", "stopped")
    assert is_result_stored("failed") and is_result_stored("stopped")


def write_image(name, user):
    """Writes an OCI image layout with this host's shell and a few tools."""
    blobs = folder / name / "blobs/sha256"
    blobs.mkdir(parents=True)

    def add_blob(content):
        digest = hashlib.sha256(content).hexdigest()
        (blobs / digest).write_bytes(content)
        return {"digest": f"sha256:{digest}"}

    tools = [shutil.which(tool) for tool in ("sh", "md5sum", "head", "rm")]
    paths = re.findall(r"/[^\s:]+", subprocess.check_output(["ldd", *tools], text=True))
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w", dereference=True) as tar:
        for path in sorted(set(paths)):
            tar.add(path)

    layer = add_blob(archive.getvalue())
    config = {
        "architecture": "arm64" if platform.machine() == "aarch64" else "amd64",
        "os": "linux",
        "config": {"Env": [f"PATH={os.environ['PATH']}"], "User": user},
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
    }
    manifest = {"config": add_blob(json.dumps(config).encode()), "layers": [layer]}
    index = {"manifests": [add_blob(json.dumps(manifest).encode())]}
    (folder / name / "index.json").write_text(json.dumps(index))


def containers():
    start_cluster()
    read_and_write = "md5sum < a; echo new > b/empty; rm huge"
    single_file = ["--data", "in=s3://generated/big/huge", *STREAM]
    huge_start = hashlib.md5(b"".join(server.content("big/huge", 0, 99))).hexdigest()
    read_pipe = f"head -c {5 * MIB + 1} /opt/ml/input/data/in_0 | md5sum"
    cases = [
        (BIG + STREAM, f"cd $CLUSTER_DATA_IN; {read_and_write}", md5("big/a")),
        (
            [*BIG, *STREAM, "--sagemaker"],
            f"cd /opt/ml/input/data/in; {read_and_write}",
            md5("big/a"),
        ),
        (BIG + PIPE, read_pipe, md5("big/a")),
        (single_file, "head -c 99 $CLUSTER_DATA_IN | md5sum", huge_start),
    ]

    for name, user in [("root", "0"), ("user", "7:8")]:
        write_image(name, user)
        for options, script, expected in cases:
            assert script_words(["--image", f"./{name}", *options], script) == [expected, "-"]


def check_cloud(start_server):
    with object_stores.create_harness(cluster.program) as cloud:
        start_server(cloud)
        content = os.urandom(MIB + 1) * 65
        cloud.put("data/a", content)
        cloud.put("data/b/small", b"end")
        server.add_megatron_shard("corpus/0", 5000)
        for key in ("corpus/0.bin", "corpus/0.idx"):
            cloud.put(key, b"".join(server.content(key, 0, server.objects[key].size)))

        ((table, values),) = cloud.tables.items()
        settings = "".join(f"{key} = '{value}'\n" for key, value in values.items())
        cluster.env.update(cloud.secrets)
        start_cluster(settings=f"[store.{table}]\n{settings}[worker]\nstream_cache_size = '0B'")

        data = ["--data", f"in={cloud.uri('data')}"]
        expected = [hashlib.md5(content + b"end").hexdigest(), "-"]
        assert script_words(data + STREAM, "cd $CLUSTER_DATA_IN; cat a b/* | md5sum") == expected
        assert script_words(data + PIPE, "md5sum < $SM_INPUT_DIR/data/in_0") == expected

        from_s3 = weights("s3", submit("s3", "stop.max_steps=3"))
        corpus = f"channels.train.uri={cloud.uri('corpus')}"
        assert weights("cloud", submit("cloud", "stop.max_steps=3", corpus)) == from_s3

        # The requested range no longer exists in the new object.
        start_paused_script("changed", data + STREAM, "tail -c 9 $CLUSTER_DATA_IN/a")
        cloud.put("data/a", b"shorter")
        resume_script("changed")
        assert wait_for_end("changed")["phase"] == "failed"
        assert re.search("`data/a` .* changed", logs("changed")), logs("changed")


def google():
    check_cloud(object_stores.google)


def azure():
    """Needs `azurite-blob` (npm: azurite), so streaming.rs does not run it."""
    check_cloud(object_stores.azurite)


with cluster:
    globals()[sys.argv[3]]()
