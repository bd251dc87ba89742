"""Checks that this process has the files of a fresh start, reports whether it is warm, and waits to be killed."""

import json
import os
import signal
import sys
import time
from pathlib import Path

generation = int(os.environ["COHORT_GENERATION"])
if generation > 1 and (path := os.environ.get("WRITE_BEFORE_IMPORT")):
    Path(path).write_text("from the script")

library = __import__("transformers")
assert (library.CACHE / "version").read_text() == "1"

# A private file must not be left over from an earlier start or another rank.
for path in os.environ.get("PRIVATE_FILES", "").split():
    Path(path).touch(exist_ok=False)

if host := os.environ.get("SM_CURRENT_HOST"):
    config = json.loads(Path("/opt/ml/input/config/resourceconfig.json").read_text())
    assert config["current_host"] == host == f"algo-{int(os.environ['RANK']) + 1}"
    # The worker reads the second path.
    Path(f"/opt/ml/checkpoints/{host}-{generation}").write_text("saved")
    assert Path(os.environ["CLUSTER_CHECKPOINT_DIR"], f"{host}-{generation}").exists()
else:
    # A command gets its standby hosts once it has saved something.
    Path(os.environ["CLUSTER_CHECKPOINT_DIR"], os.environ["RANK"]).write_text(str(generation))

# The image's entry point opens this descriptor.
if "FROM_ENTRY_POINT" in os.environ:
    os.write(7, b"descriptor 7 is open\n")

signal.signal(signal.SIGTERM, lambda *_: sys.exit(print(f"generation {generation} was stopped")))
report = {
    "generation": generation,
    "pid": os.getpid(),
    "is_warm": os.getpid() != library.IMPORTER,
    "settings": library.SETTINGS,
    "inputs": {path.name: path.read_text() for path in Path("/opt/ml/input/data/train").glob("*")},
    "recovers": "_cohort.recover" in sys.modules,
}
print("report " + json.dumps(report))

if generation > 1:
    ballast = b"x" * (int(os.environ.get("BALLAST_MIB", "0")) << 20)
time.sleep(1000)
