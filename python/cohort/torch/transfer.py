"""Passes tensors between a training script and its worker through shared memory.

The other end is `worker/src/tasks/staged.rs`. Each request is one line of JSON, optionally with a buffer's file
descriptor, and gets one response.
"""

import contextlib
import ctypes
import json
import math
import mmap
import os
import resource
import socket
import threading
import weakref
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from . import channel

# Maps PyTorch dtype names to safetensors names. Older PyTorch versions lack some of these dtypes.
_SAFETENSORS_DTYPES = {
    "float64": "F64",
    "float32": "F32",
    "float16": "F16",
    "bfloat16": "BF16",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "float8_e4m3fnuz": "F8_E4M3FNUZ",
    "float8_e5m2fnuz": "F8_E5M2FNUZ",
    "float8_e8m0fnu": "F8_E8M0",
    "complex64": "C64",
    "complex128": "C128",
    "int64": "I64",
    "int32": "I32",
    "int16": "I16",
    "int8": "I8",
    "uint64": "U64",
    "uint32": "U32",
    "uint16": "U16",
    "uint8": "U8",
    "bool": "BOOL",
}
NAME_BY_DTYPE = {
    getattr(torch, torch_name): name
    for torch_name, name in _SAFETENSORS_DTYPES.items()
    if hasattr(torch, torch_name)
}
DTYPE_BY_NAME = {name: dtype for dtype, name in NAME_BY_DTYPE.items()}

# Double buffering: one buffer uploads while the other is filled.
BUFFER_COUNT = 2
# Free memory is rechecked after each chunk, because other ranks on the host allocate at the same time.
ALLOCATION_CHUNK_BYTES = 128 << 20
# Loading needs this much shared memory, or the size of the largest tensor.
READ_CHUNK_BYTES = 256 << 20
ALIGNMENT = 64


class CheckpointError(RuntimeError):
    """A checkpoint cannot be saved or loaded. `retryable` says whether a restart may help."""

    def __init__(self, message: str, retryable: bool = False) -> None:
        super().__init__(message)
        self.retryable = retryable


