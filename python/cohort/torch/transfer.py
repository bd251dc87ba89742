"""Passes tensors between a program and its worker, in shared memory.

The other end is `worker/src/tasks/staged.rs`. Each request is a line of JSON, perhaps with the
descriptor of a buffer, and has one answer.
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

# The names of safetensors. Older versions of PyTorch lack some of the types.
_NAMES = {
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
NAME_OF = {getattr(torch, own): name for own, name in _NAMES.items() if hasattr(torch, own)}
DTYPE_OF = {name: dtype for dtype, name in NAME_OF.items()}

# One is uploaded while the other is filled.
BUFFERS = 2
# Other ranks of the host allocate at the same time, so the free memory is checked after so many bytes.
ALLOCATED_AT_ONCE = 128 << 20
# Loading needs this much shared memory, or the size of the largest tensor.
READ_AT_ONCE = 256 << 20
ALIGNMENT = 64


class CheckpointError(RuntimeError):
    """A checkpoint cannot be saved or loaded. `retryable`: whether a restart may help."""

    def __init__(self, message: str, retryable: bool = False) -> None:
        super().__init__(message)
        self.retryable = retryable


class Piece(NamedTuple):
    """The box of the size `length` at `offset` in a tensor of the size `shape`."""

    name: str
    dtype: torch.dtype
    shape: tuple[int, ...]
    offset: tuple[int, ...]
    length: tuple[int, ...]

    @classmethod
    def whole(cls, name: str, dtype: torch.dtype, shape: Sequence[int]) -> "Piece":
        return cls(name, dtype, tuple(shape), (0,) * len(shape), tuple(shape))

    @property
    def size(self) -> int:
        """The bytes that it takes in a buffer."""
        return -(-math.prod(self.length) * int(self.dtype.itemsize) // ALIGNMENT) * ALIGNMENT


def check_step(step: int) -> None:
    if not isinstance(step, int) or not 0 <= step < 1 << 63:
        raise CheckpointError(f"the step of a checkpoint is {step!r}, expected an integer >= 0")


def check_tensor(name: str, tensor: torch.Tensor) -> None:
    """Refuses a tensor that is more than a shape and elements of a known type."""
    if not isinstance(tensor, torch.Tensor) or hasattr(tensor, "__tensor_flatten__"):
        found = f"a {type(tensor).__name__}"
    elif tensor.is_meta or tensor.is_nested:
        found = "a meta tensor" if tensor.is_meta else "a nested tensor"
    elif tensor.layout != torch.strided:
        found = f"a tensor of the layout {tensor.layout}"
    elif tensor.dtype not in NAME_OF:
        found = f"a tensor of {tensor.dtype}"
    else:
        return
    raise CheckpointError(
        f"cannot save `{name}`: found {found}, expected a dense tensor of numbers; convert it first"
    )


def tensor_of(data: bytes) -> torch.Tensor:
    if not data:
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def bytes_of(tensor: torch.Tensor) -> bytes:
    data = bytearray(tensor.numel())
    if data:
        torch.frombuffer(data, dtype=torch.uint8).copy_(tensor)
    return bytes(data)


def _shown(size: int) -> str:
    return f"{size / (1 << 30):.2f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.1f} MiB"


def _too_little(needed: int, found: str, advice: str) -> CheckpointError:
    return CheckpointError(
        f"a checkpoint needs {_shown(needed)} of shared memory, but {found}; {advice}"
    )


def _memory_file() -> int:
    """Conda's builds of Python may lack `os.memfd_create`."""
    close_on_exec, allow_sealing = 1, 2
    library = ctypes.CDLL(None, use_errno=True)
    descriptor: int = library.memfd_create(b"cohort-checkpoint", close_on_exec | allow_sealing)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


