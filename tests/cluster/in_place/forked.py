"""Runs test cases without a cluster. Each case forks its ranks, so PyTorch is imported only once.

Usage of a file of cases: FILE FOLDER [NAME…]
"""

import os
import random
import signal
import socket
import sys
import time
import traceback
from pathlib import Path

import torch._dynamo  # noqa: F401

from cohort.torch import run
from cohort.torch.group import Group
from cohort.torch.link import RankAssignment, WorkerLink

FOLDER = Path(sys.argv[1])
CASES = []


def run_ranks(function, ranks):
    """Runs `function` in forked ranks, and returns each rank's exit code and output."""
    with socket.socket() as port_probe:
        # PyTorch needs the port to be free on every address. The probe does not listen.
        port_probe.bind(("", 0))
        port = port_probe.getsockname()[1]

    children = []
    for rank in range(ranks):
        sys.stdout.flush()
        if (child := os.fork()) == 0:
            output = os.open(FOLDER / f"rank-{rank}", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
            os.dup2(output, 1)
            os.dup2(output, 2)
            os.environ.update(
                RANK=str(rank),
                WORLD_SIZE=str(ranks),
                MASTER_ADDR="127.0.0.1",
                MASTER_PORT=str(port),
                GLOO_SOCKET_IFNAME="lo",
            )
            signal.alarm(120)
            os._exit(run_with_fast_exit(function))
        children.append(child)

    codes = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
    return [(code, (FOLDER / f"rank-{rank}").read_text()) for rank, code in enumerate(codes)]


def run_with_fast_exit(function):
    """Runs `function` and the exit handlers, and returns the exit code that Python would use.

    A normal interpreter shutdown takes half a second once PyTorch is imported.
    """
    code = 0
    try:
        function()
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else print(error.code) or 1
    except BaseException as error:  # noqa: BLE001
        sys.last_value = error
        code = 1
        traceback.print_exc()

    sys.modules["atexit"]._run_exitfuncs()
    sys.stdout.flush()
    return code


def assert_succeeds(function, ranks=1):
    results = run_ranks(function, ranks)
    assert all(code == 0 for code, _ in results), "\n".join(
        f"{code}: {text}" for code, text in results
    )
    return results[0][1]


def assert_rejected(function, expected_message, ranks=1):
    code, output = run_ranks(function, ranks)[0]
    last_line = output.splitlines()[-1] if output else ""
    assert (
        code == 1
        and last_line.startswith("error: ")
        and expected_message in last_line
        and "Traceback" not in output
    ), (expected_message, code, output)


def register_case(function):
    CASES.append(function)


def current_rank():
    return int(os.environ["RANK"])


class MockLink(WorkerLink):
    """Stands for a leader that starts the next generation with the same ranks whenever one breaks."""

    has_worker = True

    def wait_for_assignment(self, generation, seconds=None):
        self.place = RankAssignment(generation + 1, current_rank(), int(os.environ["WORLD_SIZE"]))
        return self.place

    def _address_path(self, rank):
        return FOLDER / f"address-{os.environ['MASTER_PORT']}-{self.generation}-{rank}"

    def report(self, report, **fields):
        if report == "listening":
            self._address_path(current_rank()).symlink_to(fields["address"].rpartition(":")[2])

    def peers(self, place):
        paths = [self._address_path(rank) for rank in range(place.world_size)]
        while not all(path.is_symlink() for path in paths):
            time.sleep(0.005)
        return [("127.0.0.1", int(os.readlink(path))) for path in paths]


def interrupt_at_random(generations, max_waits):
    """Breaks each of the first generations on one rank, after a collective that the others may see succeed."""
    run.WorkerLink = MockLink
    original_wait = Group.wait

    def wait(group):
        original_wait(group)
        is_whole_run = group.size == int(os.environ["WORLD_SIZE"])
        if not is_whole_run or group.place.generation >= generations:
            return

        generator = random.Random(group.place.generation)
        victim = (generator.randrange(group.size), generator.randint(1, max_waits))
        group.wait_count = getattr(group, "wait_count", 0) + 1
        if (group.rank, group.wait_count) == victim:
            group.abort("injected")
            group.check()

    Group.wait = wait


def run_cases():
    for function in CASES:
        if function.__name__ in sys.argv[2:] or not sys.argv[2:]:
            function()
            print("passed:", function.__name__)
