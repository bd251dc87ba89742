"""Checks in one process, without a cluster, that unusual states resume with equal bits."""

import itertools
import random
import signal
import unittest
from unittest import mock

import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

import cohort.torch
from cohort.torch import notices
from cohort.torch.checkpointer import _serialize
from cohort.torch.snapshots import SnapshotId, complete_snapshots

check = unittest.TestCase()


class Training:
    """Uses the layer `late` only from step 4, and never uses `unused`."""

    def __init__(self, optimizer_class, is_frozen=False):
        torch.manual_seed(0)
        self.model = nn.ModuleDict({name: nn.Linear(3, 3) for name in ("body", "late", "unused")})
        self.model.late.requires_grad_(not is_frozen)
        self.optimizer = optimizer_class(self.model.parameters(), lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.MultiStepLR(self.optimizer, [6])
        self.losses = {}

    def train(self, after, last):
        for step in range(after + 1, last + 1):
            output = self.model.body(torch.randn(2, 3))
            if step >= 4:
                output = self.model.late.requires_grad_()(output)
            loss = output.square().mean()
            loss.backward()
            self.optimizer.step()
            self.scheduler.step()
            self.optimizer.zero_grad()
            self.losses[step] = loss.item()
        return self

    def checkpointer(self, folder):
        return cohort.torch.Checkpointer(
            self.model,
            self.optimizer,
            state={"scheduler": self.scheduler},
            rank_state={"losses": self.losses},
            folder=folder,
        )

    def dcp_state(self):
        weights, moments = get_state_dict(self.model, self.optimizer)
        return {"model": weights, "optimizer": moments, "generator": torch.get_rng_state()}


def checkpointer_resumes_exactly():
    optimizers = [torch.optim.AdamW, torch.optim.NAdam, torch.optim.SGD]
    for optimizer, is_frozen, step in itertools.product(optimizers, [False, True], [0, 2, 5]):
        folder = f"{optimizer.__name__}-{is_frozen}-{step}"
        expected = Training(optimizer, is_frozen).train(0, 8).losses

        saving = Training(optimizer, is_frozen).train(0, step)
        saving.checkpointer(folder).save(step)
        assert saving.train(step, 8).losses == expected, folder

        resumed = Training(optimizer, is_frozen)
        assert resumed.checkpointer(folder).load() == step
        assert resumed.train(step, 8).losses == expected, folder


def dcp_recipe_resumes_unused_parameters():
    original = Training(torch.optim.AdamW).train(0, 2)
    dcp.save(original.dcp_state(), storage_writer=cohort.torch.StorageWriter(2, "recipe"))
    original.train(2, 6)

    resumed = Training(torch.optim.AdamW)
    saved = resumed.dcp_state()
    dcp.load(saved, storage_reader=cohort.torch.StorageReader("recipe"))
    set_state_dict(
        resumed.model,
        resumed.optimizer,
        model_state_dict=saved["model"],
        optim_state_dict=saved["optimizer"],
    )
    torch.set_rng_state(saved["generator"])
    assert resumed.train(2, 6).losses[6] == original.losses[6]

    # Another optimizer's missing state must not pass for that of unused parameters.
    with check.assertRaises(dcp.CheckpointException):
        other_state = Training(torch.optim.RMSprop).dcp_state()
        dcp.load(other_state, storage_reader=cohort.torch.StorageReader("recipe"))
    with check.assertRaisesRegex(cohort.torch.CheckpointError, "not saved by a Checkpointer"):
        resumed.checkpointer("recipe").load()


def fewer_layers_are_loaded_only_on_request():
    def checkpointer(layers):
        model = nn.Sequential(*(nn.Linear(3, 3) for _ in range(layers)))
        return cohort.torch.Checkpointer(model, folder="layers")

    checkpointer(2).save(1)
    with check.assertRaisesRegex(dcp.CheckpointException, "the state lacks them"):
        checkpointer(1).load()
    assert checkpointer(1).load(allow_partial=True) == 1


def a_rank_gets_back_its_own_differing_state():
    # The collective reports that the ranks' checksums differ, and DCP keeps the other rank's copy.
    save = dcp.save

    def save_other_copy(state, **options):
        return save(state | {"state": {"best": _serialize({"loss": 9})}}, **options)

    def checkpointer(best):
        return cohort.torch.Checkpointer(nn.Linear(3, 3), state={"best": best}, folder="own")

    def largest(*values):
        return [True, 1, 0] if len(values) == 3 else list(values)

    with (
        mock.patch.object(notices, "largest", largest),
        mock.patch.object(dcp, "save", save_other_copy),
    ):
        checkpointer({"loss": 2}).save(1)
    restored = {}
    checkpointer(restored).load()
    assert restored == {"loss": 2}


def only_whole_snapshots_are_candidates():
    snapshots = [SnapshotId(*it, 2) for it in itertools.product([1, 2], [4, 8], [0, 1])]
    shards = [snapshot.shard(index) for snapshot in snapshots for index in range(2)]
    for seed in range(200):
        generator = random.Random(seed)
        held = {worker: generator.sample(shards, 6) for worker in "ab"}
        stored_step = generator.choice([None, 4, 6, 9])

        candidates = complete_snapshots(list(held.items()), stored_step)
        expected = [
            snapshot
            for snapshot in reversed(snapshots)
            if snapshot.step >= (stored_step or 0)
            if all(snapshot.shard(index) in held["a"] + held["b"] for index in range(2))
        ]
        assert [snapshot for snapshot, _ in candidates] == expected, seed
        for snapshot, holders in candidates:
            assert all(snapshot.shard(1) in held[worker] for worker in holders[1]), seed


def sigterm_is_a_notice():
    checkpointer = Training(torch.optim.AdamW).train(0, 3).checkpointer("notice")
    assert [cohort.torch.should_save(step, every_steps=2) for step in (1, 2)] == [False, True]
    checkpointer.save(2)

    signal.raise_signal(signal.SIGTERM)
    assert cohort.torch.should_save(3, every_steps=2)
    with check.assertRaisesRegex(SystemExit, "143"):
        checkpointer.save(3)
    assert cohort.torch.StorageReader("notice").step == 3


checkpointer_resumes_exactly()
dcp_recipe_resumes_unused_parameters()
fewer_layers_are_loaded_only_on_request()
a_rank_gets_back_its_own_differing_state()
only_whole_snapshots_are_candidates()
sigterm_is_a_notice()
