"""The socket between a program and its worker. It imports no PyTorch."""

import json
import os
import socket

VARIABLE = "COHORT_RANK_SOCKET"


def connect(hello: str) -> socket.socket | None:
    """Opens a connection of the kind `hello` ("rank" or "checkpoints"). None outside a cluster."""
    path = os.environ.get(VARIABLE)
    if not path:
        return None
    folder, name = os.path.split(path)
    connection = socket.socket(socket.AF_UNIX)
    try:
        # A socket's address has at most 108 bytes, and the path may be longer.
        descriptor = os.open(folder or ".", os.O_PATH | os.O_DIRECTORY)
        try:
            connection.connect(f"/proc/self/fd/{descriptor}/{name}")
        finally:
            os.close(descriptor)
        connection.sendall(json.dumps({"hello": hello}).encode() + b"\n")
    except OSError as error:
        connection.close()
        raise ConnectionError(f"cannot reach the worker at {path} ({VARIABLE}): {error}") from None
    return connection
