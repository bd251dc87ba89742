"""A job finds nothing of the one before, and an empty model becomes no version."""

import os
import pathlib
import re
import socket
import tempfile
import uuid

from support import SKLEARN, cluster, end, get, pack, put, refused, sagemaker, same, start

NAME = f"cohort-test-{uuid.uuid4().hex}"

with (
    tempfile.TemporaryDirectory(dir="/tmp") as given,
    tempfile.TemporaryDirectory(dir="/dev/shm") as in_memory,
    tempfile.TemporaryDirectory(dir=pathlib.Path.home()) as in_home,
    tempfile.TemporaryDirectory(dir="/tmp") as private,
    socket.socket(socket.AF_UNIX) as server,
):
    existing = [pathlib.Path(it) for it in (given, in_memory, in_home)]
    for folder in existing:
        folder.chmod(0o755)
        (folder / "rows").write_text("host")
    server.bind(f"{given}/socket")
    server.listen()
    usual = map(pathlib.Path, ("/", "/opt", "/usr/local/lib", "/tmp", "/var/tmp", "/dev/shm"))
    hosts = [it for it in (*usual, pathlib.Path.home(), *existing) if os.access(it, os.W_OK)]
    script = f"""set -e
        for it in {" ".join(map(str, hosts))} .; do mkdir $it/{NAME}; done
        for it in {given} {in_memory} {in_home}; do test $(cat $it/rows) = host; echo job > $it/rows; done
        python3 -c "import socket; socket.socket(socket.AF_UNIX).connect('{given}/socket')"
        echo job >> {private}/signals
        echo 1 > /opt/ml/output/data/result"""
    pathlib.Path(given, "job.sh").write_text(script)
    for job in ("first", "second"):
        start(job, script=f"sh {given}/job.sh")
        end(job)
    same([folder for folder in hosts if (folder / NAME).exists()], [])
    same([(folder / "rows").read_text() for folder in existing], ["host"] * 3)
    same(pathlib.Path(private, "signals").read_text().split(), ["job"] * 2)
    assert get("out/second/output/output.tar.gz")
    log = str(cluster("logs", "second"))
    for said in (f"`{in_home}/rows`", f"`{given}/rows`", "ends with it"):
        assert said in log, log
    kept = re.findall("for up to a week in `(.*?)`", log)[0]
    same(pathlib.Path(f"{kept}{in_home}/rows").read_text(), "job\n")

# Results persist in a folder that the request names, and in the host's data folders.
can_write_srv = os.access("/srv", os.W_OK)
with (
    tempfile.TemporaryDirectory(dir=pathlib.Path.home()) as named,
    tempfile.TemporaryDirectory(dir="/srv" if can_write_srv else "/tmp") as unnamed,
):
    script = f"mkdir $RESULTS; echo 1 > $RESULTS/scores; echo 2 > {unnamed}/scores"
    variables = {"RESULTS": f"{named}/new", "WORK": f"/tmp/{NAME}"}
    start("results", script=f"{script}; echo 3 > $WORK", Environment=variables)
    end("results")
    kept = re.findall("for up to a week in `(.*?)`", str(cluster("logs", "results")))[0]
    same(pathlib.Path(f"{kept}/tmp/{NAME}").read_text(), "3\n")
    same(pathlib.Path(named, "new/scores").read_text(), "1\n")
    same(pathlib.Path(unnamed, "scores").read_text(), "2\n")

# Other programs keep the folder of the host.
with tempfile.NamedTemporaryFile(dir="/tmp") as file:
    cluster("run", "--", "sh", "-c", f"echo 1 > {file.name}")
    same(file.read(), b"1\n")

sagemaker.create_model_package_group(ModelPackageGroupName="group")
put("hollow.tar.gz", pack({"weights": b""}))
for key in ("out/first/output/model.tar.gz", "hollow.tar.gz"):
    container = {"Image": SKLEARN, "ModelDataUrl": f"s3://mine/{key}"}
    refused(
        f"{key} is empty",
        sagemaker.create_model_package,
        ModelPackageGroupName="group",
        InferenceSpecification={"Containers": [container]},
    )
same(sagemaker.list_model_packages(ModelPackageGroupName="group")["ModelPackageSummaryList"], [])
