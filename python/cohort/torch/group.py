"""Communication between the ranks of one generation (a fixed set of ranks between two membership changes).

Gloo carries messages and CPU tensors, and NCCL carries GPU tensors. PyTorch's default process group is not used.
Every blocking call runs on a helper thread, so that the training thread can leave as soon as the group is aborted,
even if the call never returns.
"""

import hashlib
import json
import os
import queue
import re
import socket
import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from . import nccl, sockets
from .errors import Interrupted, raise_usage_error
from .flight import FlightRecorder
from .link import Address, RankAssignment
from .tree import as_bytes, dtype_name

# Gloo connects quickly, because all ranks are listening before their addresses are shared. NCCL can take minutes.
CONNECT_TIMEOUT_SECONDS = {"cpu": 60, "cuda": 600}
# In a cluster, the leader detects hangs. Under a launcher, use PyTorch's default timeout.
CLUSTER_TIMEOUT = timedelta(days=7)
LAUNCHER_TIMEOUT = timedelta(minutes=30)
MESSAGE_BYTES = 512
# Names the network interface for Gloo, which carries CPU state to a new rank, in place of the worker's address.
INTERFACE_VARIABLE = "COHORT_STATE_IFNAME"
# A new listener is found by comparing open sockets before and after, so only one thread may open one at a time.
_listener_lock = threading.Lock()


def release() -> tuple[int, ...]:
    """Returns PyTorch's major and minor version, such as (2, 4)."""
    return tuple(int(it) for it in re.findall(r"\d+", torch.__version__)[:2])


def summarize_error(error: Exception) -> str:
    """Strips the source location and the generic advice from a Gloo error."""
    line = re.sub(r"^\[\S+:\d+\] ", "", str(error).strip().partition("\n")[0])
    return line.partition(". This is typically")[0] or type(error).__name__


def local_device() -> torch.device:
    if not torch.cuda.is_available():
        return torch.device("cpu")
    # Read from a copy, because in some processes the worker hides this variable from `os.environ.get`.
    local_rank = int(os.environ.copy().get("LOCAL_RANK") or 0)
    return torch.device("cuda", local_rank % torch.cuda.device_count())


def open_store(address: Address, listener: socket.socket | None, timeout: timedelta) -> dist.Store:
    """Connects to the TCPStore at `address`, which this process serves if it has the `listener`."""
    options: dict[str, Any] = {}
    if listener is not None:
        options.update(is_master=True, master_listen_fd=os.dup(listener.fileno()))
    if release() < (2, 10):
        # Before PyTorch 2.10, the libuv server rejects an already open socket.
        options["use_libuv"] = False
    return dist.TCPStore(*address, timeout=timeout, wait_for_workers=False, **options)


def _chosen_interface() -> str | None:
    interface = os.environ.get(INTERFACE_VARIABLE)
    if not interface:
        return None

    names = [name for _, name in socket.if_nameindex()]
    if interface not in names:
        raise_usage_error(
            f"{INTERFACE_VARIABLE} is `{interface}`; expected one of this host's interfaces: {', '.join(names)}"
        )
    return interface


