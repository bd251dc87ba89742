"""Runs the NCCL code of `Run` on CPUs, with a backend whose results arrive only at a synchronization."""

import os
import runpy
import signal
import sys
import threading
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import sharded
import torch
from forked import (
    FOLDER,
    MockLink,
    assert_rejected,
    assert_succeeds,
    current_rank,
    register_case,
    run_cases,
)

from cohort.torch import init_group, loop, nccl, run, settle
from cohort.torch.group import Group

late_backend = SimpleNamespace(**runpy.run_path(Path(__file__).parents[1] / "late_backend.py"))


class MockNccl(late_backend.LateProcessGroup):
    def __init__(self, store, rank, size, options):
        assert options.config.blocking == 0
        super().__init__(store, rank, size, options._timeout, defers_results=True)

    @staticmethod
    def Options():
        return SimpleNamespace(config=SimpleNamespace(blocking=1))


nccl.is_used_on = lambda device: True
torch.distributed.ProcessGroupNCCL = MockNccl
torch.cuda.nccl.version = lambda: (2, 27, 3)
torch.cuda.current_stream = lambda: late_backend


def train(is_sharded, **options):
    shard = partial(sharded.apply_fsdp, mesh=init_group(2)) if is_sharded else lambda net: None
    sharded.train(shard, FOLDER, steps=5, **options)


def lose_last_rank(at_sum):
    """The last rank joins every exchange, but not this sum. Only an abort can then release its peer."""
    original_start = Group.start_all_reduce

    def start_all_reduce(group, tensor):
        group.sum_count = getattr(group, "sum_count", 0) + 1
        if group.sum_count == at_sum:
            if current_rank() == group.size - 1:
                Group.start_broadcast = lambda *_: signal.raise_signal(signal.SIGKILL)
                return
            # This stands for the leader's order.
            threading.Timer(1, group.abort, ["the ranks regroup"]).start()
        original_start(group, tensor)

    Group.start_all_reduce = start_all_reduce


@register_case
def survivors_keep_the_last_complete_step():
    def train_with_loss(train):
        lose_last_rank(at_sum=3)
        train()

    for is_sharded, ranks in [(False, 2), (True, 4)]:
        resume = partial(train, is_sharded, folder=FOLDER / f"late-{ranks}")
        assert_rejected(partial(train_with_loss, resume), "lost the other ranks", ranks)
        assert "checkpoint of step 2" in assert_succeeds(resume, ranks)


def lose_state_once(losers):
    """Makes these ranks rejoin like new processes at the first regroup."""
    original_build_offer = loop.build_offer

    def build_offer(state, saver, device):
        if current_rank() in losers and state.progress.completed:
            loop.build_offer = original_build_offer
            state.is_held = False
            state.optimizers[0].state.clear()
            for parameter in state.parameters:
                parameter.detach().zero_()
            print("lost the state")
        return original_build_offer(state, saver, device)

    loop.build_offer = build_offer


@register_case
def a_new_rank_gets_the_state_through_nccl_if_it_has_room():
    def raise_out_of_memory(*_):
        raise torch.cuda.OutOfMemoryError

    def regroup_once(_, step):
        if (step.number, step._group.place.generation) == (3, 0):
            step._group.abort("the ranks regroup")

    def check(is_sharded, has_room):
        # With this link, each rank starts as a spare.
        run.WorkerLink = MockLink
        lose_state_once([0, 1] if is_sharded else [0])
        if has_room:
            # Gloo would still carry the tensors that are not on the GPU, but here there are none.
            Group.receive = lambda group, tensors, sender: tensors and sys.exit("used Gloo")
        elif current_rank() == 2:
            settle.allocate_on = raise_out_of_memory
        train(is_sharded, after_step=regroup_once)

    for is_sharded, has_room, ranks in [(False, True, 3), (False, False, 3), (True, True, 4)]:
        output = assert_succeeds(partial(check, is_sharded, has_room), ranks)
        assert "lost the state" in output and "that of an undisturbed run" in output, output


@register_case
def settings_respect_the_user_and_the_release():
    def check():
        os.environ["NCCL_NVLS_ENABLE"] = "1"
        nccl.configure_for_recovery()
        assert os.environ["NCCL_NVLS_ENABLE"] == "1"
        assert os.environ["TORCH_NCCL_RETHROW_CUDA_ERRORS"] == "0"

        def blocking_option(store, rank, size, options):
            return options.config.blocking

        blocking_option.Options = MockNccl.Options
        torch.distributed.ProcessGroupNCCL = blocking_option
        torch.cuda.nccl.version = lambda: (2, 26, 2)
        assert nccl.create_backend(None, 0, 1, None) == 1

    def train_on(interface):
        os.environ["COHORT_STATE_IFNAME"] = interface
        train(is_sharded=False)

    assert_succeeds(check)
    assert_succeeds(partial(train_on, "lo"), 2)
    assert_rejected(partial(train_on, "absent0"), "expected one of this host's interfaces")


run_cases()
