"""Tests `cohort.torch.Run` without a cluster.

Usage: cases.py FOLDER [NAME…]
"""

import contextlib
import copy
import signal

import torch
import train
from forked import (
    FOLDER,
    assert_rejected,
    assert_succeeds,
    current_rank,
    register_case,
    run_cases,
    run_ranks,
)
from torch import nn

from cohort.torch import Run

INPUTS = torch.randn(23, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def make_small_run(width=4, **options):
    net = nn.Linear(4, width).double()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    return net, optimizer, Run(net, optimizer, **options)


# `inside` replaces `step.update()` in the `with` block. `outside` runs after the block, and ends the loop by
# returning a true value.
def train_loop(run, net, length=23, inside=None, outside=None, **options):
    for step in run.steps(length, **{"global_batch": 8, "epochs": 2, **options}):
        with step:
            for index in step.batches:
                net(INPUTS[index]).square().mean().backward()
            (inside or type(step).update)(step)
        if outside and outside(step):
            break


def train_small_model(width=4, run_options=None, **options):
    net, _, run = make_small_run(width, **(run_options or {}))
    train_loop(run, net, **options)
    return run


class MixedModel(nn.Module):
    """A model with several dtypes and memory layouts, tied weights, and rarely used parameters."""

    def __init__(self):
        super().__init__()
        self.a = nn.Linear(4, 4).double()
        self.b = nn.Linear(4, 4).double()
        self.single = nn.Linear(4, 1)
        self.b.weight = self.a.weight
        self.image = nn.Conv2d(2, 3, 2).double().to(memory_format=torch.channels_last)
        self.table = nn.Embedding(23, 4, sparse=True).double()
        self.rare = nn.Parameter(torch.ones(1).double())
        self.never = nn.Parameter(torch.ones(1))

    def forward(self, index):
        x = self.b(self.a(INPUTS[index] + self.table(index)).tanh())
        y = (
            self.image(x.repeat(1, 2).view(-1, 2, 2, 2)).sum((1, 2, 3))
            + self.single(x.float())[:, 0]
        )
        return (y + self.rare * (index == 5) if 5 in index else y).square().mean()


@register_case
def gradients_match_a_full_batch_reference():
    def check(passes, microbatch):
        from cohort.torch import gradients
        from cohort.torch.order import SampleOrder

        gradients.BUCKET_BYTES = 64
        net = MixedModel()
        scale = nn.Parameter(torch.rand(1).double())
        optimizer = torch.optim.SGD([*net.parameters(), scale], lr=0.01)
        run = Run(net, optimizer)
        for step in run.steps(23, global_batch=11, microbatch=microbatch, epochs=2):
            full_batch = torch.tensor(SampleOrder(23, 11).share(step.number, 1, 0, 1)[0].samples)
            reference = copy.deepcopy(net)
            expected = reference(full_batch) * scale.detach()
            (passes * expected).backward()

            with step:
                for index in step.batches:
                    for _ in range(passes):
                        loss = net(index) * scale
                        loss.backward()
                    step.log(loss=loss)

                for (name, parameter), reference_parameter in zip(
                    net.named_parameters(), reference.parameters(), strict=True
                ):
                    assert (parameter.grad is None) == (reference_parameter.grad is None), name
                    if parameter.grad is not None:
                        assert parameter.grad.layout == reference_parameter.grad.layout, name
                        torch.testing.assert_close(
                            parameter.grad.to_dense(),
                            reference_parameter.grad.to_dense(),
                            rtol=1e-4,
                            atol=1e-5,
                        )
                step.update(clip=0.5)
            assert abs(step.metrics["loss"] - expected.item()) < 1e-5
        assert run.completed == 6

    for ranks, passes, microbatch in [(1, 1, None), (3, 1, 3), (2, 2, 4)]:
        assert_succeeds(lambda: check(passes, microbatch), ranks)  # noqa: B023


@register_case
def clipping_scaling_and_scheduling_match_pytorch():
    def check():
        def make_training_objects():
            torch.manual_seed(0)
            net = nn.Conv2d(2, 2, 2).to(memory_format=torch.channels_last)
            optimizer = torch.optim.AdamW(net.parameters(), lr=0.1, fused=True)
            scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 4])
            return net, optimizer, scheduler, torch.amp.GradScaler("cpu", growth_interval=2)

        def compute_loss(net, index, step_number):
            # The third step overflows.
            return net(INPUTS[index].float().repeat(1, 2).view(-1, 2, 2, 2)).square().mean() * (
                1e38 if step_number == 3 else 1
            )

        # The second run continues from the first one's checkpoint.
        for steps in (2, 6):
            net, optimizer, scheduler, scaler = make_training_objects()
            run = Run(net, optimizer, scheduler, scaler=scaler, folder=FOLDER / "scaled")
            for step in run.steps(9, global_batch=8, steps=steps, shuffle=False):
                with step:
                    for index in step.batches:
                        scaler.scale(compute_loss(net, index, step.number)).backward()
                    step.update(clip=0.3)

        reference, optimizer, scheduler, reference_scaler = make_training_objects()
        for step_number in range(1, 7):
            reference_scaler.scale(
                compute_loss(reference, list(range(8)) if step_number % 2 else [8], step_number)
            ).backward()
            reference_scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(reference.parameters(), 0.3)
            reference_scaler.step(optimizer)
            reference_scaler.update()
            scheduler.step()
            optimizer.zero_grad()

        torch.testing.assert_close(net.state_dict(), reference.state_dict())
        assert scaler.state_dict() == reference_scaler.state_dict()

    assert "continuing from the checkpoint of step 2" in assert_succeeds(check, ranks=2)


