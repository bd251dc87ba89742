"""`cohort.torch.Run` without a cluster. The ranks of each case are forked, so PyTorch is imported once.

Usage: cases.py FOLDER [NAME…]
"""

import contextlib
import copy
import os
import signal
import socket
import sys
import traceback
from pathlib import Path

import torch
import torch._dynamo
import train
from torch import nn

from cohort.torch import Run

FOLDER = Path(sys.argv[1])
CASES = []
X = torch.randn(23, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def fork(function, ranks):
    """The exit code and the output of each rank."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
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
            os._exit(as_python_would(function))
        children.append(child)
    codes = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
    return [(code, (FOLDER / f"rank-{rank}").read_text()) for rank, code in enumerate(codes)]


def as_python_would(function):
    """Python's own exit takes half a second once PyTorch is imported."""
    code = 0
    try:
        function()
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else print(error.code) or 1
    except BaseException as error:  # noqa: BLE001
        sys.last_value, code = error, 1
        traceback.print_exc()
    sys.modules["atexit"]._run_exitfuncs()
    sys.stdout.flush()
    return code


def succeeds(function, ranks=1):
    results = fork(function, ranks)
    assert all(code == 0 for code, _ in results), "\n".join(
        f"{code}: {text}" for code, text in results
    )
    return results[0][1]


def refused(function, text, ranks=1):
    code, output = fork(function, ranks)[0]
    last = output.splitlines()[-1] if output else ""
    assert (
        code == 1 and last.startswith("error: ") and text in last and "Traceback" not in output
    ), (text, code, output)


def case(function):
    CASES.append(function)


def rank():
    return int(os.environ["RANK"])


def small(width=4, **options):
    net = nn.Linear(4, width).double()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    return net, optimizer, Run(net, optimizer, **options)


def loop(run, net, length=23, inside=None, outside=None, **options):
    for step in run.steps(length, **{"global_batch": 8, "epochs": 2, **options}):
        with step:
            for index in step.batches:
                net(X[index]).square().mean().backward()
            (inside or type(step).update)(step)
        if outside and outside(step):
            break


def plain(width=4, run_options=None, **options):
    net, _, run = small(width, **(run_options or {}))
    loop(run, net, **options)
    return run


class Mixed(nn.Module):
    """Several types and memory layouts, tied weights, and parameters that few samples use."""

    def __init__(self):
        super().__init__()
        self.a, self.b, self.single = (
            nn.Linear(4, 4).double(),
            nn.Linear(4, 4).double(),
            nn.Linear(4, 1),
        )
        self.b.weight = self.a.weight
        self.image = nn.Conv2d(2, 3, 2).double().to(memory_format=torch.channels_last)
        self.table = nn.Embedding(23, 4, sparse=True).double()
        self.rare, self.never = nn.Parameter(torch.ones(1).double()), nn.Parameter(torch.ones(1))

    def forward(self, index):
        x = self.b(self.a(X[index] + self.table(index)).tanh())
        y = (
            self.image(x.repeat(1, 2).view(-1, 2, 2, 2)).sum((1, 2, 3))
            + self.single(x.float())[:, 0]
        )
        return (y + self.rare * (index == 5) if 5 in index else y).square().mean()


@case
def the_gradient_is_that_of_the_whole_batch():
    def check(passes, microbatch):
        from cohort.torch import gradients
        from cohort.torch.order import Order

        gradients.BUCKET_BYTES = 64
        net, scale = Mixed(), nn.Parameter(torch.rand(1).double())
        optimizer = torch.optim.SGD([*net.parameters(), scale], lr=0.01)
        run = Run(net, optimizer)
        for step in run.steps(23, global_batch=11, microbatch=microbatch, epochs=2):
            whole = torch.tensor(Order(23, 11).share(step.number, 1, 0, 1)[0].samples)
            twin = copy.deepcopy(net)
            expected = twin(whole) * scale.detach()
            (passes * expected).backward()
            with step:
                for index in step.batches:
                    for _ in range(passes):
                        loss = net(index) * scale
                        loss.backward()
                    step.log(loss=loss)
                for (name, own), other in zip(
                    net.named_parameters(), twin.parameters(), strict=True
                ):
                    assert (own.grad is None) == (other.grad is None), name
                    if own.grad is not None:
                        assert own.grad.layout == other.grad.layout, name
                        torch.testing.assert_close(
                            own.grad.to_dense(), other.grad.to_dense(), rtol=1e-4, atol=1e-5
                        )
                step.update(clip=0.5)
            assert abs(step.metrics["loss"] - expected.item()) < 1e-5
        assert run.completed == 6

    for ranks, passes, microbatch in [(1, 1, None), (3, 1, 3), (2, 2, 4)]:
        succeeds(lambda: check(passes, microbatch), ranks)  # noqa: B023


@case
def clipping_scaling_and_scheduling_are_those_of_pytorch():
    def check():
        def objects():
            torch.manual_seed(0)
            net = nn.Conv2d(2, 2, 2).to(memory_format=torch.channels_last)
            optimizer = torch.optim.AdamW(net.parameters(), lr=0.1, fused=True)
            scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 4])
            return net, optimizer, scheduler, torch.amp.GradScaler("cpu", growth_interval=2)

        def loss(net, index, number):
            # The third step overflows.
            return net(X[index].float().repeat(1, 2).view(-1, 2, 2, 2)).square().mean() * (
                1e38 if number == 3 else 1
            )

        # The second run continues from the first one's checkpoint.
        for steps in (2, 6):
            net, optimizer, scheduler, scaler = objects()
            run = Run(net, optimizer, scheduler, scaler=scaler, folder=FOLDER / "scaled")
            for step in run.steps(9, global_batch=8, steps=steps, shuffle=False):
                with step:
                    for index in step.batches:
                        scaler.scale(loss(net, index, step.number)).backward()
                    step.update(clip=0.3)
        twin, optimizer, scheduler, own_scaler = objects()
        for number in range(1, 7):
            own_scaler.scale(loss(twin, list(range(8)) if number % 2 else [8], number)).backward()
            own_scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(twin.parameters(), 0.3)
            own_scaler.step(optimizer)
            own_scaler.update()
            scheduler.step()
            optimizer.zero_grad()
        torch.testing.assert_close(net.state_dict(), twin.state_dict())
        assert scaler.state_dict() == own_scaler.state_dict()

    assert "continuing from the checkpoint of step 2" in succeeds(check, ranks=2)


