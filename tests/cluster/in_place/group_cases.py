"""Tests replica groups without a cluster. Each training run compares itself with plain PyTorch."""

import os
import signal
import sys
from functools import partial

import sharded
import torch
from forked import (
    FOLDER,
    MockLink,
    assert_rejected,
    assert_succeeds,
    current_rank,
    interrupt_at_random,
    register_case,
    run_cases,
    run_ranks,
)
from sharded import apply_fsdp
from torch.distributed import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Replicate, Shard, distribute_tensor, parallel
from torch.distributed.tensor.experimental._attention import _ContextParallel, context_parallel

import cohort.torch.run
from cohort.torch import gradients, init_group
from cohort.torch.dtensors import DirectShardCopies, is_dtensor

gradients.BUCKET_BYTES = 128


def apply_tensor_parallelism(net, mesh):
    plan = {
        "first": parallel.PrepareModuleOutput(
            output_layouts=Replicate(), desired_output_layouts=Shard(1)
        ),
        "norm": parallel.SequenceParallel(),
        "block.0": parallel.ColwiseParallel(input_layouts=Shard(1)),
        "block.2": parallel.RowwiseParallel(),
    }
    parallel.parallelize_module(net, mesh, plan)


def apply_both(net, _):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor"))
    apply_tensor_parallelism(net, mesh["tensor"])
    apply_fsdp(net, mesh["data"])


def apply_hsdp(net, _):
    apply_fsdp(net, init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard")))


def train(shard=apply_fsdp, size=2, steps=4, **options):
    mesh = init_group(size)
    sharded.train(lambda net: shard(net, mesh), FOLDER, steps, group_size=size, **options)


@register_case
def layouts_match_plain_pytorch_and_resume_on_other_ranks():
    for shard, size, ranks in [
        (apply_fsdp, 2, 4),
        (apply_fsdp, 1, 2),
        (apply_tensor_parallelism, 2, 4),
        (apply_both, 4, 4),
        (apply_hsdp, 4, 4),
    ]:
        train_layout = partial(train, shard, size, folder=FOLDER / f"{shard.__name__}-{size}")
        assert_succeeds(partial(train_layout, steps=2), size)
        output = assert_succeeds(train_layout, ranks)
        assert "checkpoint of step 2" in output and "warning:" not in output, output


@register_case
def token_weights_give_the_mean_over_tokens():
    assert_succeeds(partial(sharded.train, lambda net: None, FOLDER, 9, by_tokens=True), 2)
    assert_succeeds(partial(train, steps=9, by_tokens=True), 4)
    assert_succeeds(partial(train, apply_both, 4, by_tokens=True), 4)


@register_case
def direct_copies_keep_the_values_for_any_two_shardings():
    def copy():
        mesh = init_group(2)
        values = torch.arange(16.0).reshape(4, 4)
        for placement in (Shard(0), Shard(1), Replicate()):
            source = distribute_tensor(values, mesh, [placement])
            target = distribute_tensor(torch.zeros(4, 4), mesh, [Shard(0)])
            with torch.no_grad(), DirectShardCopies():
                target.copy_(source)
            assert torch.equal(target.full_tensor(), values), placement

    assert_succeeds(copy, 2)


@register_case
def members_stay_together_wherever_one_is_interrupted():
    def check():
        interrupt_at_random(generations=40, max_waits=16)
        train(steps=70)

    assert assert_succeeds(check, 4).count("regrouped at step") > 20


@register_case
def paused_ranks_save_when_a_stop_follows():
    class StoppingLink(MockLink):
        def report(self, report, **fields):
            super().report(report, **fields)
            if report == "paused":
                self._handle_order({"order": "stop"})

    def pause(run, step):
        if step.number == 2:
            run._link._handle_order({"order": "pause"})

    def train_until_stopped():
        cohort.torch.run.WorkerLink = StoppingLink
        train(folder=FOLDER / "paused", after_step=pause)

    assert "stopped at step 2" in assert_succeeds(train_until_stopped, 4)
    assert "checkpoint of step 2" in assert_succeeds(partial(train, folder=FOLDER / "paused"), 2)


@register_case
def the_first_group_saves_when_another_is_lost():
    def kill_last_rank(run, step):
        if step.number == 3 and run.rank == 3:
            signal.raise_signal(signal.SIGKILL)

    train_in_folder = partial(train, folder=FOLDER / "lost")
    results = run_ranks(partial(train_in_folder, after_step=kill_last_rank), 4)
    assert [code for code, _ in results] == [1, 1, 1, -signal.SIGKILL], results
    assert "continuing from the checkpoint" in assert_succeeds(train_in_folder, 2)

    assert_rejected(partial(train_in_folder, size=1), "have another group_size")
    assert_rejected(partial(train_in_folder, apply_tensor_parallelism), "a different model", 2)


@register_case
def layouts_that_would_train_wrongly_are_rejected():
    def with_fsdp(change):
        return lambda net, mesh: [apply_fsdp(net, mesh), change(net)]

    def leave_unseeded(net, mesh):
        net.head.bias.data += current_rank()
        apply_tensor_parallelism(net, mesh)

    def enter_context_parallel(net, mesh):
        apply_fsdp(net, mesh)
        split_sequence = context_parallel(mesh, buffers=[torch.zeros(8)], buffer_seq_dims=[0])
        net.head.forward = split_sequence(net.head.forward)

    def apply_context_parallel_plan(net, mesh):
        plan = _ContextParallel(1, _ContextParallel.AttentionType.FLEX)
        apply_fsdp(parallel.parallelize_module(net, mesh, {"block": plan}), mesh)

    for shard, message in [
        (enter_context_parallel, "context parallelism"),
        (apply_context_parallel_plan, "context parallelism"),
        (lambda net, mesh: None, "sharded over 1 of the 2 ranks"),
        (lambda net, mesh: fully_shard(net.block, mesh=mesh), "`unused` is not managed by FSDP"),
        (with_fsdp(lambda net: net.set_gradient_divide_factor(1.0)), "gradient divide factor"),
        (with_fsdp(lambda net: net.set_requires_gradient_sync(False)), "has not reduced"),
        (leave_unseeded, "`model.head.bias` is not sharded, but differs"),
    ]:
        assert_rejected(partial(train, shard), message, 2)

    def save_alone(run, step):
        if run.rank == 0:
            run.save_model(FOLDER)

    def validate_alone(run, step):
        if run.rank == 0:
            run._state.model(torch.arange(2))

    assert_rejected(partial(train, after_step=validate_alone), "if run.group == 0", 2)
    assert_rejected(partial(train, after_step=save_alone), "call it on every rank", 2)
    assert_rejected(train, "group_size is 2, which does not divide the number of ranks, 3", 3)


@register_case
def shards_in_the_model_folder_fail_the_command():
    def train_and_save(convert):
        def save(run):
            weights = {name: convert(it) for name, it in run._state.model.state_dict().items()}
            if run.rank == 0:
                torch.save(weights, FOLDER / "model.pt")
            sys.exit(0)

        os.environ["CLUSTER_MODEL_DIR"] = str(FOLDER)
        cohort.torch.Run.save_model = lambda run, _: save(run)
        train(steps=1)

    assert_rejected(partial(train_and_save, lambda it: it), "only one rank's shards", 2)
    assert_succeeds(
        partial(train_and_save, lambda it: it.full_tensor() if is_dtensor(it) else it), 2
    )


run_cases()
