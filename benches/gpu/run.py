#!/usr/bin/env python3
"""Measures Cohort and PyTorch on the same GPU in one run. The GPU host needs no network and no Rust.

    benches/gpu/run.py pack FOLDER                    in a checkout, with a network
    benches/gpu/run.py measure FOLDER --output DIR    on the GPU host, with FOLDER and benches/

Run `measure` with a Python that has PyTorch, transformers, PEFT and torchao; Cohort uses NVIDIA's
libraries from that environment. The host also needs a C compiler, 50 GB of disk and 140 GB of GPU
memory. If FOLDER is too large for one transfer, copy some of its files at a time, and run `unpack`
after each transfer.
"""

import argparse
import signal
import sys
import tempfile
from pathlib import Path

sys.path[0] = str(Path(__file__).resolve().parents[1])

from gpu import bundle, schedule
from gpu.tasks import BenchError


def parse_arguments() -> argparse.Namespace:
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    commands = parser.add_subparsers(dest="command", required=True)
    pack = commands.add_parser("pack", help="compress the programs and GPT-2's tokenizer")
    unpack = commands.add_parser("unpack", help="keep the files that have arrived so far")
    measure = commands.add_parser("measure", help="unpack and measure", formatter_class=formatter)
    for command in (pack, unpack, measure):
        command.add_argument("folder", type=Path, metavar="FOLDER")

    for program in bundle.PROGRAMS:
        pack.add_argument(
            f"--{program}", type=Path, metavar="PATH", help="default: a release build"
        )
    pack.add_argument("--part-mib", type=int, default=22, help="the largest file (default: 22)")
    pack.add_argument("--level", type=int, choices=range(10), default=2, help="of xz (default: 2)")

    for command in (unpack, measure):
        command.add_argument(
            "--work",
            type=Path,
            default=Path(tempfile.gettempdir(), "cohort-gpu"),
            help="keeps programs and prepared data between runs (default: %(default)s)",
        )
    parts = "".join(f"\n  {name:12} {part.summary}" for name, part in schedule.PARTS.items())
    measure.add_argument("parts", nargs="*", metavar="PART", help=f"default: all{parts}")
    measure.add_argument("--output", type=Path, required=True, metavar="DIR", help="for the report")
    measure.add_argument("--budget", type=float, metavar="SECONDS", help="default: 1200 on a GPU")
    measure.add_argument(
        "--text",
        type=Path,
        nargs="+",
        default=[],
        metavar="FILE",
        help="the training text (default: the sources of Python's libraries)",
    )
    measure.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="changes a setting of every job; the report says so",
    )
    measure.add_argument(
        "--rehearse",
        action="store_true",
        help="tiny models on the mocks of tests/gpu, with PyTorch on the CPU",
    )

    # argparse does not match parts that follow an option.
    args, extra = parser.parse_known_args()
    is_measuring = args.command == "measure"
    names = [*args.parts, *extra] if is_measuring else extra
    if unknown := [name for name in names if not is_measuring or name not in schedule.PARTS]:
        parser.error(f"unknown argument `{unknown[0]}`; see `{args.command} --help`")
    if args.command == "pack" and args.part_mib < 1:
        parser.error(f"--part-mib is {args.part_mib}, expected at least 1")
    args.parts = names or list(schedule.PARTS)
    return args


def main() -> None:
    args = parse_arguments()
    if args.command == "pack":
        programs = {"cluster": args.cluster, "gpu-bench": args.gpu_bench}
        bundle.pack(args.folder, programs, args.part_mib << 20, args.level)
        return

    args.work = args.work.resolve()
    for name, state in bundle.unpack(args.folder, args.work).items():
        print(f"{name}: {state}", flush=True)
    if args.command == "measure":
        # Treat SIGTERM like Ctrl-C, so that processes end and the table is still printed.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        sys.exit(0 if schedule.measure(args) else 1)


if __name__ == "__main__":
    try:
        main()
    except (BenchError, OSError) as error:
        sys.exit(f"error: {error}")
