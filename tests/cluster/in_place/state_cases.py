"""Tests that `Run` keeps unusual state, and names what it cannot keep or what differs between ranks."""

import random
import tempfile
from functools import partial
from unittest import mock

import torch
from forked import (
    FOLDER,
    assert_rejected,
    assert_succeeds,
    current_rank,
    interrupt_at_random,
    register_case,
    run_cases,
)
from torch import nn
from torch.ao import quantization
from torch.utils.data import Dataset, Subset, random_split

from cohort.torch import Run

INPUTS = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))


def backward(step, loss):
    loss.backward()


def train(
    create_net,
    create_optimizer=torch.optim.SGD,
    data=INPUTS,
    steps=6,
    folder=None,
    backward=backward,
):
    torch.manual_seed(0)
    net = create_net()
    run = Run(net, create_optimizer(net.parameters(), lr=0.05), folder=folder)
    for step in run.steps(data, global_batch=8, microbatch=4, steps=steps):
        with step:
            for batch in step.batches:
                backward(step, net(batch).square().mean())
            step.update()

    if run.rank == 0:
        torch.save(net.state_dict(), FOLDER / "result.pt")


def assert_recovers(*arguments):
    """Compares one undisturbed rank with two that are resumed and interrupted. Returns the output of those."""
    assert_succeeds(partial(train, *arguments, steps=20))
    expected = torch.load(FOLDER / "result.pt")

    resume = partial(train, *arguments, folder=tempfile.mkdtemp(dir=FOLDER))
    output = assert_succeeds(partial(resume, steps=2), 2)
    output += assert_succeeds(lambda: [interrupt_at_random(6, 14), resume(steps=20)], 2)
    torch.testing.assert_close(torch.load(FOLDER / "result.pt"), expected)
    return output


class Linear(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)


@register_case
def buffers_may_grow_or_appear():
    def create_quantized():
        net = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 2))
        net.qconfig = quantization.get_default_qat_qconfig("x86")
        return quantization.prepare_qat(net)

    class Memory(Linear):
        def __init__(self):
            super().__init__()
            self.register_buffer("queue", torch.empty(0, 4))
            self.register_buffer("scale", None)

        def forward(self, x):
            self.queue = torch.cat([self.queue, x])
            if self.scale is None:
                self.scale = self.weight.detach().norm()
                self.register_buffer("anchor", self.bias.detach().clone())
            return super().forward(x - self.queue.mean(0)) * self.scale - self.anchor

    for create_net in (create_quantized, Memory):
        output = assert_recovers(create_net)
        assert "training changes" not in output, output


@register_case
def torchscript_buffers_and_opaque_attributes_are_accepted():
    def create_scripted():
        return nn.Sequential(torch.jit._script.script(nn.BatchNorm1d(4)), Linear())

    class Mapped(Linear):
        def remember(self, row):
            self.last_row = row
            return row

        def forward(self, x):
            return super().forward(torch.vmap(self.remember)(x))

    assert_recovers(create_scripted)
    assert_succeeds(partial(train, Mapped))


@register_case
def nested_optimizer_state_keeps_its_types():
    class MasterWeights(torch.optim.SGD):
        @torch.no_grad()
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                state = self.state[parameter]
                (master,) = state.setdefault("copies", [parameter.double()])
                assert (master.dtype, state.setdefault("mode", "a")) == (torch.float64, "a")
                parameter.copy_(master.sub_(0.05 * parameter.grad))

    assert "training changes" not in assert_recovers(Linear, MasterWeights)


@register_case
def unequal_non_persistent_buffers_are_copied():
    class Projection(Linear):
        def __init__(self, offset=0):
            super().__init__()
            self.register_buffer("shift", torch.rand(4) + current_rank() + offset, persistent=False)

        def forward(self, x):
            return super().forward(x + self.shift)

    assert "non-persistent buffer `shift`" in assert_recovers(Projection)

    assert_succeeds(partial(train, Projection, steps=2, folder=FOLDER / "alone"))
    resume = partial(train, partial(Projection, 1), folder=FOLDER / "alone")
    assert_rejected(resume, "`shift` differs from when the checkpoint was saved")


@register_case
def unsaved_state_is_named_after_the_first_step():
    class Noisy(Linear):
        def __init__(self):
            super().__init__()
            self.calls = 0
            self.generator = torch.Generator()
            self.recurrent = nn.GRU(4, 4)
            self.register_buffer("total", torch.zeros(()), persistent=False)

        def forward(self, x):
            self.calls += 1
            self.total += torch.rand((), generator=self.generator)
            return super().forward(self.recurrent(x)[0])

    class Counting(torch.optim.SGD):
        count = 0

        def step(self):
            self.count += 1
            super().step()

    output = assert_succeeds(partial(train, Noisy, Counting, steps=1))
    names = "`model.calls`, `model.generator`, `model.total`, `optimizer.count`"
    assert f"training changes {names}, which" in output, output


@register_case
def unseeded_data_is_noticed_and_augmentation_is_not():
    class Augmented(Dataset):
        def __init__(self, rows):
            self.rows = rows
            self.files = [f"/host-{current_rank()}/{index}.jpg" for index in range(len(rows))]
            self.generator = random.Random()
            self.read_count = 0

        def __len__(self):
            return len(self.rows)

        def __getitem__(self, index):
            self.read_count += 1
            return self.rows[index] + self.generator.random()

    def train_augmented():
        data = Augmented(INPUTS)
        train(Linear, data=data)
        assert data.read_count == 6 * 4

    def train_on_split(seed, **options):
        split = random_split(INPUTS, [20, 4], torch.Generator().manual_seed(seed))[0]
        train(Linear, data=Augmented(split), **options)

    assert "warning:" not in assert_succeeds(train_augmented, 2)
    assert_rejected(lambda: train_on_split(current_rank()), "the split `dataset.rows.indices`", 2)

    output = assert_succeeds(
        lambda: train(Linear, data=Augmented(INPUTS.roll(current_rank(), 0))), 2
    )
    assert "warning: the data differs between ranks 0 and 1, in `dataset.rows`" in output, output

    output = assert_succeeds(
        lambda: train(Linear, data=Subset(INPUTS, range(current_rank(), 24, 2))), 2
    )
    assert "warning: the data differs" in output, output

    assert_succeeds(partial(train_on_split, 0, steps=2, folder=FOLDER / "split"))
    resume = partial(train_on_split, 1, folder=FOLDER / "split")
    assert_rejected(resume, "differs from when the checkpoint was saved")
    with mock.patch.dict("os.environ", COHORT_INEXACT_RESUME="1"):
        output = assert_succeeds(resume)
    assert "differs from when the checkpoint was saved" in output, output


@register_case
def misuse_of_weigh_is_rejected():
    for misuse, message in [
        (lambda step, loss: [loss.backward(), step.weigh(1)], "after backward()"),
        (lambda step, loss: step.weigh(-1), "at least 0"),
        (lambda step, loss: step.weigh(torch.ones(2)), "not one number"),
        (lambda step, loss: [current_rank() and step.weigh(1), loss.backward()], "only some"),
    ]:
        assert_rejected(partial(train, Linear, backward=misuse), message, 2)


run_cases()
