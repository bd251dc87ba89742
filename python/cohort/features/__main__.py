"""Does the task in a JSON file, and writes `summary.json` and `result/FILE` to the output folder.

Every task has `do`, `groups` (see `Group`) and, unless its result is only printed, `file`.
- `load`: the channel `table` as records. It has `identifier`, `event_time`, `features`, `is_new`,
  and may have `is_parquet`.
- `join`: the channel `table` with features. It has `keys` (one for each group), `time`, `max_age`.
- `sql`, `athena`: the query in `sql`. For Athena, `tables` has definitions by their channels.
A table is read with the pairs in `read`, and without the columns in `without`.
"""

import importlib
import json
import os
import re
import sys
import tempfile
from pathlib import Path

import duckdb

from ..files import Refusal
from ..reading import Database
from .job import Job, Json

MEMORY_MIB = 1024


def run(task: Json, channels: dict[str, Path], output: Path) -> Json:
    """Returns the summary."""
    (output / "result").mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix="features-") as folder,
        Database(Path(folder), memory=MEMORY_MIB) as db,
    ):
        job = Job(task, db, channels, output / "result")
        try:
            # Only Athena's dialect needs sqlglot, which takes a moment to import.
            importlib.import_module(f"{__package__}.{task['do']}").run(job)
        except (Refusal, duckdb.Error) as error:
            text = " ".join(str(error).partition("\n\nLINE")[0].split())
            if task["do"] in ("load", "join") and re.search(r"\brow \d", text):
                text += " (rows are counted without the header and the lines above it)"
            return {"error": text}
        return {"rows": job.rows, "notes": job.notes, "details": job.details}


def main() -> None:
    prefix, output = "CLUSTER_DATA_", Path(os.environ["CLUSTER_OUTPUT_DIR"])
    channels = {
        name.removeprefix(prefix).lower(): Path(path)
        for name, path in os.environ.items()
        if name.startswith(prefix)
    }
    summary = run(json.loads(Path(sys.argv[1]).read_bytes()), channels, output)
    (output / "summary.json").write_text(json.dumps(summary))
    if "error" in summary:
        sys.exit(f"error: {summary['error']}")


if __name__ == "__main__":
    main()