class Group:
    """An abortable process group. Every blocking method raises `Interrupted` once the group is broken.

    Each `shard_count` consecutive ranks form a replica group. A rank's peers hold the same shard of the model.
    """

    def __init__(self, place: RankAssignment, device: torch.device, shard_count: int = 1) -> None:
        self.place = place
        self.rank = place.rank
        self.size = place.world_size
        self.device = device
        self.shard_count = shard_count
        self.replica, self.shard = divmod(self.rank, shard_count)
        self.peers = range(self.shard, self.size, shard_count)
        self._interface = _chosen_interface()
        self.flight = FlightRecorder(place.generation, place.rank, place.world_size)
        # The reason why the group is unusable, or None while it is healthy.
        self.broken: str | None = None
        self._store: Any = None
        self._gloo: Any = None
        # These two connect only the peers.
        self._peer_gloo: Any = None
        self._nccl: Any = None
        self._listeners: set[Address] = set()
        # The collectives in flight, and whether any of them uses NCCL.
        self._pending_work: list[Any] = []
        self._has_gpu_work = False
        self._message_capacities: dict[str, int] = {}

        self._calls: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._results: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._serve, name="cohort-group", daemon=True)
        self._thread.start()

    def connect(self, listener: socket.socket, addresses: Sequence[Address]) -> None:
        """Connects the ranks in a cluster. Rank 0 serves a new TCPStore on `listener`."""

        def connect() -> None:
            timeout = timedelta(seconds=CONNECT_TIMEOUT_SECONDS[self.device.type])
            self._store = open_store(addresses[0], listener if self.rank == 0 else None, timeout)

            if nccl.is_used_on(self.device):
                nccl.configure_for_recovery()
            prefix = hashlib.sha256(f"store {self.place.secret}".encode()).hexdigest()
            self._create_backends(
                dist.PrefixStore(prefix, self._store), listener.getsockname()[0], CLUSTER_TIMEOUT
            )

        if self.size > 1:
            self._listeners.add(addresses[0])
            self._call(connect, CONNECT_TIMEOUT_SECONDS[self.device.type])

    def connect_by_environment(self, host: str | None, attempt: str) -> None:
        """Connects the ranks under torchrun or another launcher, whose store outlives restarts."""

        def connect() -> None:
            self._store, _, _ = next(
                dist.rendezvous("env://", self.rank, self.size, timeout=LAUNCHER_TIMEOUT)
            )
            self._create_backends(
                dist.PrefixStore(f"cohort/{attempt}", self._store), host, LAUNCHER_TIMEOUT
            )

        if self.size > 1:
            self._call(connect)

    def connect_by_store(self, store: dist.Store, host: str | None) -> None:
        self._call(lambda: self._create_backends(store, host, CLUSTER_TIMEOUT))

    def _create_backends(self, store: dist.Store, host: str | None, timeout: timedelta) -> None:
        gloo: Any = dist.ProcessGroupGloo
        options = gloo._Options()
        interface = self._interface or os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
        with _listener_lock:
            previous_listeners = sockets.listening_addresses()
            if host and not self._interface:
                device = gloo.create_device(hostname=host)
            elif interface:
                device = gloo.create_device(interface=interface)
            else:
                device = gloo.create_default_device()
            new_listeners = sockets.listening_addresses() - previous_listeners
        options._devices, options._timeout = [device], timeout

        # Collect every rank's listening addresses, so that `abort` can find this group's sockets.
        store.set(f"listens/{self.rank}", json.dumps(list(new_listeners)))
        for rank in range(self.size):
            self._listeners = self._listeners | {
                (address, port) for address, port in json.loads(store.get(f"listens/{rank}"))
            }

        self._gloo = gloo(dist.PrefixStore("gloo", store), self.rank, self.size, options)
        if len(self.peers) == 1:
            return

        self._peer_gloo = self._gloo
        if self.shard_count > 1:
            store = dist.PrefixStore(f"shard-{self.shard}", store)
            self._peer_gloo = gloo(store, self.replica, len(self.peers), options)

        if nccl.is_used_on(self.device):
            self._nccl = nccl.create_backend(
                dist.PrefixStore("nccl", store), self.replica, len(self.peers), timeout
            )
            # NCCL connects in its first call, which blocks.
            if self.broken is None:
                self._finish([self._nccl.allreduce([torch.zeros(1, device=self.device)])], True)

    def _serve(self) -> None:
        if self.device.type == "cuda":
            torch.cuda.set_device(self.device)
        while (call := self._calls.get()) is not None:
            try:
                call()
                self._results.put(None)
            except Exception as error:  # noqa: BLE001
                self._results.put(summarize_error(error))

        if self._nccl is not None and self.broken is None:
            self._nccl.shutdown()
        # Drop the backends on this thread, because their destructors wait for pending calls.
        self._pending_work = []
        self._gloo = self._peer_gloo = self._nccl = self._store = None

    def _call(self, call: Callable[[], object], timeout_seconds: float | None = None) -> None:
        self.check()
        self._calls.put(call)
        try:
            error = self._results.get(timeout=timeout_seconds)
        except queue.Empty:
            error = f"the ranks did not connect within {timeout_seconds} s"

        if error is not None:
            self.abort(error)
        # An aborted NCCL call returns without an error.
        self.check()

    def check(self) -> None:
        if self.broken is not None:
            raise Interrupted(self.broken)

    def abort(self, reason: str) -> None:
        """Aborts all calls, on this rank and its peers. Safe to call from any thread."""
        if self.broken is not None:
            return

        self.broken = reason
        self.flight.ended("failed")
        self._results.put(reason)
        sockets.shut_down(self._listeners)
        if self._nccl is not None:
            threading.Thread(target=self._nccl.abort, name="cohort-abort", daemon=True).start()

    def close(self, timeout_seconds: float = 0) -> None:
        """Frees the group in the background, waiting up to `timeout_seconds` for that."""
        self._calls.put(None)
        self._thread.join(timeout_seconds)

    def _start(
        self, operation: str, tensor: torch.Tensor, backend: Any, launch: Callable[[], Any]
    ) -> None:
        self.check()
        try:
            work = launch()
        except RuntimeError as error:
            # NCCL may report a lost peer here, before the leader does.
            if "ncclRemoteError" in str(error) or "communicator was aborted" in str(error):
                self.abort(summarize_error(error))
            self.check()
            raise

        self._pending_work.append(work)
        self._has_gpu_work |= backend is self._nccl
        # The leader expects equal counts on all ranks, but shards differ in size.
        count = 0 if tensor.is_sparse or self.shard_count > 1 else tensor.numel()
        self.flight.started(
            operation, dtype_name(tensor.dtype), count, count * tensor.element_size(), work
        )

    def _peer_backend(self, tensor: torch.Tensor) -> Any:
        uses_nccl = nccl.is_used_on(tensor.device) and not tensor.is_sparse
        return self._nccl if uses_nccl else self._peer_gloo

    def start_all_reduce(self, tensor: torch.Tensor) -> None:
        """Starts an in-place sum over the peers. A sparse tensor must be on the CPU."""
        if len(self.peers) > 1:
            real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
            backend = self._peer_backend(real)
            self._start("all-reduce", real, backend, lambda: backend.allreduce([real]))

    def start_broadcast(self, tensor: torch.Tensor, root: int) -> None:
        """Starts broadcasting the contiguous tensor of rank `root` to all other ranks."""
        if self.size > 1:
            data = as_bytes(tensor)
            options = dist.BroadcastOptions()
            options.rootRank = root
            backend = self._peer_backend(data) if self.shard_count == 1 else self._gloo
            self._start("broadcast", data, backend, lambda: backend.broadcast([data], options))

    def wait(self) -> None:
        """Waits for all collectives in flight."""
        if self._pending_work:
            self._call(lambda: self._finish(self._pending_work, self._has_gpu_work))
            self._pending_work, self._has_gpu_work = [], False
            self.flight.ended("completed")

    def _finish(self, works: list[Any], on_gpu: bool) -> None:
        for work in works:
            work.wait()
        if on_gpu:
            # NCCL's `wait` only orders the streams. No weight may change before the sums are complete.
            torch.cuda.current_stream().synchronize()

    def exchange(self, topic: str, message: object) -> list[Any]:
        """All-gathers a JSON message from every rank. Also waits for the collectives in flight."""
        if self.size == 1:
            self.check()
            return [message]

        payload = json.dumps(message, separators=(",", ":")).encode()
        # Each rank sends an 8-byte length and its payload, padded or cut to a common size. If any payload was cut,
        # all ranks retry with a larger size.
        while True:
            capacity = self._message_capacities.setdefault(topic, MESSAGE_BYTES)
            rows = self._gather(
                (len(payload).to_bytes(8, "little") + payload)[:capacity].ljust(capacity)
            )
            lengths = [int.from_bytes(row[:8], "little") for row in rows]
            if 8 + max(lengths) <= capacity:
                return [
                    json.loads(row[8 : 8 + length])
                    for row, length in zip(rows, lengths, strict=True)
                ]
            self._message_capacities[topic] = max(lengths) + MESSAGE_BYTES

    def _gather(self, data: bytes) -> list[bytearray]:
        rows = [bytearray(len(data)) for _ in range(self.size)]
        local_tensor, *tensors = [
            torch.frombuffer(it, dtype=torch.uint8) for it in (bytearray(data), *rows)
        ]
        self._start(
            "all-gather",
            local_tensor,
            self._gloo,
            lambda: self._gloo.allgather([tensors], [local_tensor]),
        )
        self.wait()
        return rows

    def broadcast_to_peers(self, tensors: Sequence[torch.Tensor], root: int) -> None:
        """Copies the GPU tensors of the peer `root` into the contiguous tensors of the other peers."""
        options = dist.BroadcastOptions()
        options.rootRank = self.peers.index(root)

        def broadcast() -> None:
            for tensor in tensors:
                if tensor.numel() and self.broken is None:
                    # This wait only orders the streams, so that a temporary copy can be freed.
                    self._nccl.broadcast([as_bytes(tensor)], options).wait()
            torch.cuda.current_stream().synchronize()

        self._call(broadcast)

    def send(self, tensors: Sequence[torch.Tensor], to: int) -> None:
        def send() -> None:
            works = []
            for tag, tensor in enumerate(tensors):
                if tensor.numel():
                    work = self._gloo.send([as_bytes(tensor.cpu())], to, tag)
                    if tensor.is_cpu and tensor.is_contiguous():
                        works.append(work)
                    else:
                        # Wait now, so that only one temporary copy exists at a time.
                        work.wait()
            for work in works:
                work.wait()

        self._call(send)

    def receive(self, tensors: Sequence[torch.Tensor], sender: int) -> None:
        """Receives from `sender` into contiguous CPU tensors."""

        def receive() -> None:
            nonempty = [(tag, tensor) for tag, tensor in enumerate(tensors) if tensor.numel()]
            for work in [
                self._gloo.recv([as_bytes(tensor)], sender, tag) for tag, tensor in nonempty
            ]:
                work.wait()

        self._call(receive)