@case
def a_run_continues_on_other_ranks_after_a_signal_and_a_crash():
    def until(number, how, **options):
        def after_step(run, step):
            if step.number == number and run.rank == run.world_size - 1:
                how(run)

        run, result = train.train(after_step, folder=FOLDER / "resumed", **options)
        if run.rank == 0:
            torch.save(result, FOLDER / "result.pt")

    stopped = fork(lambda: until(4, lambda run: signal.raise_signal(signal.SIGTERM), workers=1), 3)
    assert [code for code, _ in stopped] == [143] * 3 and "stopped at step 4/" in stopped[0][1], (
        stopped
    )
    refused(
        lambda: until(8, lambda run: signal.raise_signal(signal.SIGKILL)),
        "lost the other ranks",
        ranks=2,
    )
    assert "checkpoint of step 8" in succeeds(lambda: until(12, Run.stop), ranks=4)
    succeeds(
        lambda: torch.testing.assert_close(
            torch.load(FOLDER / "result.pt"), train.undisturbed(12), rtol=1e-9, atol=1e-9
        )
    )


@case
def only_all_ranks_together_may_break():
    succeeds(lambda: plain(outside=lambda step: step.number == 2), ranks=2)
    refused(
        lambda: plain(outside=lambda step: rank() == 0), "to end early, call run.stop()", ranks=2
    )


@case
def an_error_that_one_rank_catches_is_no_success():
    def caught():
        with contextlib.suppress(ZeroDivisionError):
            plain(inside=lambda step: [1 / rank(), step.update()])

    refused(caught, "rank 0 left the loop", ranks=2)


@case
def an_interrupted_transfer_leaves_the_initial_weights():
    def check():
        from cohort.torch.group import Group

        receive = Group.receive
        Group.receive = lambda group, *args: [
            receive(group, *args),
            group.abort("lost"),
            group.check(),
        ]
        torch.manual_seed(rank())
        net, _, run = small()
        initial = copy.deepcopy(net.state_dict())
        with contextlib.suppress(SystemExit):
            loop(run, net)
        assert run.completed == 0
        torch.testing.assert_close(net.state_dict(), initial)

    succeeds(check, ranks=2)


@case
def a_change_of_the_model_after_an_interrupted_step_is_named():
    def check():
        net, _, run = small()

        def outside(step):
            net.bias.data.mul_(0.9)

        def die(*_):
            if rank() == 1 and run.completed == 1:
                signal.raise_signal(signal.SIGKILL)

        net.register_forward_hook(die)
        loop(run, net, outside=outside)

    output = fork(check, 2)[0][1]
    assert "warning: the script has changed the model after the interrupted step 2" in output, (
        output
    )


@case
def settings_that_a_checkpoint_overrules_are_named():
    def until(steps, rate, stop=None):
        net = nn.Linear(4, 4).double()
        optimizer = torch.optim.SGD(net.parameters(), lr=rate)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
        run = Run(net, optimizer, scheduler, folder=FOLDER / "overruled")
        loop(run, net, steps=steps, outside=lambda step: step.number == stop and run.stop())

    assert "warning" not in succeeds(lambda: until(4, 0.1, stop=2))
    output = succeeds(lambda: until(4, 0.1))
    assert output.count("warning") == 1 and "run.stop() has ended this training" in output, output
    output = succeeds(lambda: until(1, 0.2))
    for text in [
        "`scheduler.T_max` is 1 in the script, but the checkpoint began with 4",
        "`optimizer.group.lr` is 0.2 in the script",
        "beyond the last step, 1",
    ]:
        assert text in output, output


