"""Runs the SQL of flows, feature joins and monitors on tables that are split among hosts.

That SQL is written against the partition methods of `Database`, such as `gather` and `shuffle`, which do nothing on
one host. Here DuckDB runs the same SQL in each partition, and Spark stores, moves and recomputes the partitions.
"""

import os
from pathlib import Path

from ..engines.node import NODE_VARIABLE
from ..reading import Database


def open_partitioned_database(folder: Path) -> Database | None:
    """Returns None unless this process is the head of a Spark cluster."""
    if NODE_VARIABLE not in os.environ:
        return None

    # Only commands with an engine have PySpark.
    from .session import open_database

    return open_database(folder)
