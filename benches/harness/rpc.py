"""Calls a coordinator over gRPC without generated code. The messages only wrap JSON documents."""

import json
import time
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import grpc

CHANNEL_OPTIONS: list[tuple[str, object]] = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.ssl_target_name_override", "cohort"),
    # Each channel has a connection of its own.
    ("grpc.use_local_subchannel_pool", 1),
]


def encode_varint(number: int) -> bytes:
    return (
        bytes([number])
        if number < 128
        else bytes([number & 127 | 128]) + encode_varint(number >> 7)
    )


def field(number: int, value: bytes | int) -> bytes:
    """Encodes a protobuf field."""
    if isinstance(value, int):
        return encode_varint(number << 3) + encode_varint(value)
    # Wire type 2 is a length-prefixed value.
    return encode_varint(number << 3 | 2) + encode_varint(len(value)) + value


def read_bytes_field(message: bytes, number: int) -> bytes:
    """Returns field `number` of a protobuf message that contains only varint and bytes fields."""
    position = 0
    while position < len(message):
        tag = message[position]
        # Decode the varint after the tag. For wire type 2, it is the length of the bytes that follow.
        value = 0
        shift = 0
        while shift == 0 or message[position] >= 128:
            position += 1
            value = value | (message[position] & 127) << shift
            shift = shift + 7

        start = position + 1
        position = position + 1 + (value if tag & 7 == 2 else 0)
        if tag >> 3 == number:
            return message[start:position]
    return b""


def load_credentials(tls_files: Sequence[Path]) -> grpc.ChannelCredentials:
    """Loads TLS credentials from the CA, key and certificate files, in that order."""
    return grpc.ssl_channel_credentials(*(file.read_bytes() for file in tls_files))


class Client:
    """Executes commands at one coordinator."""

    def __init__(self, address: str, tls_files: Sequence[Path], token: str):
        self.channel = grpc.secure_channel(address, load_credentials(tls_files), CHANNEL_OPTIONS)
        self.call = self.channel.unary_unary("/cohort.v1.Cluster/Execute")
        self.metadata = (("cohort-token", token),)

    def execute_timed(self, command: str, request_id: str = "", **fields: Any) -> tuple[float, Any]:
        """Executes a command, and returns the seconds until the response's last byte along with the response."""
        text = json.dumps({"command": command, **fields}).encode()
        request_id = request_id or uuid.uuid4().hex
        request = field(1, request_id.encode()) + field(2, text) + field(3, b"bench")

        started_at = time.perf_counter()
        reply = self.call(request, metadata=self.metadata, timeout=60)
        return time.perf_counter() - started_at, json.loads(read_bytes_field(reply, 1))


def execute(clients: Sequence[Client], command: str, **fields: Any) -> Any:
    """Executes a command, retrying across the coordinators for up to two minutes until one has a leader."""
    request_id = uuid.uuid4().hex
    deadline = time.monotonic() + 120
    # Start at a random coordinator.
    client_index = int(request_id, 16)
    while True:
        try:
            return clients[client_index % len(clients)].execute_timed(
                command, request_id, **fields
            )[1]
        except grpc.RpcError as error:
            is_transient = error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)
            if not is_transient or time.monotonic() > deadline:
                raise
            client_index += 1
            time.sleep(0.02)
