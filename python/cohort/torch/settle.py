"""How the ranks of a new generation come to hold the same state.

When a group breaks, some ranks may have applied the step and others not. The newest state wins. The checkpoint is read
only if no rank has a state, or if it is newer.
"""

import time
from collections.abc import Mapping
from typing import Any

import torch

from .errors import Interrupted, refuse
from .group import Group
from .saving import Saver
from .state import FURTHER, Packed, State, difference
from .tree import dtype_name, dtype_named

Offer = dict[str, Any]


def offer(state: State, saver: Saver, device: torch.device) -> Offer:
    """What a rank brings."""
    is_gpu = device.type == "cuda"
    hardware = (
        torch.cuda.get_device_name(device) if is_gpu else torch.backends.cpu.get_cpu_capability()
    )
    return {
        "inputs": {**saver.settings, "the device": device.type, **state.signature()},
        "arithmetic": f"{torch.__version__} {hardware}",
        "step": state.progress.completed if state.is_held else None,
        "digests": state.pack().digests() if state.is_held else None,
        "saved": [saver.step, time.monotonic() - saver.time],
    }


def agree(group: Group, offers: list[Offer]) -> None:
    """Refuses ranks with another model, other data or other settings."""
    holder = next((rank for rank, it in enumerate(offers) if it["step"] is not None), None)
    reference = holder or 0
    for rank in sorted(range(group.size), key=lambda rank: rank != group.rank):
        if other := difference(offers[rank]["inputs"], offers[reference]["inputs"]):
            message = (
                f"the ranks differ: {other[0]} is {other[1]} on rank {rank} and {other[2]} on rank {reference}; "
                "every rank must run the same script on the same data"
            )
            if holder is not None and rank != group.rank:
                # The others keep their state, and go on without that rank.
                raise Interrupted(message, blames=rank)
            refuse(message)


def settle(group: Group, state: State, saver: Saver, own: Offer) -> tuple[str, list[Offer]]:
    """Returns where the state is from, and what each rank has brought."""
    group.flight.tag = "agreeing on the state"
    offers = group.exchange("offer", own)
    agree(group, offers)
    newest = max((it["step"] for it in offers if it["step"] is not None), default=None)
    origin = "memory"
    if newest is None or newest < (group.place.restore or 0):
        if group.rank == 0:
            group.flight.tag = "reading the checkpoint"
            origin = "checkpoint" if saver.load(group.device) else "beginning"
            state.is_held = True
        first = offer(state, saver, group.device) if group.rank == 0 and group.size > 1 else own
        offers, source = group.exchange("offer", first), 0
    else:
        source = next(rank for rank, it in enumerate(offers) if it["step"] == newest)
    if group.size > 1:
        saver.step, age = offers[source]["saved"]
        saver.time = time.monotonic() - age
        holders = [
            rank for rank, it in enumerate(offers) if it["digests"] == offers[source]["digests"]
        ]
        if len(holders) < group.size:
            group.flight.tag = "copying the state"
            spread(group, state, holders, offers[source]["digests"])
    state.room.clear()
    return origin, offers


def spread(group: Group, state: State, holders: list[int], expected: Mapping[str, str]) -> None:
    """Copies the state to all other ranks. Those that have received it pass it on."""
    own, is_needy = state.pack(), group.rank not in holders
    layout = {name: [dtype_name(it.dtype), list(it.shape)] for name, it in own.tensors.items()}
    trees, layout = group.exchange(
        "layout", [own.trees, layout] if group.rank == holders[0] else None
    )[holders[0]]
    # Equal states may still differ in which tensors share their memory.
    able = group.exchange("able", not is_needy and own.tensors.keys() == layout.keys())
    senders, needy = (
        [rank for rank in holders if able[rank]],
        [rank for rank in range(group.size) if rank not in holders],
    )
    kinds = {
        name: (dtype_named(dtype), torch.Size(shape)) for name, (dtype, shape) in layout.items()
    }
    # Never the rank's own tensors: if the sender dies, the run may have to start from them.
    tensors = state.room.take(kinds) if is_needy else own.tensors
    while needy:
        pairs = list(zip(senders, needy, strict=False))
        for sender, receiver in pairs:
            if group.rank == sender:
                group.send([tensors[name] for name in layout], receiver)
            elif group.rank == receiver:
                group.receive(list(tensors.values()), sender)
        senders, needy = senders + needy[: len(pairs)], needy[len(pairs) :]
    if is_needy:
        state.load(Packed(trees, tensors), group.device)
        if other := difference(state.pack().digests(), expected):
            refuse(
                f"`{other[0]}` on rank {group.rank} differs from what rank {holders[0]} has sent; its "
                "load_state_dict() must restore all that its state_dict() returns"
            )
        state.is_held = True


def drifted(group: Group, state: State) -> list[tuple[str, int]]:
    """The parts of the state that differ from rank 0's, each with a rank; the script's further objects last."""
    group.flight.tag = "comparing the state"
    first, *others = group.exchange("digests", state.pack().digests())
    found = {
        name: rank
        for rank, theirs in enumerate(others, 1)
        for name in first
        if theirs[name] != first[name]
    }
    return sorted(found.items(), key=lambda it: it[0].startswith(FURTHER))
