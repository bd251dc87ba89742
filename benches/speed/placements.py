#!/usr/bin/env python3
"""Compares the leader's placement rate with and without quotas, over several rounds of `leader.sh`.

Usage: benches/speed/placements.py [ROUNDS]
"""

import re
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results


def main(rounds: str = "3") -> None:
    rates: dict[str, list[float]] = {"with": [], "without": []}
    for _ in range(int(rounds)):
        output = subprocess.check_output(Path(__file__).with_name("leader.sh"), text=True)
        for kind, values in rates.items():
            match = re.search(rf"placements a second {kind} quotas: (\d+)", output)
            if not match:
                sys.exit(f"leader.sh has printed no placements {kind} quotas:\n{output}")
            values.append(int(match[1]))

    name = "placements with quotas"
    peer = "without quotas"
    results.ratio(name, rates["with"], rates["without"], "jobs/s", peer=peer, target=0.8)
    results.finish()


if __name__ == "__main__":
    main(*sys.argv[1:])