class Buffer:
    """Shared memory whose pages all exist, so that writing to it cannot fail."""

    def __init__(self, size: int, worker: "Worker") -> None:
        # The pickled values of a state grow a little from one checkpoint to the next.
        self.size = size = (size + (size >> 7) + (1 << 16)) // mmap.PAGESIZE * mmap.PAGESIZE
        limit = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
        if limit != resource.RLIM_INFINITY and size > limit:
            found = f"this process's files are limited to {_shown(limit)}"
            raise _too_little(size, found, "raise `ulimit -f` for the worker and the program")
        self.descriptor = _memory_file()
        weakref.finalize(self, os.close, self.descriptor).atexit = False
        try:
            for start in range(0, size, ALLOCATED_AT_ONCE):
                worker.require(size, start)
                os.posix_fallocate(self.descriptor, start, min(size - start, ALLOCATED_AT_ONCE))
            memory = mmap.mmap(self.descriptor, size, mmap.MAP_SHARED | mmap.MAP_POPULATE)
        except OSError as error:
            found = f"the system refuses it ({error.strerror})"
            raise _too_little(size, found, "raise `ulimit -v`, or free memory") from None
        with torch.inference_mode(False):
            self._bytes = torch.frombuffer(memory, dtype=torch.uint8)
        self._places: dict[tuple[int, Piece], tuple[torch.Tensor, str]] = {}

    def arrange(self, pieces: Sequence[Piece]) -> tuple[list[torch.Tensor], str]:
        """A view for each piece, and the JSON that tells the worker where they are."""
        known, at = self._places, 0
        self._places = {}
        with torch.inference_mode(False):
            for piece in pieces:
                self._places[at, piece] = known.get((at, piece)) or self._place(at, piece)
                at += piece.size
        places = self._places.values()
        return [view for view, _ in places], f"[{','.join(text for _, text in places)}]"

    def _place(self, at: int, piece: Piece) -> tuple[torch.Tensor, str]:
        end = at + math.prod(piece.length) * piece.dtype.itemsize
        described = {
            "name": piece.name,
            "dtype": NAME_OF[piece.dtype],
            "shape": piece.shape,
            "slice": {"offset": piece.offset, "length": piece.length},
            "at": at,
        }
        return self._bytes[at:end].view(piece.dtype).view(piece.length), json.dumps(described)


