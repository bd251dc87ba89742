"""Synchronizes the training state after the set of ranks has changed.

When a group breaks, only some ranks may have applied the last step. Each rank describes its state in an offer, and
the newest state wins. The checkpoint is read only if no rank has a state, or if the checkpoint is newer. In
replica groups, each rank copies its shard from a peer, and a group loads all of its shards or none.
"""

import time
from collections.abc import Mapping
from typing import Any

import torch

from . import nccl
from .dtensors import local_shard
from .errors import Interrupted, raise_usage_error
from .fingerprints import differing_names
from .group import Group
from .replicas import ReplicaGroup
from .room import TensorSpec
from .saving import CheckpointSaver
from .state import EXTRA_STATE_PREFIX, KEPT_BUFFERS, PackedState, TrainingState, difference
from .tree import NamedTensors, dtype_from_name, dtype_name

StateOffer = dict[str, Any]


def build_offer(state: TrainingState, saver: CheckpointSaver, device: torch.device) -> StateOffer:
    """Describes this rank's settings and training state for the other ranks."""
    is_gpu = device.type == "cuda"
    hardware = (
        torch.cuda.get_device_name(device) if is_gpu else torch.backends.cpu.get_cpu_capability()
    )
    return {
        "inputs": {**saver.settings, "the device": device.type, **state.signature},
        "arithmetic": f"{torch.__version__} {hardware}",
        "step": state.progress.completed if state.is_held else None,
        "digests": state.pack().digests() if state.is_held else None,
        "saved": [saver.step, time.monotonic() - saver.time],
        "data": state.data_fingerprints,
        "buffers": state.buffer_fingerprints,
        "has_nccl": nccl.is_used_on(device),
    }


def find_unequal_inputs(offers: list[StateOffer], kind: str) -> dict[str, int]:
    """Returns the names of the "data" or "buffers" that differ from rank 0's, each with a rank where it does."""
    # Ranks of earlier releases offer no fingerprints.
    if not all(kind in offer for offer in offers):
        return {}
    return {
        name: rank
        for rank, offer in enumerate(offers)
        for name in differing_names(offer[kind], offers[0][kind])
    }


def check_ranks_agree(group: Group, offers: list[StateOffer]) -> None:
    """Rejects ranks with a different model, dataset or settings."""
    first_rank_with_state = next(
        (rank for rank, rank_offer in enumerate(offers) if rank_offer["step"] is not None), None
    )
    reference = first_rank_with_state or 0
    # Check this rank first.
    for rank in sorted(range(group.size), key=lambda rank: rank != group.rank):
        if mismatch := difference(offers[rank]["inputs"], offers[reference]["inputs"]):
            message = (
                f"the ranks differ: {mismatch[0]} is {mismatch[1]} on rank {rank} and {mismatch[2]} on rank {reference}; "
                "every rank must run the same script on the same data"
            )
            if first_rank_with_state is not None and rank != group.rank:
                # The other ranks keep their state and continue without that rank.
                raise Interrupted(message, blames=rank)
            raise_usage_error(message)


def settle(
    group: Group,
    replica: ReplicaGroup,
    state: TrainingState,
    saver: CheckpointSaver,
    local_offer: StateOffer,
) -> tuple[str, list[StateOffer]]:
    """Gives all ranks the same state. Returns its origin ("memory", "checkpoint" or "beginning") and all offers."""
    group.flight.tag = "agreeing on the state"
    offers = group.exchange("offer", local_offer)
    check_ranks_agree(group, offers)
    replica.agree(group)

    if unequal_buffers := find_unequal_inputs(offers, "buffers"):
        state.kept_buffers.update(unequal_buffers)
        offers = group.exchange("offer", local_offer | build_offer(state, saver, group.device))
        replica.agree(group)

    newest_step = max(
        (rank_offer["step"] for rank_offer in offers if rank_offer["step"] is not None),
        default=None,
    )
    origin = "memory"
    if newest_step is None or newest_step < (group.place.restore or 0):
        if group.replica == 0:
            group.flight.tag = "reading the checkpoint"
            origin = "checkpoint" if saver.load(group.device) else "beginning"
            state.is_held = True
        updated_offer = (
            build_offer(state, saver, group.device)
            if group.replica == 0 and group.size > 1
            else local_offer
        )
        offers = group.exchange("offer", updated_offer)
        source = group.shard
    else:
        source = next(rank for rank in group.peers if offers[rank]["step"] == newest_step)

    if group.size > 1:
        saver.step, age = offers[source]["saved"]
        saver.time = time.monotonic() - age

        digests = [offer["digests"] for offer in offers]
        replica_digests = {
            peer: digests[peer - group.shard :][: group.shard_count] for peer in group.peers
        }
        up_to_date_ranks = [
            peer for peer in group.peers if replica_digests[peer] == replica_digests[source]
        ]
        if len(up_to_date_ranks) < len(group.peers):
            group.flight.tag = "copying the state"
            has_nccl = all(offer.get("has_nccl") for offer in offers)
            distribute_state(group, replica, state, up_to_date_ranks, digests[source], has_nccl)

    replica.agree(group)
    state.tensor_pool.clear()
    return origin, offers


