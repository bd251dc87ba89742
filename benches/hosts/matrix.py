"""Runs Cohort's workloads on several kinds of host, in a QEMU guest without an outside network.

Usage: python3 benches/hosts/matrix.py CLUSTER [--rows ROW...] [--cells CELL...] [OPTIONS]

The first run builds the guest in ~/.cache/cohort-hosts, which needs root, mmdebstrap and Debian's
package archive. CLUSTER must run on Debian 12 for x86-64. The exit code is 1 if a cell fails.
docs/reference/hosts.md describes the rows and cells.
"""

import argparse
import contextlib
import functools
import json
import sys
import time
import traceback
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from hosts import kubernetes
from hosts.cells import CELLS, refused_image
from hosts.guest import Guest
from hosts.rows import ROWS, GuestCluster, install, print_journal

KUBERNETES = "kubernetes"


@dataclass
class Result:
    row: str
    cell: str
    # "passed", "failed", or "refused" if the kernel forbids the cell and Cohort names the remedy.
    state: str
    seconds: int
    detail: str


class Report:
    """Runs the checks, shows their progress, and collects their results."""

    def __init__(self) -> None:
        self.results: list[Result] = []

    def check(self, row: str, cell: str, step: Callable[[], str], success: str = "passed") -> bool:
        print(f"{row}: {cell} ...", file=sys.stderr)
        started = time.monotonic()
        try:
            detail = step()
            state = success
        except Exception:  # noqa: BLE001
            detail = traceback.format_exc()
            state = "failed"

        seconds = round(time.monotonic() - started)
        print(f"{row}: {cell} {state} in {seconds} s: {detail}", file=sys.stderr)
        self.results.append(Result(row, cell, state, seconds, detail))
        return state != "failed"

    def format_table(self, rows: list[str]) -> str:
        """Formats the results of `rows`, with a dash for each cell that did not run."""
        states = {(it.row, it.cell): it.state for it in self.results if it.row in rows}
        columns = list(dict.fromkeys(cell for _, cell in states))

        lines = [["", *columns]]
        lines += [[row, *(states.get((row, cell), "-") for cell in columns)] for row in rows]
        widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
        return "\n".join("  ".join(map(str.ljust, line, widths)).rstrip() for line in lines)


def run_row(guest: Guest, name: str, cells: list[str], report: Report) -> None:
    def check(cell: str, step: Callable[[], str], success: str = "passed") -> bool:
        has_passed = report.check(name, cell, step, success)
        if not has_passed:
            print_journal(guest)
        return has_passed

    row = ROWS[name]
    with contextlib.ExitStack() as stack:
        cluster: GuestCluster

        def start() -> str:
            nonlocal cluster
            cluster = stack.enter_context(row.start(guest))
            return "the cluster is up"

        if not check("start", start):
            return

        for cell in cells:
            if cell == "image" and not row.can_mount:
                check(cell, functools.partial(refused_image, cluster), "refused")
            elif cell != "limits" or row.has_cgroups:
                check(cell, functools.partial(CELLS[cell], cluster, row))


def main() -> None:
    all_rows = [*ROWS, KUBERNETES]
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cluster", type=Path, help="the binary to test")
    parser.add_argument("--rows", nargs="+", choices=all_rows, default=all_rows)
    parser.add_argument("--cells", nargs="+", choices=CELLS, default=list(CELLS))
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    parser.add_argument("--keep", action="store_true", help="pause the guest for the next run")
    parser.add_argument(
        "--clock-slowdown",
        type=int,
        choices=range(1, 11),
        default=1,
        metavar="FACTOR",
        help="slow the clock of a newly booted guest, which saves CPU time on a busy host",
    )
    args = parser.parse_args()
    if not args.cluster.is_file():
        parser.error(f"{args.cluster} is not a file: expected the `cluster` binary")

    report = Report()
    host_rows = [row for row in ROWS if row in args.rows]
    if host_rows:
        with Guest("matrix", keep=args.keep, clock_slowdown=args.clock_slowdown) as guest:
            install(guest, args.cluster)
            for row in host_rows:
                run_row(guest, row, args.cells, report)

    if KUBERNETES in args.rows:
        kubernetes.run(args.cluster, args.keep, functools.partial(report.check, KUBERNETES))

    has_passed = all(result.state != "failed" for result in report.results)
    if args.json:
        results = [asdict(result) for result in report.results]
        print(json.dumps({"passed": has_passed, "results": results}))
    else:
        if host_rows:
            print(report.format_table(host_rows))
        if KUBERNETES in args.rows:
            print(report.format_table([KUBERNETES]))

    sys.exit(0 if has_passed else 1)


if __name__ == "__main__":
    main()
