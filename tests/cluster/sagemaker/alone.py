"""Tests that a job sees no files left by the previous job, and that an empty model cannot be registered."""

import os
import pathlib
import socket
import tempfile
import uuid

from support import SKLEARN, cluster, end, get, pack, put, refused, sagemaker, same, start

UNIQUE_NAME = f"cohort-test-{uuid.uuid4().hex}"

with (
    tempfile.TemporaryDirectory(dir="/tmp") as tmp_dir,
    tempfile.TemporaryDirectory(dir="/dev/shm") as shm_dir,
    tempfile.TemporaryDirectory(dir=pathlib.Path.home()) as home_dir,
    tempfile.TemporaryDirectory(dir="/tmp") as private_dir,
    socket.socket(socket.AF_UNIX) as server,
):
    existing_dirs = [pathlib.Path(path) for path in (tmp_dir, shm_dir, home_dir)]
    for folder in existing_dirs:
        folder.chmod(0o755)
        (folder / "rows").write_text("host")
    server.bind(f"{tmp_dir}/socket")
    server.listen()

    system_dirs = map(pathlib.Path, ("/", "/opt", "/usr/local/lib", "/tmp", "/var/tmp", "/dev/shm"))
    writable_dirs = [
        path
        for path in (*system_dirs, pathlib.Path.home(), *existing_dirs)
        if os.access(path, os.W_OK)
    ]
    script = f"""set -e
        for it in {" ".join(map(str, writable_dirs))} .; do mkdir $it/{UNIQUE_NAME}; done
        for it in {tmp_dir} {shm_dir} {home_dir}; do test $(cat $it/rows) = host; echo job > $it/rows; done
        python3 -c "import socket; socket.socket(socket.AF_UNIX).connect('{tmp_dir}/socket')"
        echo job >> {private_dir}/signals
        echo 1 > /opt/ml/output/data/result"""
    pathlib.Path(tmp_dir, "job.sh").write_text(script)

    for job in ("first", "second"):
        start(job, script=f"sh {tmp_dir}/job.sh")
        end(job)

    same([folder for folder in writable_dirs if (folder / UNIQUE_NAME).exists()], [])
    same([(folder / "rows").read_text() for folder in existing_dirs], ["host"] * 3)
    same(pathlib.Path(private_dir, "signals").read_text().split(), ["job"] * 2)
    assert get("out/second/output/output.tar.gz")

    log = str(cluster("logs", "second"))
    for expected in (f"`{home_dir}/rows`", f"`{tmp_dir}/rows`", "is discarded with it"):
        assert expected in log, log

# Results persist in a folder that the request names, and in the host's data folders.
can_write_srv = os.access("/srv", os.W_OK)
with (
    tempfile.TemporaryDirectory(dir=pathlib.Path.home()) as requested_dir,
    tempfile.TemporaryDirectory(dir="/srv" if can_write_srv else "/tmp") as data_dir,
):
    script = f"mkdir $RESULTS; echo 1 > $RESULTS/scores; echo 2 > {data_dir}/scores"
    variables = {"RESULTS": f"{requested_dir}/new", "WORK": f"/tmp/{UNIQUE_NAME}"}
    start("results", script=f"{script}; echo 3 > $WORK", Environment=variables)
    end("results")

    log = str(cluster("logs", "results"))
    assert f"`/tmp/{UNIQUE_NAME}`" in log and "is discarded with it" in log, log
    same(pathlib.Path(requested_dir, "new/scores").read_text(), "1\n")
    same(pathlib.Path(data_dir, "scores").read_text(), "2\n")

# A plain `cluster run` job still writes to the host's /tmp.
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
