"""Manages this process's membership in the group of ranks.

Each change of membership starts a new generation. Outside a cluster there is only one.
"""

import itertools
import os
import socket
from collections.abc import Callable

import torch

from . import sockets
from .errors import Interrupted
from .group import Group
from .link import Address, RankAssignment, WorkerLink
from .replicas import ReplicaGroup

# Scripts report this constant in place of a numeric fingerprint (the host properties that affect exact results).
FINGERPRINT = "program"
# The leader usually notices a dead rank first, and its regroup order arrives within this time.
REGROUP_WAIT_SECONDS = 0.3
PROBE_TIMEOUT_SECONDS = 0.2
CLOSE_TIMEOUT_SECONDS = 10
# Numbers the runs in this process, because they may share one launcher's store.
_run_counter = itertools.count()


class GroupMember:
    def __init__(
        self,
        link: WorkerLink,
        replica: ReplicaGroup,
        device: torch.device,
        on_regroup: Callable[[], None],
    ) -> None:
        self.link = link
        self._replica = replica
        self.device = device
        self._on_regroup = on_regroup
        self.group: Group | None = None
        self._listener: socket.socket | None = None
        self._addresses: list[Address] = []
        self._host = os.environ.get("COHORT_RANK_HOST")

        world_size = int(os.environ.get("WORLD_SIZE") or 1)
        if link.has_worker:
            # A standby process has no generation or rank yet, so both are -1.
            self.place = link.place or RankAssignment(-1, -1, world_size)
        else:
            self.place = RankAssignment(
                0, int(os.environ.get("RANK") or 0) if world_size > 1 else 0, world_size
            )
        link.on_regroup = self._abort
        replica.on_member_lost = self._report_lost_member

    def _report_lost_member(self, reason: str) -> None:
        if self.group is not None:
            self.broken(self.group, Interrupted(reason), step=None)

    def _abort(self, reason: str) -> None:
        group = self.group
        assignment = self.link.place
        if group and assignment and group.place.generation < assignment.generation:
            self._on_regroup()
            group.abort(reason or "the ranks regroup")

    def listen(self) -> Group:
        """Waits for the next generation, and reports this process's listening address to the leader."""
        link = self.link
        if link.has_worker:
            if link.place is None:
                link.report("ready", fingerprint=FINGERPRINT)
            self.place = self._wait_for_next_place()
            self.leave()

        self.group = Group(self.place, self.device, self._replica.size)
        link.generation, link.flight = self.place.generation, self.group.flight

        if link.has_worker:
            # A regroup order may have arrived before there was a group to abort.
            self._abort("")
            host = self._host or "127.0.0.1"
            self._listener = sockets.listen((host, 0))
            address = f"[{host}]" if ":" in host else host
            link.report(
                "listening",
                address=f"{address}:{self._listener.getsockname()[1]}",
                fingerprint=FINGERPRINT,
            )
        return self.group

    def _wait_for_next_place(self) -> RankAssignment:
        """Waits until all members of the replica group know of the same new generation."""
        outdated_generation = self.group.place.generation if self.group else -1
        while True:
            place = self.link.wait_for_assignment(outdated_generation) or self.place
            generations = self._replica.exchange("generation", place.generation)
            if min(generations) == max(generations):
                return place
            outdated_generation = max(generations) - 1

    def connect(self, group: Group) -> None:
        if self._listener is None:
            attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
            return group.connect_by_environment(self._host, f"{attempt}/{next(_run_counter)}")

        addresses = self.link.peers(self.place)
        if addresses is None:
            raise Interrupted("the ranks regroup")

        self._addresses = addresses
        group.flight.tag = "forming the group"
        group.connect(self._listener, addresses)

    def broken(self, group: Group, error: Interrupted, step: int | None) -> None:
        """Reports that the group broke, unless the leader has already ordered a regroup."""
        group.abort(str(error))
        group.flight.tag = "waiting for the next generation"
        self.link.report("flight", request=0, log=group.flight.log(ending=str(error)))

        # If a whole host has died, the leader needs this report to act before the host's lease expires.
        unreachable_rank = self._find_unreachable_rank() if error.blamed_rank is None else None
        wait_seconds = REGROUP_WAIT_SECONDS if unreachable_rank is None else 0
        if self.link.wait_for_assignment(self.place.generation, wait_seconds) is not None:
            return

        blamed_rank = error.blamed_rank if unreachable_rank is None else unreachable_rank
        if blamed_rank is None:
            # A dying process may have closed its listener only now.
            blamed_rank = self._find_unreachable_rank()
        self.link.report("broken", step=step, message=str(error)[:500], blames=blamed_rank)

    def _find_unreachable_rank(self) -> int | None:
        """Finds a dead rank by probing each rank's listener, because Gloo's errors do not name one."""
        for rank, address in enumerate(self._addresses):
            if rank != self.place.rank and self.link.place == self.place:
                try:
                    socket.create_connection(address, PROBE_TIMEOUT_SECONDS).close()
                except OSError:
                    return rank
        return None

    def leave(self, is_last: bool = False) -> None:
        if self.group is not None:
            # A thread that is still in PyTorch when Python exits aborts the process.
            self.group.close(CLOSE_TIMEOUT_SECONDS if is_last else 0)
        if self._listener is not None:
            if is_last and not self.link.is_released:
                # The script has failed. If the port closed before the process exits, the other ranks would have it
                # killed as unreachable, and its error would pass for a loss.
                self._listener.detach()
            self._listener.close()
        self.group, self._listener, self._addresses = None, None, []
