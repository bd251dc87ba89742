"""Speaks the protocol of checkpoints without PyTorch. Its argument says what to do."""

import json
import mmap
import os
import select
import signal
import socket
import sys
import time

from cohort.torch import channel

SIZE = 1 << 21
RANK, RANKS = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
link = channel.connect("checkpoints")
answers = link.makefile()


def ask(what, buffer=None, **more):
    line = json.dumps({"ask": what, **more}).encode() + b"\n"
    socket.send_fds(link, [line], [] if buffer is None else [buffer])
    return json.loads(answers.readline())


def filled(value):
    buffer = os.memfd_create("test", os.MFD_ALLOW_SEALING)
    os.write(buffer, bytes([value]) * SIZE)
    return buffer


def rows(first, count=1, name="model.w"):
    part = {"offset": [first, 0], "length": [count, SIZE // 8]}
    return {"name": name, "dtype": "U8", "shape": [RANKS, SIZE // 8], "slice": part, "at": 0}


def save(step):
    """Each rank has one row."""
    shard = {"shard": RANK, "shards": RANKS, "writer": "../any text"}
    buffer = filled(10 * step + RANK)
    assert ask("save", buffer, step=step, pieces=[rows(RANK)], metrics={"x": step}, **shard) == {}


def load():
    step = ask("open")["step"]
    if step is not None:
        buffer = filled(0)
        assert ask("read", buffer, pieces=[rows(0, RANKS)]) == {}
        found = mmap.mmap(buffer, SIZE, prot=mmap.PROT_READ)[: RANKS * SIZE // 8]
        assert found == b"".join(bytes([10 * step + rank]) * (SIZE // 8) for rank in range(RANKS))
    print("loaded step", step, flush=True)
    return step


def refusals():
    sparse = os.memfd_create("test", os.MFD_ALLOW_SEALING)
    os.ftruncate(sparse, SIZE)
    for buffer, pieces, expected in [
        (sparse, [rows(0)], "its pages are not allocated"),
        (None, [rows(0)], "has no buffer"),
        (filled(1), [rows(0), rows(0, name="twin")], "overlaps another one"),
        (filled(1), [rows(0) | {"at": SIZE}], "not inside the shared memory"),
        (filled(1), [rows(RANKS)], "a part that is not inside it"),
        (filled(1), [rows(0, name="")], "it is empty"),
    ]:
        assert expected in ask("save", buffer, step=1, pieces=pieces)["error"], expected
    assert "no checkpoint is open" in ask("read", filled(0))["error"]


if sys.argv[1] == "shards":
    if load() is None:
        refusals()
        if RANK == 1:
            # A first attempt, with other values, whose other shard never comes.
            shard = {"shard": 1, "shards": 2, "writer": "first"}
            assert ask("save", filled(99), step=1, pieces=[rows(1)], **shard) == {}
        for step in (1, 2, 3, 2):
            save(step)
            assert ask("wait", pending=0) == {"pending": 0, "failed": None}
        if RANK == 0:
            save(4)  # The other shard never comes.
        print("all are saved", flush=True)
        time.sleep(600)
elif sys.argv[1] == "lost":
    save(1)
    assert ask("open")["step"] == 1
    links = [channel.connect("checkpoints") for _ in range(256)]
    select.select(links, [], [])  # The worker closes one.
    # The store cannot create the next folder.
    open(sys.argv[2], "w").close()
    save(2)
    os._exit(1)
elif load() is None:

    def leave(*_):
        save(7)
        os._exit(143)

    signal.signal(signal.SIGTERM, leave)
    print("ready", flush=True)
    time.sleep(600)
