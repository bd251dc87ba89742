"""The Unix socket between a training script and its worker. This module does not import PyTorch."""

import json
import os
import socket

SOCKET_VARIABLE = "COHORT_RANK_SOCKET"


def connect(hello: str, **fields: object) -> socket.socket | None:
    """Connects to the worker, or returns None outside a cluster. `hello` says what the connection is for."""
    path = os.environ.get(SOCKET_VARIABLE)
    if not path:
        return None

    folder, name = os.path.split(path)
    connection = socket.socket(socket.AF_UNIX)
    try:
        # Connect through a folder descriptor, because the path may exceed the 108-byte limit on socket addresses.
        folder_fd = os.open(folder or ".", os.O_PATH | os.O_DIRECTORY)
        try:
            connection.connect(f"/proc/self/fd/{folder_fd}/{name}")
        finally:
            os.close(folder_fd)
        connection.sendall(json.dumps({"hello": hello, **fields}).encode() + b"\n")
    except OSError as error:
        connection.close()
        raise ConnectionError(
            f"cannot reach the worker at {path} ({SOCKET_VARIABLE}): {error}"
        ) from None
    return connection
