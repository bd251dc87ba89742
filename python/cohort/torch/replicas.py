"""Replica groups: sets of processes that hold one sharded copy of the model, and that start and end together.

The members share PyTorch's default process group, which is never aborted. They must therefore run the same code at
the same step, although each notices the loss of another group at its own moment. So they vote before anything that
they must do together (`agree`), and a member that was interrupted votes against continuing (`withdraw`).
"""

import atexit
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn

import torch
import torch.distributed as dist

from . import channel, nccl, sockets
from .errors import Interrupted, UsageError, raise_usage_error, require_int
from .group import LAUNCHER_TIMEOUT, Group, local_device, open_store, release, summarize_error
from .link import RankAssignment

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

MIN_TORCH_VERSION = (2, 7)
# How long the rest of a broken group waits for the leader to end it. Exiting at once would hide the cause.
KILL_WAIT_SECONDS = 30
# How long a member that has left the training loop waits for the others to leave it too.
LEAVE_WAIT_SECONDS = 60
CLOSE_TIMEOUT_SECONDS = 2
CONNECTION_ERROR = re.compile(
    r"gloo.*(closed|reset|refused|broken pipe|read error)|connectFullMesh|ncclRemoteError",
    re.IGNORECASE,
)


class ReplicaGroup:
    """This process's replica group. Without `init_group`, each process is a group of its own."""

    def __init__(self, member: int = 0, size: int = 1, is_replaceable: bool = False) -> None:
        self.member = member
        self.size = size
        # Whether the leader replaces this group if it loses a member.
        self.is_replaceable = is_replaceable
        self.on_member_lost: Callable[[str], None] = lambda reason: None
        self._members: Group | None = None
        # The last generation that all members know to be broken.
        self._broken_generation = -1

    def connect(self, store: dist.Store) -> None:
        if self.size == 1:
            return

        self._members = Group(RankAssignment(0, self.member, self.size), torch.device("cpu"))
        atexit.register(self._members.close, CLOSE_TIMEOUT_SECONDS)
        try:
            self._members.connect_by_store(store, os.environ.get("COHORT_RANK_HOST"))
        except Interrupted as error:
            self._exit_after_loss(str(error))

    def exchange(self, topic: str, message: object = None, is_large: bool = False) -> list[Any]:
        """All-gathers a JSON message from the members. Does not return if one of them is lost."""
        if self._members is None:
            return [message]

        try:
            # Messages under one name are all padded to the size of the largest.
            replies = self._members.exchange(topic if is_large else "members", [topic, message])
        except Interrupted as error:
            if topic == "save_model":
                self._exit_after_loss(f"every rank must call run.save_model() ({error})")
            self._exit_after_loss(str(error))

        topics = {reply_topic for reply_topic, _ in replies}
        if "leave" in topics:
            self._exit_after_loss("it has left the loop over the steps")
        if len(topics) > 1 and "save_model" in topics:
            raise_usage_error("only some ranks have called run.save_model(); call it on every rank")
        if len(topics) > 1:
            raise_usage_error(
                "only some ranks of a replica group have called the sharded model, which needs all of them; "
                "validate under `if run.group == 0:`, with the same number of batches on each rank"
            )
        return [reply for _, reply in replies]

    def agree(self, group: Group) -> None:
        """Raises `Interrupted` on all members if `group` is broken for any of them."""
        if self._members is None:
            return

        reasons = [reason for reason in self.exchange("vote", group.broken) if reason is not None]
        if reasons:
            self._broken_generation = group.place.generation
            group.abort(reasons[0])
            raise Interrupted(reasons[0])

    def withdraw(self, group: Group, reason: str) -> None:
        """Passes this member's interruption on to the other members' next `agree`."""
        if self._members is not None and self._broken_generation != group.place.generation:
            self._broken_generation = group.place.generation
            # The abort releases the members that are waiting in one of the group's collectives.
            group.abort(reason)
            self.exchange("vote", reason)

    def leaves_together(self) -> bool:
        """Returns whether the other members are leaving the training loop too."""
        if self._members is None:
            return True

        # If this member has raised an exception, the others may be waiting for it inside the model.
        timer = threading.Timer(LEAVE_WAIT_SECONDS, self._members.abort, ["timed out"])
        timer.start()
        try:
            replies = self._members.exchange("members", ["leave", None])
        except Interrupted:
            return False
        finally:
            timer.cancel()
        return all(topic == "leave" for topic, _ in replies)

    def exit_if_member_lost(self, error: BaseException) -> None:
        """Keeps a collective that failed for lack of a member from counting as an error of the script."""
        if self.is_replaceable and isinstance(error, RuntimeError):
            is_store_error = isinstance(error, dist.DistNetworkError | dist.DistStoreError)
            if is_store_error or CONNECTION_ERROR.search(str(error)):
                self._exit_after_loss(summarize_error(error))

    def _exit_after_loss(self, cause: str) -> NoReturn:
        reason = f"another rank of this replica group is lost: {cause}"
        if self.is_replaceable:
            self.on_member_lost(reason)
            time.sleep(KILL_WAIT_SECONDS)
            print(f"cohort.torch: {reason}", file=sys.stderr, flush=True)
            # The leader replaces a killed process, whereas an exit code would fail the command.
            signal.raise_signal(signal.SIGKILL)
        raise UsageError(f"error: {reason}")


