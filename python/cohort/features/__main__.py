"""Runs the task in a JSON file, and writes `summary.json` and `result/FILE` to the output folder.

Every task has `do`, `groups` (its feature groups) and, unless the result is only printed, `file`. The values of
`do` are:

- `load` converts the `table` channel to records, using `identifier`, `event_time`,
  `features`, `is_new` and optionally `is_parquet`.
- `join` adds features to the `table` channel, using `keys` (one per group), `time`, `max_age`.
- `sql` and `athena` run the query in `sql`. For Athena, `tables` maps channels to definitions.

A table is read with the options in `read`, omitting the columns in `without`.
"""

import importlib
import json
import os
import re
import sys
import tempfile
from pathlib import Path

import duckdb

from ..distributed import open_partitioned_database
from ..files import InputError
from ..reading import Database
from .job import Job, Json

MEMORY_MIB = 1024


def run(task: Json, channels: dict[str, Path], output: Path) -> Json:
    """Runs a task and returns its summary."""
    (output / "result").mkdir(parents=True, exist_ok=True)
    # Give DuckDB half of the job's memory.
    memory_mib = int(os.environ.get("COHORT_MEMORY", "0")) >> 21 or MEMORY_MIB
    with (
        tempfile.TemporaryDirectory(prefix="features-") as folder,
        open_partitioned_database(Path(folder)) or Database(Path(folder), memory_mib) as db,
    ):
        job = Job(task, db, channels, output / "result")
        try:
            # Import on demand: only queries need sqlglot, which is slow to load.
            importlib.import_module(f"{__package__}.{task['do']}").run(job)
        except (InputError, duckdb.Error) as error:
            message = " ".join(str(error).partition("\n\nLINE")[0].split())
            if task["do"] in ("load", "join") and re.search(r"\brow \d", message):
                message += " (row numbers exclude the header and any lines above it)"
            return {"error": message}
        return {"rows": job.rows, "notes": job.notes, "details": job.details}


def main() -> None:
    prefix = "CLUSTER_DATA_"
    output = Path(os.environ["CLUSTER_OUTPUT_DIR"])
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