@register_case
def a_run_continues_on_other_ranks_after_a_signal_and_a_crash():
    def train_until(step_number, interrupt, **options):
        def after_step(run, step):
            if step.number == step_number and run.rank == run.world_size - 1:
                interrupt(run)

        run, result = train.train(after_step, folder=FOLDER / "resumed", **options)
        if run.rank == 0:
            torch.save(result, FOLDER / "result.pt")

    results = run_ranks(
        lambda: train_until(4, lambda run: signal.raise_signal(signal.SIGTERM), workers=1), 3
    )
    # 143 is 128 + SIGTERM.
    assert [code for code, _ in results] == [143] * 3 and "stopped at step 4/" in results[0][1], (
        results
    )

    assert_rejected(
        lambda: train_until(8, lambda run: signal.raise_signal(signal.SIGKILL)),
        "lost the other ranks",
        ranks=2,
    )

    assert "checkpoint of step 8" in assert_succeeds(lambda: train_until(12, Run.stop), ranks=4)
    assert_succeeds(
        lambda: torch.testing.assert_close(
            torch.load(FOLDER / "result.pt"), train.train_baseline(12), rtol=1e-9, atol=1e-9
        )
    )


@register_case
def ranks_must_leave_the_loop_together():
    assert_succeeds(lambda: train_small_model(outside=lambda step: step.number == 2), ranks=2)
    assert_rejected(
        lambda: train_small_model(outside=lambda step: current_rank() == 0),
        "to end early, call run.stop()",
        ranks=2,
    )


@register_case
def an_error_swallowed_by_one_rank_still_fails():
    def swallow_error():
        with contextlib.suppress(ZeroDivisionError):
            # Only rank 0 divides by zero.
            train_small_model(inside=lambda step: [1 / current_rank(), step.update()])

    assert_rejected(swallow_error, "rank 0 left the loop", ranks=2)


@register_case
def an_interrupted_transfer_leaves_the_initial_weights():
    def check():
        from cohort.torch.group import Group

        original_receive = Group.receive
        Group.receive = lambda group, *args: [
            original_receive(group, *args),
            group.abort("lost"),
            group.check(),
        ]

        torch.manual_seed(current_rank())
        net, _, run = make_small_run()
        initial_weights = copy.deepcopy(net.state_dict())

        with contextlib.suppress(SystemExit):
            train_loop(run, net)
        assert run.completed == 0
        torch.testing.assert_close(net.state_dict(), initial_weights)

    assert_succeeds(check, ranks=2)


