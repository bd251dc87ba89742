"""The implementation of `benches/all`, which runs the benchmarks and publishes their results."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BENCHES = ROOT / "benches"


class SuiteError(Exception):
    """An error that aborts the command with its message."""
