"""Calls a coordinator over gRPC without generated code. The messages only wrap JSON documents."""

import json
import time
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import grpc

OPTIONS: list[tuple[str, object]] = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.ssl_target_name_override", "cohort"),
    # Each channel has a connection of its own.
    ("grpc.use_local_subchannel_pool", 1),
]


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number: int, value: bytes | int) -> bytes:
    """A field of protobuf."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


def bytes_of(message: bytes, number: int) -> bytes:
    """One field of a message that has only integers and bytes."""
    at = 0
    while at < len(message):
        tag, value, shift = message[at], 0, 0
        while shift == 0 or message[at] >= 128:
            at += 1
            value, shift = value | (message[at] & 127) << shift, shift + 7
        start, at = at + 1, at + 1 + (value if tag & 7 == 2 else 0)
        if tag >> 3 == number:
            return message[start:at]
    return b""


def credentials(files: Sequence[Path]) -> grpc.ChannelCredentials:
    """From the authority, a key and its certificate."""
    return grpc.ssl_channel_credentials(*(file.read_bytes() for file in files))


class Client:
    """Executes commands at one coordinator."""

    def __init__(self, address: str, files: Sequence[Path], token: str):
        self.channel = grpc.secure_channel(address, credentials(files), OPTIONS)
        self.call = self.channel.unary_unary("/cohort.v1.Cluster/Execute")
        self.metadata = (("cohort-token", token),)

    def timed(self, command: str, request_id: str = "", **fields: Any) -> tuple[float, Any]:
        """The seconds from the request to the last byte of the answer, and the answer."""
        text = json.dumps({"command": command, **fields}).encode()
        request_id = request_id or uuid.uuid4().hex
        request = field(1, request_id.encode()) + field(2, text) + field(3, b"bench")
        begun = time.perf_counter()
        reply = self.call(request, metadata=self.metadata, timeout=60)
        return time.perf_counter() - begun, json.loads(bytes_of(reply, 1))


def execute(clients: Sequence[Client], command: str, **fields: Any) -> Any:
    """Repeats a command at one coordinator after the other, for up to two minutes, until one has a leader."""
    request_id, deadline = uuid.uuid4().hex, time.monotonic() + 120
    turn = int(request_id, 16)
    while True:
        try:
            return clients[turn % len(clients)].timed(command, request_id, **fields)[1]
        except grpc.RpcError as error:
            may_pass = error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)
            if not may_pass or time.monotonic() > deadline:
                raise
            turn += 1
            time.sleep(0.02)