@case
def ranks_that_differ_are_named():
    refused(
        lambda: plain(width=4 + rank()),
        "`model.weight` is float64[5, 4] on rank 1 and float64[4, 4] on rank 0",
        2,
    )
    refused(
        lambda: plain(length=23 - rank()),
        "the length of the data is 22 on rank 1 and 23 on rank 0",
        2,
    )
    refused(lambda: plain(run_options={"seed": rank()}), "seed is 1 on rank 1 and 0 on rank 0", 2)
    refused(
        lambda: plain(microbatch=8),
        "2 ranks cannot divide a global batch of 8 in 1 microbatch; set microbatch=4",
        2,
    )

    def drift():
        net, _, run = small()
        loop(
            run,
            net,
            outside=lambda step: step.number == 3 and net.bias.data.add_(1e-9 * rank()) is None,
        )

    refused(drift, "`model` differs between ranks 0 and 1 after step 6", 2)

    def own_notes():
        notes = {}
        plain(
            run_options={"state": {"notes": notes}}, outside=lambda step: notes.update(rank=rank())
        )

    assert succeeds(own_notes, 2).count("warning: `state.notes` differs between ranks 0 and 1") == 1


@case
def a_checkpoint_of_something_else_is_refused():
    saved = {"run_options": {"folder": FOLDER / "other"}}
    succeeds(lambda: plain(**saved))
    refused(
        lambda: plain(width=5, **saved),
        "of another model: `model.weight` is float64[4, 4] there and float64[5, 4] here",
    )
    refused(lambda: plain(global_batch=4, **saved), "global_batch is 8 there and 4 here")


@case
def only_clearing_all_gradients_is_refused():
    def train_with(change, factor=1.0):
        net, optimizer, run = small()
        for step in run.steps(8, global_batch=8, steps=2):
            with step:
                for index in step.batches:
                    optimizer.zero_grad()
                    (factor * net(X[index]).square().mean()).backward()
                change(net, optimizer)
                step.update()

    def harmless():
        train_with(lambda net, _: setattr(net.bias, "grad", None))
        train_with(lambda net, _: net.bias.grad.zero_())
        train_with(lambda net, _: nn.utils.clip_grad_norm_(net.parameters(), 1e-3))
        train_with(lambda *_: None, factor=0.0)
        train_with(lambda net, _: net.zero_grad(), factor=torch.nan)

    succeeds(harmless)
    for change in [
        lambda _, optimizer: optimizer.zero_grad(),
        lambda _, optimizer: optimizer.zero_grad(set_to_none=False),
        lambda net, _: net.zero_grad(),
    ]:
        refused(lambda: train_with(change), "remove zero_grad()")  # noqa: B023


@case
def misuse_gets_one_line():
    def twice():
        net, _, run = small()
        loop(run, net)
        loop(run, net)

    def own_optimizer():
        net, optimizer, run = small()
        loop(run, net, inside=lambda step: optimizer.step())

    def own_scheduler(is_known):
        net, optimizer, _ = small()
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        loop(
            Run(net, optimizer, scheduler if is_known else None),
            net,
            outside=lambda step: scheduler.step(),
        )

    def in_the_loop(action):
        net, _, run = small()
        for step in run.steps(8, global_batch=8, steps=1):
            with step:
                for index in step.batches:
                    action(net, step, net(X[index]).mean())
                step.update()

    def with_group(wrap):
        torch.distributed.init_process_group(
            "gloo", store=torch.distributed.HashStore(), rank=0, world_size=1
        )
        net = wrap(nn.Linear(1, 1))
        Run(net, torch.optim.SGD(net.parameters()))

    for function, text in [
        (lambda: plain(inside=lambda step: None), "ended without step.update()"),
        (
            lambda: plain(inside=lambda step: [step.update(), step.update()]),
            "called twice in step 1",
        ),
        (lambda: [setattr(torch, "__version__", "2.3.1"), small()], "Run needs 2.4 or later"),
        (twice, "run.steps() was called twice"),
        (own_optimizer, "has called optimizer.step()"),
        (lambda: own_scheduler(True), "has called scheduler.step()"),
        (lambda: own_scheduler(False), "a scheduler that Run does not know"),
        (
            lambda: in_the_loop(lambda net, step, loss: step.update()),
            "before the loop over step.batches had ended",
        ),
        (
            lambda: in_the_loop(lambda net, step, loss: None),
            "no microbatch has produced a gradient",
        ),
        (
            lambda: in_the_loop(
                lambda net, step, loss: [
                    loss.backward(),
                    nn.utils.clip_grad_norm_(net.parameters(), 1),
                ]
            ),
            "gradients were changed inside the loop",
        ),
        (
            lambda: with_group(nn.parallel.DistributedDataParallel),
            "wrapped in DistributedDataParallel",
        ),
        (lambda: with_group(lambda net: net), "has called init_process_group"),
        (
            lambda: small(state={"a": {"b": print}}),
            "`state.a.b` is a builtin_function_or_method, which cannot be saved",
        ),
        (lambda: plain(global_batch=0), "global_batch is 0; expected a whole number"),
        (lambda: plain(length=torch.utils.data.DataLoader(X)), "got a DataLoader"),
    ]:
        refused(function, text)


for function in CASES:
    if function.__name__ in sys.argv[2:] or not sys.argv[2:]:
        function()
        print("passed:", function.__name__)