class TensorSlice(NamedTuple):
    """A slice of size `length` at `offset` within a tensor of size `shape`."""

    name: str
    dtype: torch.dtype
    shape: tuple[int, ...]
    offset: tuple[int, ...]
    length: tuple[int, ...]

    @classmethod
    def whole(cls, name: str, dtype: torch.dtype, shape: Sequence[int]) -> "TensorSlice":
        return cls(name, dtype, tuple(shape), (0,) * len(shape), tuple(shape))

    @property
    def size(self) -> int:
        """The number of bytes that the slice occupies in a buffer, including padding."""
        return -(-math.prod(self.length) * int(self.dtype.itemsize) // ALIGNMENT) * ALIGNMENT


def check_step(step: int) -> None:
    if not isinstance(step, int) or not 0 <= step < 1 << 63:
        raise CheckpointError(f"the checkpoint step is {step!r}, expected an integer >= 0")


def check_tensor(name: str, tensor: torch.Tensor) -> None:
    """Rejects anything but a plain dense tensor with a supported dtype."""
    if not isinstance(tensor, torch.Tensor) or hasattr(tensor, "__tensor_flatten__"):
        problem = f"a {type(tensor).__name__}"
    elif tensor.is_meta or tensor.is_nested:
        problem = "a meta tensor" if tensor.is_meta else "a nested tensor"
    elif tensor.layout != torch.strided:
        problem = f"a tensor with layout {tensor.layout}"
    elif tensor.dtype not in NAME_BY_DTYPE:
        problem = f"a tensor with dtype {tensor.dtype}"
    else:
        return

    raise CheckpointError(
        f"cannot save `{name}`: found {problem}, expected a dense tensor of numbers; convert it first"
    )


def bytes_to_tensor(data: bytes) -> torch.Tensor:
    if not data:
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def tensor_to_bytes(tensor: torch.Tensor) -> bytes:
    data = bytearray(tensor.numel())
    if data:
        torch.frombuffer(data, dtype=torch.uint8).copy_(tensor)
    return bytes(data)


def _format_bytes(size: int) -> str:
    return f"{size / (1 << 30):.2f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.1f} MiB"


def _shared_memory_error(needed: int, problem: str, advice: str) -> CheckpointError:
    return CheckpointError(
        f"a checkpoint needs {_format_bytes(needed)} of shared memory, but {problem}; {advice}"
    )


def _create_memfd() -> int:
    """Calls `memfd_create` through ctypes, because Conda's Python builds may lack `os.memfd_create`."""
    close_on_exec = 1
    allow_sealing = 2
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor: int = libc.memfd_create(b"cohort-checkpoint", close_on_exec | allow_sealing)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


class SharedBuffer:
    """Shared memory whose pages are all preallocated, so that writing to it cannot fail."""

    def __init__(self, size: int, worker: "CheckpointClient") -> None:
        # Add headroom, because a state's pickled values grow a little between checkpoints.
        self.size = size = (size + (size >> 7) + (1 << 16)) // mmap.PAGESIZE * mmap.PAGESIZE
        limit = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
        if limit != resource.RLIM_INFINITY and size > limit:
            problem = f"this process's files are limited to {_format_bytes(limit)}"
            raise _shared_memory_error(
                size, problem, "raise `ulimit -f` for the worker and the program"
            )

        self.descriptor = _create_memfd()
        weakref.finalize(self, os.close, self.descriptor).atexit = False
        try:
            for start in range(0, size, ALLOCATION_CHUNK_BYTES):
                worker.require(size, start)
                os.posix_fallocate(
                    self.descriptor, start, min(size - start, ALLOCATION_CHUNK_BYTES)
                )
            memory = mmap.mmap(self.descriptor, size, mmap.MAP_SHARED | mmap.MAP_POPULATE)
        except OSError as error:
            problem = f"the system refused the allocation ({error.strerror})"
            raise _shared_memory_error(size, problem, "raise `ulimit -v`, or free memory") from None

        with torch.inference_mode(False):
            self.data = torch.frombuffer(memory, dtype=torch.uint8)
        self._places: dict[tuple[int, TensorSlice], tuple[torch.Tensor, str]] = {}

    def arrange(self, pieces: Sequence[TensorSlice]) -> tuple[list[torch.Tensor], str]:
        """Lays out `pieces` in the buffer. Returns a view of each, and the layout as JSON for the worker."""
        cached_views = self._places
        offset = 0
        self._places = {}
        with torch.inference_mode(False):
            for piece in pieces:
                self._places[offset, piece] = cached_views.get(
                    (offset, piece)
                ) or self._create_view(offset, piece)
                offset += piece.size

        entries = self._places.values()
        return [view for view, _ in entries], f"[{','.join(text for _, text in entries)}]"

    def _create_view(self, offset: int, piece: TensorSlice) -> tuple[torch.Tensor, str]:
        end = offset + math.prod(piece.length) * piece.dtype.itemsize
        layout = {
            "name": piece.name,
            "dtype": NAME_BY_DTYPE[piece.dtype],
            "shape": piece.shape,
            "slice": {"offset": piece.offset, "length": piece.length},
            "at": offset,
        }
        return self.data[offset:end].view(piece.dtype).view(piece.length), json.dumps(layout)


class CheckpointClient:
    """A connection to the worker for saving and loading checkpoints. Only one thread may use it at a time."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._answers = connection.makefile("rb")
        # Least recently used first, which is also the order in which the worker uploads them.
        self._buffers: list[SharedBuffer] = []
        self._preparing: threading.Thread | None = None
        self._lock = threading.Lock()
        weakref.finalize(self, connection.close).atexit = False

    @classmethod
    def connect(cls) -> "CheckpointClient | None":
        """Connects to the worker, or returns None outside a cluster."""
        connection = channel.connect("checkpoints")
        return cls(connection) if connection else None

    def close(self) -> None:
        """Closes the connection. The worker still finishes its pending uploads."""
        self._wait_for_allocation()
        self._answers.close()
        self._socket.close()
        self._buffers.clear()

    def _request(
        self, ask: str, buffer: SharedBuffer | None = None, pieces: str = "[]", **fields: Any
    ) -> Any:
        line = f'{json.dumps({"ask": ask, **fields})[:-1]}, "pieces": {pieces}}}\n'.encode()
        with self._lock:
            try:
                sent = 0
                if buffer:
                    sent = socket.send_fds(self._socket, [line[:1]], [buffer.descriptor])
                self._socket.sendall(line[sent:])
            except OSError:
                pass  # The worker sends an error before closing, which is read below.

            try:
                text = self._answers.readline()
            except OSError:
                text = b""
            except BaseException:
                # After Ctrl-C, the next request would otherwise read this one's response.
                self._socket.shutdown(socket.SHUT_RDWR)
                raise

        if not text.endswith(b"\n"):
            raise CheckpointError("the connection to the worker is closed", retryable=True)
        response = json.loads(text)
        if "error" in response:
            raise CheckpointError(response["error"], response["retryable"])
        return response

    def snapshot_request(self, kind: str, buffer: SharedBuffer | None = None, **fields: Any) -> Any:
        """Sends one of the requests in `worker/src/tasks/staged/snapshot_requests.rs`."""
        return self._request("snapshot", buffer, snapshot={kind: fields})

    def stored_step(self) -> tuple[int, int | None]:
        """Returns the generation, and the step of the store's checkpoint at its start. The store is not read."""
        response = self._request("stored-step")
        return response["generation"], response["step"]

    def require(self, size: int, held: int = 0) -> None:
        """Raises unless there is memory for `size` bytes, of which `held` are already allocated."""
        # The "room" request asks the worker how much memory is free.
        free_memory = self._request("room")
        if free_memory["bytes"] + held < size:
            problem = (
                f"only {_format_bytes(free_memory['bytes'] + held)} are free {free_memory['place']}"
            )
            raise _shared_memory_error(size, problem, free_memory["advice"])

    def _has_spare_memory(self, size: int) -> bool:
        """Returns whether an optional buffer would leave enough memory for the script's peak usage."""
        with open("/proc/self/status") as status:
            sizes = {line[:5]: int(line.split()[1]) << 10 for line in status if line[:2] == "Vm"}
        peak_headroom = sizes.get("VmHWM", 0) - sizes.get("VmRSS", 0)
        return bool(self._request("room")["bytes"] >= 2 * size + peak_headroom)

    def prepare(self, size: int, count: int = 1) -> None:
        """Allocates another buffer in the background, unless `count` buffers already exist."""

        def allocate() -> None:
            try:
                if not self._buffers or self._has_spare_memory(size):
                    self._buffers.insert(0, SharedBuffer(size, self))
            except CheckpointError:
                pass  # `save` reports it if the buffer is needed.

        if self._preparing is None and len(self._buffers) < count:
            thread = threading.Thread(target=allocate, name="cohort-buffer")
            # Threads cannot start during interpreter shutdown.
            with contextlib.suppress(RuntimeError):
                thread.start()
                self._preparing = thread

    def _wait_for_allocation(self) -> None:
        if self._preparing:
            self._preparing.join()
            self._preparing = None

    def has_free_buffer(self) -> bool:
        """Returns whether a save could start without waiting for an upload."""
        self._wait_for_allocation()
        count = len(self._buffers)
        return not count or bool(self._request("wait", pending=count)["pending"] < count)

    def _acquire_buffer(self, size: int, block: bool) -> SharedBuffer | None:
        self._wait_for_allocation()
        count = len(self._buffers)
        # The worker responds once at most `pending` uploads remain, so passing `count` never blocks.
        pending = self._request("wait", pending=max(count - 1, 0) if block else count)["pending"]
        if count and pending >= count:
            return None

        if count and self._buffers[0].size >= size:
            return self._buffers[0]
        del self._buffers[:1]
        self._buffers.insert(0, SharedBuffer(size, self))
        return self._buffers[0]

    def save(
        self,
        step: int,
        pieces: Sequence[TensorSlice],
        tensors: Iterator[torch.Tensor],
        metrics: Mapping[str, float],
        *,
        block: bool,
        last: bool,
        **shard: int | str,
    ) -> bool:
        """Copies the tensors into a buffer and hands it to the worker.

        If no buffer is free, waits for one with `block`, and otherwise returns False. With `last`, waits until the
        checkpoint is in the store and allocates no further buffer.
        """
        size = sum(piece.size for piece in pieces)
        buffer = self._acquire_buffer(size, block)
        if buffer is None:
            return False

        views, layout = buffer.arrange(pieces)
        with torch.no_grad():
            for view, tensor in zip(views, tensors, strict=True):
                view.copy_(tensor)

        values = {str(name): float(value) for name, value in metrics.items()}
        finite_metrics = {name: value for name, value in values.items() if math.isfinite(value)}
        self._request("save", buffer, layout, step=step, metrics=finite_metrics, **shard)
        self._buffers.append(self._buffers.pop(0))

        if not last:
            self.prepare(size, BUFFER_COUNT)
        elif upload_error := self._request("wait", pending=0)["failed"]:
            raise CheckpointError(upload_error, retryable=True)
        return True

    def open(self) -> tuple[int, list[TensorSlice]] | None:
        """Opens the checkpoint to resume from. Returns its step and tensor descriptions, or None."""
        response = self._request("open")
        if response["step"] is None:
            return None

        for name, dtype, _ in response["tensors"]:
            if dtype not in DTYPE_BY_NAME:
                raise CheckpointError(
                    f"`{name}` in the checkpoint has the type {dtype}, which PyTorch "
                    f"{torch.__version__} does not support; use the version that saved it"
                )

        pieces = [
            TensorSlice.whole(name, DTYPE_BY_NAME[dtype_name], shape)
            for name, dtype_name, shape in response["tensors"]
        ]
        return response["step"], pieces

    def read(self, pieces: Sequence[TensorSlice]) -> Iterator[torch.Tensor]:
        """Yields views of `pieces` from the open checkpoint. Copy each view, or it keeps its whole buffer alive."""
        start = 0
        while start < len(pieces):
            end = start + 1
            size = pieces[start].size
            while end < len(pieces) and size + pieces[end].size <= READ_CHUNK_BYTES:
                end, size = end + 1, size + pieces[end].size

            buffer = SharedBuffer(size, self)
            views, layout = buffer.arrange(pieces[start:end])
            self._request("read", buffer, layout)
            yield from views
            del buffer, views
            start = end
