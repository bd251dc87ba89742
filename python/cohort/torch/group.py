"""The ranks of one generation: Gloo for messages and tensors in main memory, NCCL for gradients on GPUs.

PyTorch's default process group is not used. Every call that can block runs in a thread of the group, so that the
training thread can leave at once when the group is aborted, even if that call never returns.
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

from . import sockets
from .errors import Interrupted
from .flight import Flight
from .link import Address, Place
from .tree import as_bytes, dtype_name

# All ranks listen when their addresses are known, so connecting is quick. NCCL can take minutes.
CONNECT_SECONDS = {"cpu": 60, "cuda": 600}
# In a cluster the leader finds hangs. Elsewhere this is PyTorch's default.
CLUSTER_TIMEOUT, LAUNCHER_TIMEOUT = timedelta(days=7), timedelta(minutes=30)
MESSAGE_BYTES = 512
# Only one thread at a time may look for the listener that it has just opened.
_opening = threading.Lock()


def release() -> tuple[int, ...]:
    """PyTorch's, such as (2, 4)."""
    return tuple(int(it) for it in re.findall(r"\d+", torch.__version__)[:2])


def shortened(error: Exception) -> str:
    """Gloo's errors start with a place in its source, and end with general advice."""
    line = re.sub(r"^\[\S+:\d+\] ", "", str(error).strip().partition("\n")[0])
    return line.partition(". This is typically")[0] or type(error).__name__