@register_case
def changing_the_model_after_an_interrupted_step_warns():
    def check():
        net, _, run = make_small_run()

        def outside(step):
            net.bias.data.mul_(0.9)

        def kill_second_rank(*_):
            if current_rank() == 1 and run.completed == 1:
                signal.raise_signal(signal.SIGKILL)

        net.register_forward_hook(kill_second_rank)
        train_loop(run, net, outside=outside)

    output = run_ranks(check, 2)[0][1]
    assert "warning: the script has changed the model after the interrupted step 2" in output, (
        output
    )


@register_case
def settings_overridden_by_a_checkpoint_are_reported():
    def train_until(steps, learning_rate, stop=None):
        net = nn.Linear(4, 4).double()
        optimizer = torch.optim.SGD(net.parameters(), lr=learning_rate)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
        run = Run(net, optimizer, scheduler, folder=FOLDER / "overruled")
        train_loop(run, net, steps=steps, outside=lambda step: step.number == stop and run.stop())

    assert "warning" not in assert_succeeds(lambda: train_until(4, 0.1, stop=2))
    output = assert_succeeds(lambda: train_until(4, 0.1))
    assert output.count("warning") == 1 and "run.stop() has ended this training" in output, output

    output = assert_succeeds(lambda: train_until(1, 0.2))
    for text in [
        "`scheduler.T_max` is 1 in the script, but the checkpoint was created with 4",
        "`optimizer.group.lr` is 0.2 in the script",
        "beyond the last step, 1",
    ]:
        assert text in output, output


@register_case
def differences_between_ranks_are_reported():
    assert_rejected(
        lambda: train_small_model(width=4 + current_rank()),
        "`model.weight` is float64[5, 4] on rank 1 and float64[4, 4] on rank 0",
        2,
    )
    assert_rejected(
        lambda: train_small_model(length=23 - current_rank()),
        "the length of the data is 22 on rank 1 and 23 on rank 0",
        2,
    )
    assert_rejected(
        lambda: train_small_model(run_options={"seed": current_rank()}),
        "seed is 1 on rank 1 and 0 on rank 0",
        2,
    )
    assert_rejected(
        lambda: train_small_model(microbatch=8),
        "2 ranks cannot split a global batch of 8 into 1 microbatch; set microbatch=4",
        2,
    )

    def train_with_diverging_weights():
        net, _, run = make_small_run()
        train_loop(
            run,
            net,
            outside=lambda step: (
                step.number == 3 and net.bias.data.add_(1e-9 * current_rank()) is None
            ),
        )

    assert_rejected(
        train_with_diverging_weights, "`model` differs between ranks 0 and 1 after step 6", 2
    )

    def train_with_per_rank_state():
        notes = {}
        train_small_model(
            run_options={"state": {"notes": notes}},
            outside=lambda step: notes.update(rank=current_rank()),
        )

    assert (
        assert_succeeds(train_with_per_rank_state, 2).count(
            "warning: `state.notes` differs between ranks 0 and 1"
        )
        == 1
    )


@register_case
def an_incompatible_checkpoint_is_rejected():
    checkpoint_options = {"run_options": {"folder": FOLDER / "other"}}
    assert_succeeds(lambda: train_small_model(**checkpoint_options))
    assert_rejected(
        lambda: train_small_model(width=5, **checkpoint_options),
        "from a different model: `model.weight` is float64[4, 4] in the checkpoint and float64[5, 4] in the script",
    )
    assert_rejected(
        lambda: train_small_model(global_batch=4, **checkpoint_options),
        "global_batch is 8 in the checkpoint and 4 in the script",
    )


