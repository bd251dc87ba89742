#!/usr/bin/env python3
"""The leader's placements with quotas, beside those without: several rounds of `leader.sh`.

Usage: benches/placements.py [ROUNDS]
"""

import re
import subprocess
import sys
from pathlib import Path

import results


def main(rounds: str = "3") -> None:
    rates: dict[str, list[float]] = {"with": [], "without": []}
    for _ in range(int(rounds)):
        printed = subprocess.check_output(Path(__file__).with_name("leader.sh"), text=True)
        for kind, values in rates.items():
            found = re.search(rf"placements a second {kind} quotas: (\d+)", printed)
            if not found:
                sys.exit(f"leader.sh has printed no placements {kind} quotas:\n{printed}")
            values.append(int(found[1]))
    name, peer = "placements with quotas", "without quotas"
    results.ratio(name, rates["with"], rates["without"], "jobs/s", peer=peer, target=0.8)
    results.finish()


if __name__ == "__main__":
    main(*sys.argv[1:])
