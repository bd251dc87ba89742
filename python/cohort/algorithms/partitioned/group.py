"""Connects every pair of a job's instances, so that they can exchange files of rows."""

from __future__ import annotations

import os
import secrets
import signal
import socket
import struct
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from ...files import InputError
from ..tables import Gather

NUMBER = struct.Struct("<Q")
TOKEN_BYTES = 16
HANDSHAKE_SECONDS = 60


class InstanceGroup:
    """A job's instances. All of them must call `gather` and `exchange` in the same order."""

    def __init__(self, rank: int, count: int, gather: Gather, spool_dir: Path) -> None:
        self.rank = rank
        self.count = count
        self.spool_dir = spool_dir
        self._gather = gather
        self._connections: dict[int, socket.socket] = {}
        if count > 1:
            self._connect()

    def alone(self) -> InstanceGroup:
        """Returns a group of only this instance, for files that no other instance has."""
        return InstanceGroup(0, 1, lambda value: [value], self.spool_dir)

    def new_folder(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self.spool_dir))

    def gather(self, value: object) -> list[Any]:
        """Returns the values of all instances, by rank."""
        # Wait for the slowest instance here, because XGBoost's own communication has a timeout.
        with exit_if_disconnected():
            for connection in self._connections.values():
                connection.sendall(b".")
            for connection in self._connections.values():
                receive_exactly(connection, 1)
        return self._gather(value)

    @contextmanager
    def failing_together(self) -> Iterator[None]:
        """Raises the first instance's `InputError` on all instances, after the block."""
        own_message = None
        try:
            yield
        except InputError as error:
            own_message = str(error)

        if messages := list(filter(None, self.gather(own_message))):
            raise InputError(messages[0])

    def exchange(self, files_by_rank: Sequence[list[Path]]) -> list[Path]:
        """Moves each list of files to its instance. Returns this instance's files, by sender."""
        received = {self.rank: files_by_rank[self.rank]}
        with ThreadPoolExecutor(1) as sender, exit_if_disconnected():
            for distance in range(1, self.count):
                destination = (self.rank + distance) % self.count
                source = (self.rank - distance) % self.count
                sending = sender.submit(self._send_files, destination, files_by_rank[destination])
                try:
                    received[source] = self._receive_files(source)
                except BaseException:
                    # The sender would otherwise keep this process from exiting.
                    self._disconnect(destination)
                    raise
                sending.result()
        return [path for rank in sorted(received) for path in received[rank]]

    def _send_files(self, destination: int, files: Sequence[Path]) -> None:
        connection = self._connections[destination]
        try:
            connection.sendall(NUMBER.pack(len(files)))
            for path in files:
                content = path.read_bytes()
                connection.sendall(NUMBER.pack(len(content)))
                connection.sendall(content)
                path.unlink()
        except OSError:
            self._disconnect(destination)
            raise

    def _receive_files(self, source: int) -> list[Path]:
        connection = self._connections[source]
        folder = self.new_folder()
        files = [folder / str(number) for number in range(receive_number(connection))]
        for path in files:
            path.write_bytes(receive_exactly(connection, receive_number(connection)))
        return files

    def _disconnect(self, rank: int) -> None:
        with suppress(OSError):
            self._connections[rank].shutdown(socket.SHUT_RDWR)

    def _connect(self) -> None:
        """Connects to the lower ranks, and accepts the connections of the higher ones."""
        family, own_host = find_own_address()
        own_token = secrets.token_bytes(TOKEN_BYTES)
        with socket.create_server((own_host, 0), family=family, backlog=self.count) as server:
            listeners = self._gather([own_host, server.getsockname()[1], own_token.hex()])
            for rank, (host, port, token) in enumerate(listeners[: self.rank]):
                self._connections[rank] = socket.create_connection((host, port))
                self._connections[rank].sendall(bytes.fromhex(token) + NUMBER.pack(self.rank))

            while len(self._connections) < self.count - 1:
                connection = server.accept()[0]
                connection.settimeout(HANDSHAKE_SECONDS)
                with suppress(OSError):
                    if secrets.compare_digest(receive_exactly(connection, TOKEN_BYTES), own_token):
                        self._connections[receive_number(connection)] = connection
                        continue
                connection.close()

        for connection in self._connections.values():
            connection.settimeout(None)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def find_own_address() -> tuple[socket.AddressFamily, str]:
    """Returns the address from which this host reaches rank 0."""
    family, *_, address = socket.getaddrinfo(os.environ["MASTER_ADDR"], None)[0]
    # Connecting a UDP socket only selects a route. It sends nothing.
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(address)
        return family, probe.getsockname()[0]


def receive_exactly(connection: socket.socket, size: int) -> bytearray:
    content = bytearray(size)
    remaining = memoryview(content)
    while remaining:
        if not (count := connection.recv_into(remaining)):
            raise ConnectionResetError
        remaining = remaining[count:]
    return content


def receive_number(connection: socket.socket) -> int:
    return int(NUMBER.unpack(receive_exactly(connection, NUMBER.size))[0])


@contextmanager
def exit_if_disconnected() -> Iterator[None]:
    try:
        yield
    except ConnectionError:
        # Wait to be terminated, so that the cluster reports the other instance's failure as the cause.
        signal.sigtimedwait([signal.SIGTERM], 60)
        raise SystemExit("another instance has exited") from None