class Worker:
    """A checkpoint connection. One thread at a time may use it."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._answers = connection.makefile("rb")
        # In the order of their last use. The worker uploads them in that order.
        self._buffers: list[Buffer] = []
        self._preparing: threading.Thread | None = None
        self._lock = threading.Lock()
        weakref.finalize(self, connection.close).atexit = False

    @classmethod
    def connect(cls) -> "Worker | None":
        """None outside a cluster."""
        connection = channel.connect("checkpoints")
        return cls(connection) if connection else None

    def close(self) -> None:
        """The worker still uploads what it has."""
        self._finish_preparing()
        self._answers.close()
        self._socket.close()
        self._buffers.clear()

    def _ask(self, ask: str, buffer: Buffer | None = None, pieces: str = "[]", **more: Any) -> Any:
        line = f'{json.dumps({"ask": ask, **more})[:-1]}, "pieces": {pieces}}}\n'.encode()
        with self._lock:
            try:
                sent = 0
                if buffer:
                    sent = socket.send_fds(self._socket, [line[:1]], [buffer.descriptor])
                self._socket.sendall(line[sent:])
            except OSError:
                pass  # A worker that closes the connection says why.
            try:
                text = self._answers.readline()
            except OSError:
                text = b""
            except BaseException:
                # After Ctrl-C, the next request would get the answer to this one.
                self._socket.shutdown(socket.SHUT_RDWR)
                raise
        if not text.endswith(b"\n"):
            raise CheckpointError("the connection to the worker is closed", retryable=True)
        answer = json.loads(text)
        if "error" in answer:
            raise CheckpointError(answer["error"], answer["retryable"])
        return answer

    def require(self, size: int, held: int = 0) -> None:
        """Fails unless there is room for `size` bytes, of which `held` are allocated already."""
        room = self._ask("room")
        if room["bytes"] + held < size:
            found = f"only {_shown(room['bytes'] + held)} are free {room['place']}"
            raise _too_little(size, found, room["advice"])

    def _has_plenty(self, size: int) -> bool:
        """Whether a buffer that is not essential leaves room for the program's peaks."""
        with open("/proc/self/status") as status:
            sizes = {line[:5]: int(line.split()[1]) << 10 for line in status if line[:2] == "Vm"}
        peak = sizes.get("VmHWM", 0) - sizes.get("VmRSS", 0)
        return bool(self._ask("room")["bytes"] >= 2 * size + peak)

    def prepare(self, size: int, count: int = 1) -> None:
        """Allocates one more buffer in the background, unless there are `count`."""

        def allocate() -> None:
            try:
                if not self._buffers or self._has_plenty(size):
                    self._buffers.insert(0, Buffer(size, self))
            except CheckpointError:
                pass  # `save` reports it if the buffer is needed.

        if self._preparing is None and len(self._buffers) < count:
            thread = threading.Thread(target=allocate, name="cohort-buffer")
            # No thread can start while the interpreter ends.
            with contextlib.suppress(RuntimeError):
                thread.start()
                self._preparing = thread

    def _finish_preparing(self) -> None:
        if self._preparing:
            self._preparing.join()
            self._preparing = None

    def _free_buffer(self, size: int, block: bool) -> Buffer | None:
        self._finish_preparing()
        count = len(self._buffers)
        pending = self._ask("wait", pending=max(count - 1, 0) if block else count)["pending"]
        if count and pending >= count:
            return None
        if count and self._buffers[0].size >= size:
            return self._buffers[0]
        del self._buffers[:1]
        self._buffers.insert(0, Buffer(size, self))
        return self._buffers[0]

    def save(
        self,
        step: int,
        pieces: Sequence[Piece],
        tensors: Iterator[torch.Tensor],
        metrics: Mapping[str, float],
        *,
        block: bool,
        last: bool,
        **shard: int | str,
    ) -> bool:
        """Copies the tensors, and hands them over. False if no buffer is free, unless `block`.

        With `last`, it waits until they are in the store, and prepares no further buffer.
        """
        size = sum(piece.size for piece in pieces)
        buffer = self._free_buffer(size, block)
        if buffer is None:
            return False
        views, described = buffer.arrange(pieces)
        with torch.no_grad():
            for view, tensor in zip(views, tensors, strict=True):
                view.copy_(tensor)
        values = {str(name): float(value) for name, value in metrics.items()}
        finite = {name: value for name, value in values.items() if math.isfinite(value)}
        self._ask("save", buffer, described, step=step, metrics=finite, **shard)
        self._buffers.append(self._buffers.pop(0))
        if not last:
            self.prepare(size, BUFFERS)
        elif failed := self._ask("wait", pending=0)["failed"]:
            raise CheckpointError(failed, retryable=True)
        return True

    def open(self) -> tuple[int, list[Piece]] | None:
        """The step and the tensors of the checkpoint from which the program continues."""
        found = self._ask("open")
        if found["step"] is None:
            return None
        for name, dtype, _ in found["tensors"]:
            if dtype not in DTYPE_OF:
                raise CheckpointError(
                    f"`{name}` of the checkpoint has the type {dtype}, which PyTorch "
                    f"{torch.__version__} lacks; use the version that saved it"
                )
        pieces = [Piece.whole(name, DTYPE_OF[it], shape) for name, it, shape in found["tensors"]]
        return found["step"], pieces

    def read(self, pieces: Sequence[Piece]) -> Iterator[torch.Tensor]:
        """These pieces of the opened checkpoint. Copy each, or it keeps its whole buffer alive."""
        start = 0
        while start < len(pieces):
            end, size = start + 1, pieces[start].size
            while end < len(pieces) and size + pieces[end].size <= READ_AT_ONCE:
                end, size = end + 1, size + pieces[end].size
            buffer = Buffer(size, self)
            views, described = buffer.arrange(pieces[start:end])
            self._ask("read", buffer, described)
            yield from views
            del buffer, views
            start = end
