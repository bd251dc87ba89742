"""A process among the ranks, from one generation to the next. Outside a cluster there is only one generation."""

import itertools
import os
import socket
from collections.abc import Callable

import torch

from .errors import Interrupted
from .group import Group
from .link import Address, Link, Place

FINGERPRINT = "program"
# The leader usually knows of a dead rank first, and its order comes within this time.
ORDER_SECONDS = 0.3
PROBE_SECONDS = 0.2
CLOSE_SECONDS = 10
# Counts the runs of this process, which may use the same store of a launcher.
_runs = itertools.count()


class Member:
    def __init__(self, link: Link, device: torch.device, on_regroup: Callable[[], None]) -> None:
        self.link, self._device, self._on_regroup = link, device, on_regroup
        self.group: Group | None = None
        self._listener: socket.socket | None = None
        self._addresses: list[Address] = []
        self._host = os.environ.get("COHORT_RANK_HOST")
        size = int(os.environ.get("WORLD_SIZE") or 1)
        if link.has_worker:
            self.place = link.place or Place(-1, -1, size)
        else:
            self.place = Place(0, int(os.environ.get("RANK") or 0) if size > 1 else 0, size)
        link.on_regroup = self._abort

    def _abort(self, reason: str) -> None:
        group, ordered = self.group, self.link.place
        if group and ordered and group.place.generation < ordered.generation:
            self._on_regroup()
            group.abort(reason or "the ranks regroup")

    def listen(self) -> Group:
        """Waits for the next generation, and tells the leader where this process listens."""
        link = self.link
        if link.has_worker:
            if link.place is None:
                link.report("ready", fingerprint=FINGERPRINT)
            self.place = (
                link.place_after(self.group.place.generation if self.group else -1) or self.place
            )
            self.leave()
        self.group = Group(self.place, self._device)
        link.generation, link.flight = self.place.generation, self.group.flight
        if link.has_worker:
            # An order may have come before there was a group to abort.
            self._abort("")
            host = self._host or "127.0.0.1"
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            self._listener = socket.create_server(
                (host, 0), family=family, backlog=socket.SOMAXCONN
            )
            address = f"[{host}]" if ":" in host else host
            link.report(
                "listening",
                address=f"{address}:{self._listener.getsockname()[1]}",
                fingerprint=FINGERPRINT,
            )
        return self.group

    def connect(self, group: Group) -> None:
        if self._listener is None:
            attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
            return group.connect_by_environment(self._host, f"{attempt}/{next(_runs)}")
        addresses = self.link.peers(self.place)
        if addresses is None:
            raise Interrupted("the ranks regroup")
        self._addresses = addresses
        group.flight.tag = "forming the group"
        group.connect(self._listener, addresses)

    def broken(self, group: Group, error: Interrupted, step: int | None) -> None:
        """Reports that the group broke, unless the leader has ended it."""
        group.abort(str(error))
        group.flight.tag = "waiting for the next generation"
        self.link.report("flight", request=0, log=group.flight.log(ending=str(error)))
        if self.link.place_after(self.place.generation, ORDER_SECONDS) is None:
            blames = self._unreachable() if error.blames is None else error.blames
            self.link.report("broken", step=step, message=str(error)[:500], blames=blames)

    def _unreachable(self) -> int | None:
        """Gloo's errors do not name a rank. But each living rank still listens."""
        for rank, address in enumerate(self._addresses):
            if rank != self.place.rank and self.link.place == self.place:
                try:
                    socket.create_connection(address, PROBE_SECONDS).close()
                except OSError:
                    return rank
        return None

    def leave(self, is_last: bool = False) -> None:
        if self.group is not None:
            # A thread that is still in PyTorch when Python exits aborts the process.
            self.group.close(CLOSE_SECONDS if is_last else 0)
        if self._listener is not None:
            self._listener.close()
        self.group, self._listener, self._addresses = None, None, []
