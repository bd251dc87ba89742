"""Exercises the worker's checkpoint protocol without PyTorch.

The first argument selects the scenario: `shards`, `lost` or `notice`.
"""

import json
import mmap
import os
import select
import signal
import socket
import sys
import time

from cohort.torch import channel

BUFFER_BYTES = 1 << 21
RANK = int(os.environ["RANK"])
WORLD_SIZE = int(os.environ["WORLD_SIZE"])

connection = channel.connect("checkpoints")
responses = connection.makefile()


def send_request(what, buffer=None, **fields):
    line = json.dumps({"ask": what, **fields}).encode() + b"\n"
    socket.send_fds(connection, [line], [] if buffer is None else [buffer])
    return json.loads(responses.readline())


def create_filled_buffer(value):
    buffer = os.memfd_create("test", os.MFD_ALLOW_SEALING)
    os.write(buffer, bytes([value]) * BUFFER_BYTES)
    return buffer


def row_slice(first_row, count=1, name="model.w"):
    region = {"offset": [first_row, 0], "length": [count, BUFFER_BYTES // 8]}
    return {
        "name": name,
        "dtype": "U8",
        "shape": [WORLD_SIZE, BUFFER_BYTES // 8],
        "slice": region,
        "at": 0,
    }


def save(step):
    """Saves a checkpoint to which each rank contributes one row."""
    shard = {"shard": RANK, "shards": WORLD_SIZE, "writer": "../any text"}
    buffer = create_filled_buffer(10 * step + RANK)
    assert (
        send_request(
            "save", buffer, step=step, pieces=[row_slice(RANK)], metrics={"x": step}, **shard
        )
        == {}
    )


def load():
    step = send_request("open")["step"]
    if step is not None:
        buffer = create_filled_buffer(0)
        assert send_request("read", buffer, pieces=[row_slice(0, WORLD_SIZE)]) == {}
        content = mmap.mmap(buffer, BUFFER_BYTES, prot=mmap.PROT_READ)[
            : WORLD_SIZE * BUFFER_BYTES // 8
        ]
        assert content == b"".join(
            bytes([10 * step + rank]) * (BUFFER_BYTES // 8) for rank in range(WORLD_SIZE)
        )
    print("loaded step", step, flush=True)
    return step


def check_invalid_requests():
    sparse_buffer = os.memfd_create("test", os.MFD_ALLOW_SEALING)
    os.ftruncate(sparse_buffer, BUFFER_BYTES)

    for buffer, pieces, expected in [
        (sparse_buffer, [row_slice(0)], "its pages are not allocated"),
        (None, [row_slice(0)], "has no buffer"),
        (
            create_filled_buffer(1),
            [row_slice(0), row_slice(0, name="twin")],
            "overlaps another one",
        ),
        (
            create_filled_buffer(1),
            [row_slice(0) | {"at": BUFFER_BYTES}],
            "not inside the shared memory",
        ),
        (create_filled_buffer(1), [row_slice(WORLD_SIZE)], "a part that is not inside it"),
        (create_filled_buffer(1), [row_slice(0, name="")], "it is empty"),
    ]:
        assert expected in send_request("save", buffer, step=1, pieces=pieces)["error"], expected
    assert "no checkpoint is open" in send_request("read", create_filled_buffer(0))["error"]


if sys.argv[1] == "shards":
    if load() is None:
        check_invalid_requests()
        if RANK == 1:
            # Simulate an abandoned attempt with different values, whose other shard never arrives.
            shard = {"shard": 1, "shards": 2, "writer": "first"}
            assert (
                send_request(
                    "save", create_filled_buffer(99), step=1, pieces=[row_slice(1)], **shard
                )
                == {}
            )

        for step in (1, 2, 3, 2):
            save(step)
            assert send_request("wait", pending=0) == {"pending": 0, "failed": None}
        if RANK == 0:
            save(4)  # The other shard never comes.
        print("all are saved", flush=True)
        time.sleep(600)
elif sys.argv[1] == "lost":
    save(1)
    assert send_request("open")["step"] == 1

    connections = [channel.connect("checkpoints") for _ in range(256)]
    select.select(connections, [], [])  # The worker closes one.

    # Put a file where the store needs to create the next checkpoint's directory.
    open(sys.argv[2], "w").close()
    save(2)
    os._exit(1)
elif load() is None:

    def save_and_exit(*_):
        save(7)
        os._exit(143)

    signal.signal(signal.SIGTERM, save_and_exit)
    print("ready", flush=True)
    time.sleep(600)