def distribute_state(
    group: Group,
    replica: ReplicaGroup,
    state: TrainingState,
    up_to_date_ranks: list[int],
    expected_digests: Mapping[str, str],
    has_nccl: bool,
) -> None:
    """Copies the state from the up-to-date peers to the others. What NCCL does not carry goes through Gloo, where
    each receiver becomes a sender in the next round.
    """
    needs_state = group.rank not in up_to_date_ranks
    local_state = PackedState({}, {}) if needs_state else state.pack()
    local_shards = {name: local_shard(tensor) for name, tensor in local_state.tensors.items()}
    layout = {
        name: [dtype_name(shard.dtype), list(shard.shape)] for name, shard in local_shards.items()
    }

    source = up_to_date_ranks[0]
    is_source = group.rank == source
    trees, layout = group.exchange("layout", [local_state.trees, layout] if is_source else None)[
        source
    ]
    shardings = {}
    if state.is_sharded:
        shardings = group.exchange("layout", local_state.shardings() if is_source else None)[source]

    # Equal states may differ in which tensors share memory, and so in their packed tensor names. Only ranks whose
    # names match the layout can send.
    can_send = group.exchange(
        "able", not needs_state and local_state.tensors.keys() == layout.keys()
    )
    senders = [rank for rank in up_to_date_ranks if can_send[rank]]
    receivers = [rank for rank in group.peers if rank not in up_to_date_ranks]

    specs = {
        name: (dtype_from_name(dtype), torch.Size(shape)) for name, (dtype, shape) in layout.items()
    }
    # Never receive into the rank's own tensors: if the sender dies, the run may have to continue from them.
    tensors = {} if needs_state else local_shards
    on_gpu = broadcast_gpu_tensors(group, source, specs, tensors, needs_state) if has_nccl else {}
    specs = {name: spec for name, spec in specs.items() if name not in on_gpu}
    if needs_state:
        tensors = state.tensor_pool.take(specs)

    while receivers:
        pairs = list(zip(senders, receivers, strict=False))
        for sender, receiver in pairs:
            if group.rank == sender:
                group.send([tensors[name] for name in specs], receiver)
            elif group.rank == receiver:
                group.receive(list(tensors.values()), sender)
        senders = senders + receivers[: len(pairs)]
        receivers = receivers[len(pairs) :]

    replica.agree(group)
    if needs_state:
        state.load(PackedState(trees, tensors | on_gpu), shardings, group.device)
        if mismatch := difference(state.pack().digests(), expected_digests):
            raise_usage_error(
                f"`{mismatch[0]}` on rank {group.rank} differs from what rank {source} has sent; its "
                "load_state_dict() must restore everything that its state_dict() returns"
            )
        state.is_held = True


def broadcast_gpu_tensors(
    group: Group,
    source: int,
    specs: Mapping[str, TensorSpec],
    local_shards: NamedTensors,
    needs_state: bool,
) -> NamedTensors:
    """Copies the source's GPU tensors to its peers without passing through host memory, and returns them. Returns
    none if a GPU has no room for them. Only a peer that `needs_state` gets usable values.
    """
    own_names = [name for name, shard in local_shards.items() if shard.device == group.device]
    names = group.exchange("gpu tensors", own_names if group.rank == source else None)[source]

    tensors: NamedTensors | None
    try:
        if group.rank == source:
            tensors = {name: local_shards[name] for name in names}
        else:
            tensors = allocate_on(group.device, {name: specs[name] for name in names}, needs_state)
    except torch.cuda.OutOfMemoryError:
        tensors = None

    if not all(group.exchange("room", tensors is not None)) or not tensors:
        return {}
    group.broadcast_to_peers(list(tensors.values()), source)
    return tensors


def allocate_on(
    device: torch.device, specs: Mapping[str, TensorSpec], keeps_values: bool
) -> NamedTensors:
    """Allocates tensors to receive into. They overlap if their values are not needed."""
    if keeps_values:
        return {
            name: torch.empty(shape, dtype=dtype, device=device)
            for name, (dtype, shape) in specs.items()
        }

    sizes = {name: shape.numel() * dtype.itemsize for name, (dtype, shape) in specs.items()}
    scratch = torch.empty(max(sizes.values(), default=0), dtype=torch.uint8, device=device)
    return {name: scratch[:size] for name, size in sizes.items()}


def find_divergence(group: Group, state: TrainingState) -> list[tuple[str, int]]:
    """Returns (name, rank) for each part of the state that differs from the first replica's, with the script's
    extra objects last.
    """
    group.flight.tag = "comparing the state"
    all_digests = group.exchange("digests", state.pack().digests())
    diverged = {
        name: rank
        for rank, digests in enumerate(all_digests)
        for name, expected in all_digests[rank % group.shard_count].items()
        # A kept buffer may be scratch memory.
        if name != KEPT_BUFFERS and digests[name] != expected
    }
    return sorted(diverged.items(), key=lambda it: it[0].startswith(EXTRA_STATE_PREFIX))