_current_group: ReplicaGroup | None = None


def find_group(group_size: int | None) -> ReplicaGroup | None:
    """Returns the group that `init_group` has created, after checking it against `Run`'s `group_size`."""
    if group_size is None:
        return _current_group

    group_size = require_int("group_size", group_size)
    if _current_group is None and group_size > 1:
        _check_divides_ranks(group_size)
        raise_usage_error(
            f"group_size is {group_size}, but there is no replica group; shard the model over the mesh of "
            f"cohort.torch.init_group({group_size}), which replaces init_process_group"
        )
    if _current_group is not None and group_size != _current_group.size:
        raise_usage_error(
            f"group_size is {group_size}, but init_group() got {_current_group.size}; use the same number"
        )
    return _current_group


def init_group(group_size: int) -> "DeviceMesh":
    """Connects this process to its replica group, and returns a device mesh over the group's ranks.

    This replaces `init_process_group`: PyTorch's default process group then consists of this replica group alone.
    """
    global _current_group

    group_size = require_int("group_size", group_size)
    if release() < MIN_TORCH_VERSION:
        raise_usage_error(f"PyTorch is {torch.__version__}; replica groups need 2.7 or later")
    if dist.is_initialized():
        raise_usage_error(
            "a process group already exists; call init_group() once, in place of init_process_group"
        )

    is_under_torchrun = "TORCHELASTIC_ERROR_FILE" in os.environ
    is_replaceable = bool(os.environ.get(channel.SOCKET_VARIABLE)) and not is_under_torchrun
    replica = ReplicaGroup(_find_member(group_size, is_replaceable), group_size, is_replaceable)
    _install_excepthook(replica)

    device = local_device()
    if device.type == "cuda":
        torch.cuda.set_device(device)
        if is_replaceable:
            nccl.configure_for_recovery()

    store = _open_group_store(replica)
    replica.connect(dist.PrefixStore("members", store))
    backend = "nccl" if device.type == "cuda" else "gloo"
    dist.init_process_group(backend, store=store, rank=replica.member, world_size=group_size)

    _current_group = replica
    return dist.init_device_mesh(device.type, (group_size,))


def _check_divides_ranks(group_size: int) -> None:
    rank_count = int(os.environ.get("WORLD_SIZE") or 1)
    if rank_count % group_size:
        raise_usage_error(
            f"group_size is {group_size}, which does not divide the number of ranks, {rank_count}; "
            f"start a multiple of {group_size} ranks"
        )


def _find_member(group_size: int, is_replaceable: bool) -> int:
    """Returns this process's number within its group."""
    if not is_replaceable or group_size == 1:
        _check_divides_ranks(group_size)
        return int(os.environ.get("RANK") or 0) % group_size

    command_size = os.environ.get("COHORT_GROUP_SIZE")
    if command_size != str(group_size):
        _check_divides_ranks(group_size)
        found = f"--group-size {command_size}" if command_size else "no --group-size"
        raise_usage_error(
            f"group_size is {group_size}, but the command has {found}; use `cluster run --group-size {group_size}`"
        )
    if "COHORT_GROUP_RANK" not in os.environ:
        raise_usage_error("the coordinators run a release without replica groups; upgrade them")
    return int(os.environ["COHORT_GROUP_RANK"])


def _open_group_store(replica: ReplicaGroup) -> dist.Store:
    if replica.size == 1:
        return dist.HashStore()

    if not replica.is_replaceable:
        store, rank, _ = next(dist.rendezvous("env://", timeout=LAUNCHER_TIMEOUT))
        attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
        return dist.PrefixStore(f"cohort/{attempt}/group-{rank // replica.size}", store)

    host, _, port = os.environ["COHORT_GROUP_ADDRESS"].rpartition(":")
    address = (host.strip("[]"), int(port))
    if replica.member == 0:
        with sockets.listen(address) as listener:
            return open_store(address, listener, LAUNCHER_TIMEOUT)

    # PyTorch's own retries pause for seconds.
    sockets.wait_for_listener(address, LAUNCHER_TIMEOUT.total_seconds())
    return open_store(address, None, LAUNCHER_TIMEOUT)


def _install_excepthook(replica: ReplicaGroup) -> None:
    previous_hook = sys.excepthook

    def excepthook(
        kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        replica.exit_if_member_lost(error)
        previous_hook(kind, error, trace)

    sys.excepthook = excepthook