class Group:
    """Each method that waits raises `Interrupted` if the group is broken."""

    def __init__(self, place: Place, device: torch.device) -> None:
        self.place, self.rank, self.size, self.device = place, place.rank, place.world_size, device
        self.flight = Flight(place.generation, place.rank, place.world_size)
        # Why the group cannot be used any more.
        self.broken: str | None = None
        self._store: Any = None
        self._gloo: Any = None
        self._nccl: Any = None
        self._listeners: set[Address] = set()
        # The calls that have begun, and whether one of them is NCCL's.
        self._works: list[Any] = []
        self._is_on_gpu = False
        self._capacities: dict[str, int] = {}
        self._calls: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._results: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._serve, name="cohort-group", daemon=True)
        self._thread.start()

    def connect(self, listener: socket.socket, addresses: Sequence[Address]) -> None:
        """In a cluster. Rank 0 serves a new store on its listener."""

        def connect() -> None:
            host, port = addresses[0]
            own: dict[str, Any] = (
                {"is_master": True, "master_listen_fd": os.dup(listener.fileno())}
                if self.rank == 0
                else {}
            )
            if release() < (2, 10):
                # Older servers with libuv refuse a socket that is open already.
                own["use_libuv"] = False
            timeout = timedelta(seconds=CONNECT_SECONDS[self.device.type])
            self._store = dist.TCPStore(host, port, timeout=timeout, wait_for_workers=False, **own)
            # Otherwise NCCL's watchdog ends the process, and its state, when a peer dies.
            os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"
            prefix = hashlib.sha256(f"store {self.place.secret}".encode()).hexdigest()
            self._form(
                dist.PrefixStore(prefix, self._store), listener.getsockname()[0], CLUSTER_TIMEOUT
            )

        if self.size > 1:
            self._listeners.add(addresses[0])
            self._call(connect, CONNECT_SECONDS[self.device.type])

    def connect_by_environment(self, host: str | None, attempt: str) -> None:
        """Under torchrun or another launcher, whose store outlives a restart."""

        def connect() -> None:
            self._store, _, _ = next(
                dist.rendezvous("env://", self.rank, self.size, timeout=LAUNCHER_TIMEOUT)
            )
            self._form(dist.PrefixStore(f"cohort/{attempt}", self._store), host, LAUNCHER_TIMEOUT)

        if self.size > 1:
            self._call(connect)

    def _form(self, store: Any, host: str | None, timeout: timedelta) -> None:
        gloo: Any = dist.ProcessGroupGloo
        options = gloo._Options()
        interface = os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
        with _opening:
            before = sockets.listening()
            if host or interface:
                device = (
                    gloo.create_device(hostname=host)
                    if host
                    else gloo.create_device(interface=interface)
                )
            else:
                device = gloo.create_default_device()
            own = sockets.listening() - before
        options._devices, options._timeout = [device], timeout
        store.set(f"listens/{self.rank}", json.dumps(list(own)))
        for rank in range(self.size):
            self._listeners = self._listeners | {
                (at, port) for at, port in json.loads(store.get(f"listens/{rank}"))
            }
        self._gloo = gloo(dist.PrefixStore("gloo", store), self.rank, self.size, options)
        if self.device.type == "cuda":
            options = dist.ProcessGroupNCCL.Options()
            options._timeout = timeout
            self._nccl = dist.ProcessGroupNCCL(
                dist.PrefixStore("nccl", store), self.rank, self.size, options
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
                self._results.put(shortened(error))
        if self._nccl is not None and self.broken is None:
            self._nccl.shutdown()
        # Their destructors wait for open calls, so they run here.
        self._works, self._gloo, self._nccl, self._store = [], None, None, None

    def _call(self, call: Callable[[], object], seconds: float | None = None) -> None:
        self.check()
        self._calls.put(call)
        try:
            error = self._results.get(timeout=seconds)
        except queue.Empty:
            error = f"the ranks did not connect within {seconds} s"
        if error is not None:
            self.abort(error)
        # A call of NCCL that was aborted ends without an error.
        self.check()

    def check(self) -> None:
        if self.broken is not None:
            raise Interrupted(self.broken)

    def abort(self, reason: str) -> None:
        """Ends all calls, here and on the peers. Any thread may call it."""
        if self.broken is not None:
            return
        self.broken = reason
        self.flight.ended("failed")
        self._results.put(reason)
        sockets.shut_down(self._listeners)
        if self._nccl is not None:
            threading.Thread(target=self._nccl.abort, name="cohort-abort", daemon=True).start()

    def close(self, seconds: float = 0) -> None:
        """Frees the group in the background, and waits so long for that."""
        self._calls.put(None)
        self._thread.join(seconds)

    def _start(self, operation: str, tensor: torch.Tensor, begin: Callable[[Any], Any]) -> None:
        self.check()
        try:
            work = begin(self._nccl if tensor.is_cuda else self._gloo)
        except RuntimeError:
            self.check()
            raise
        self._works.append(work)
        self._is_on_gpu |= tensor.is_cuda
        count = 0 if tensor.is_sparse else tensor.numel()
        self.flight.started(
            operation, dtype_name(tensor.dtype), count, count * tensor.element_size(), work
        )

    def start_sum(self, tensor: torch.Tensor) -> None:
        """Begins to sum over all ranks, in place. A sparse tensor must be in main memory."""
        if self.size > 1:
            real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
            self._start("all-reduce", real, lambda backend: backend.allreduce([real]))

    def start_broadcast(self, tensor: torch.Tensor) -> None:
        """Begins to copy rank 0's contiguous tensor to the others."""
        if self.size > 1:
            data, options = as_bytes(tensor), dist.BroadcastOptions()
            options.rootRank = 0
            self._start("broadcast", data, lambda backend: backend.broadcast([data], options))

    def wait(self) -> None:
        """Waits for all calls that have begun."""
        if self._works:
            self._call(lambda: self._finish(self._works, self._is_on_gpu))
            self._works, self._is_on_gpu = [], False
            self.flight.ended("completed")

    def _finish(self, works: list[Any], on_gpu: bool) -> None:
        for work in works:
            work.wait()
        if on_gpu:
            # NCCL's `wait` only orders the streams. No weight may change before the sums are complete.
            torch.cuda.current_stream().synchronize()

    def exchange(self, topic: str, message: Any) -> list[Any]:
        """Every rank's message, which is JSON. It also waits for the calls that have begun."""
        if self.size == 1:
            self.check()
            return [message]
        text = json.dumps(message, separators=(",", ":")).encode()
        while True:
            capacity = self._capacities.setdefault(topic, MESSAGE_BYTES)
            rows = self._gather((len(text).to_bytes(8, "little") + text)[:capacity].ljust(capacity))
            lengths = [int.from_bytes(row[:8], "little") for row in rows]
            if 8 + max(lengths) <= capacity:
                return [
                    json.loads(row[8 : 8 + length])
                    for row, length in zip(rows, lengths, strict=True)
                ]
            self._capacities[topic] = max(lengths) + MESSAGE_BYTES

    def _gather(self, data: bytes) -> list[bytearray]:
        rows = [bytearray(len(data)) for _ in range(self.size)]
        own, *tensors = [torch.frombuffer(it, dtype=torch.uint8) for it in (bytearray(data), *rows)]
        self._start("all-gather", own, lambda backend: backend.allgather([tensors], [own]))
        self.wait()
        return rows

    def send(self, tensors: Sequence[torch.Tensor], to: int) -> None:
        def send() -> None:
            works = []
            for tag, tensor in enumerate(tensors):
                if tensor.numel():
                    work = self._gloo.send([as_bytes(tensor.cpu())], to, tag)
                    if tensor.is_cpu and tensor.is_contiguous():
                        works.append(work)
                    else:
                        # Only one copy exists at a time.
                        work.wait()
            for work in works:
                work.wait()

        self._call(send)

    def receive(self, tensors: Sequence[torch.Tensor], sender: int) -> None:
        """Fills contiguous tensors in main memory."""

        def receive() -> None:
            wanted = [(tag, tensor) for tag, tensor in enumerate(tensors) if tensor.numel()]
            for work in [
                self._gloo.recv([as_bytes(tensor)], sender, tag) for tag, tensor in wanted
            ]:
                work.wait()

        self._call(receive)