@register_case
def only_clearing_all_gradients_is_rejected():
    def train_with(change, factor=1.0):
        net, optimizer, run = make_small_run()
        for step in run.steps(8, global_batch=8, steps=2):
            with step:
                for index in step.batches:
                    optimizer.zero_grad()
                    (factor * net(INPUTS[index]).square().mean()).backward()
                change(net, optimizer)
                step.update()

    def make_harmless_changes():
        train_with(lambda net, _: setattr(net.bias, "grad", None))
        train_with(lambda net, _: net.bias.grad.zero_())
        train_with(lambda net, _: nn.utils.clip_grad_norm_(net.parameters(), 1e-3))
        train_with(lambda *_: None, factor=0.0)
        train_with(lambda net, _: net.zero_grad(), factor=torch.nan)

    assert_succeeds(make_harmless_changes)
    for change in [
        lambda _, optimizer: optimizer.zero_grad(),
        lambda _, optimizer: optimizer.zero_grad(set_to_none=False),
        lambda net, _: net.zero_grad(),
    ]:
        assert_rejected(lambda: train_with(change), "remove zero_grad()")  # noqa: B023


@register_case
def misuse_gives_a_one_line_error():
    def train_twice():
        net, _, run = make_small_run()
        train_loop(run, net)
        train_loop(run, net)

    def step_optimizer_manually():
        net, optimizer, run = make_small_run()
        train_loop(run, net, inside=lambda step: optimizer.step())

    def step_scheduler_manually(is_registered):
        net, optimizer, _ = make_small_run()
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        train_loop(
            Run(net, optimizer, scheduler if is_registered else None),
            net,
            outside=lambda step: scheduler.step(),
        )

    def run_in_microbatch_loop(action):
        net, _, run = make_small_run()
        for step in run.steps(8, global_batch=8, steps=1):
            with step:
                for index in step.batches:
                    action(net, step, net(INPUTS[index]).mean())
                step.update()

    def create_run_with_process_group(wrap):
        torch.distributed.init_process_group(
            "gloo", store=torch.distributed.HashStore(), rank=0, world_size=1
        )
        net = wrap(nn.Linear(1, 1))
        Run(net, torch.optim.SGD(net.parameters()))

    for function, text in [
        (lambda: train_small_model(inside=lambda step: None), "ended without step.update()"),
        (
            lambda: train_small_model(inside=lambda step: [step.update(), step.update()]),
            "called twice in step 1",
        ),
        (
            lambda: [setattr(torch, "__version__", "2.3.1"), make_small_run()],
            "Run needs 2.4 or later",
        ),
        (train_twice, "run.steps() was called twice"),
        (step_optimizer_manually, "has called optimizer.step()"),
        (lambda: step_scheduler_manually(True), "has called scheduler.step()"),
        (lambda: step_scheduler_manually(False), "a scheduler that Run does not know"),
        (
            lambda: run_in_microbatch_loop(lambda net, step, loss: step.update()),
            "before the loop over step.batches had ended",
        ),
        (
            lambda: run_in_microbatch_loop(lambda net, step, loss: None),
            "no microbatch has produced a gradient",
        ),
        (
            lambda: run_in_microbatch_loop(
                lambda net, step, loss: [
                    loss.backward(),
                    nn.utils.clip_grad_norm_(net.parameters(), 1),
                ]
            ),
            "gradients were changed inside the loop",
        ),
        (
            lambda: create_run_with_process_group(nn.parallel.DistributedDataParallel),
            "wrapped in DistributedDataParallel",
        ),
        (lambda: create_run_with_process_group(lambda net: net), "has called init_process_group"),
        (
            lambda: make_small_run(state={"a": {"b": print}}),
            "`state.a.b` is a builtin_function_or_method, which cannot be saved",
        ),
        (lambda: train_small_model(global_batch=0), "global_batch is 0; expected a whole number"),
        (lambda: train_small_model(length=torch.utils.data.DataLoader(INPUTS)), "got a DataLoader"),
    ]:
        assert_rejected(function, text)


run_cases()
