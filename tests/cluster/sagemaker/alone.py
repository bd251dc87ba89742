"""A job finds nothing of the one before, and an empty model becomes no version."""

import pathlib
import tempfile
import uuid

from support import SKLEARN, cluster, end, pack, put, refused, sagemaker, same, start

NAME = f"cohort-test-{uuid.uuid4().hex}"
FOLDERS = '/tmp /var/tmp /dev/shm "$HOME" .'

for job in ("first", "second"):
    start(job, script=f"for it in {FOLDERS}; do mkdir $it/{NAME} || exit 1; done")
    end(job)
hosts = [pathlib.Path(it) for it in ("/tmp", "/var/tmp", "/dev/shm", pathlib.Path.home())]
same([folder for folder in hosts if (folder / NAME).exists()], [])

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
