"""What `benches/all` is made of."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BENCHES = ROOT / "benches"


class Refused(Exception):
    """Ends the command with this message."""
