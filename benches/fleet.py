"""Simulated workers. Each has a connection of its own to the leader and speaks the real protocol, but starts no process.

A job reports that it trains until it is stopped, or finishes at once if its name begins with `MODEL`. A replica answers every request.
All workers share one process, apart from the one that measures. A connection costs it more than it costs the leader, so only some workers
connect at a time, and they share what they know of the leader. Otherwise this process would miss the heartbeats of the others.
"""

import asyncio
import json
import multiprocessing
import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import grpc
import rpc

Json = dict[str, Any]

MODEL = "served"
ANSWER = b'{"predictions":[1]}'
FINGERPRINT = "simulated"
CONNECTING_MAX = 50


@dataclass
class Plan:
    workers: int
    cluster_id: str
    coordinators: list[str]
    token: str
    # The authority, a key and its certificate.
    files: list[Path]
    # What a job reports when it finishes.
    model: Json


@dataclass
class Counts:
    attached: int = 0
    sessions: int = 0
    heartbeats: int = 0
    replicas_started: int = 0
    kills: int = 0


class Worker:
    def __init__(self, plan: Plan, counts: Counts, name: str):
        self.plan, self.counts, self.name = plan, counts, name
        self.tasks: dict[str, Json] = {}
        self.outbox: asyncio.Queue[Json] = asyncio.Queue()
        self.address = self.serves = ""

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                await reader.readexactly(int(head.split(b"content-length:")[1].split()[0]))
                lines = f"x-cohort-endpoint: {self.serves}\r\ncontent-length: {len(ANSWER)}"
                writer.write(f"HTTP/1.1 200 OK\r\n{lines}\r\n\r\n".encode() + ANSWER)
        except (asyncio.IncompleteReadError, OSError):
            writer.close()

    async def run(self, credentials: grpc.ChannelCredentials, turns: asyncio.Semaphore) -> None:
        server = await asyncio.start_server(self.answer, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        addresses = self.plan.coordinators
        while True:
            await turns.acquire()
            address = addresses[0]
            async with grpc.aio.secure_channel(address, credentials, rpc.OPTIONS) as channel:
                if await self.attach(channel, turns):
                    continue
            if address == addresses[0]:
                addresses.append(addresses.pop(0))
            await asyncio.sleep(random.uniform(0.2, 0.6))
            turns.release()

    async def attach(self, channel: grpc.aio.Channel, turns: asyncio.Semaphore) -> bool:
        """Returns whether it was welcome. That ends its turn."""
        self.outbox = asyncio.Queue()
        self.outbox.put_nowait(
            {
                "message": "hello",
                "cluster_id": self.plan.cluster_id,
                "token": self.plan.token,
                "name": self.name,
                "host": self.name,
                "slots": 1,
                "resources": {"cpus": 8, "memory": "32GiB", "endpoint_slots": 1},
                "incarnation": 1,
                "version": "simulated",
                "takes_secrets": True,
                "tasks": list(self.tasks.values()),
            }
        )
        method = channel.stream_stream("/cohort.v1.WorkerSession/Attach")
        call = method(metadata=(("cohort-token", self.plan.token),))
        running = [asyncio.create_task(self.write(call))]
        try:
            while isinstance(frame := await call.read(), bytes):
                message = json.loads(rpc.bytes_of(frame, 2) or b"null")
                if message and message["message"] == "welcome":
                    turns.release()
                    self.counts.attached += 1
                    self.counts.sessions += 1
                    seconds = float(message["heartbeat"].removesuffix("ms")) / 1e3
                    running.append(asyncio.create_task(self.beat(seconds)))
                elif message:
                    self.obey(message)
        except grpc.aio.AioRpcError:
            pass
        finally:
            self.counts.attached -= len(running) - 1
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)
        return len(running) > 1

    async def write(self, call: grpc.aio.StreamStreamCall[bytes, bytes]) -> None:
        sequence = 0
        while message := await self.outbox.get():
            sequence += 1
            await call.write(rpc.field(1, sequence) + rpc.field(2, json.dumps(message).encode()))

    async def beat(self, seconds: float) -> None:
        await asyncio.sleep(random.uniform(0, seconds))
        while True:
            self.outbox.put_nowait({"message": "heartbeat"})
            self.counts.heartbeats += 1
            await asyncio.sleep(seconds)

    def tell(self, task: Json, event: str, **fields: Any) -> None:
        self.outbox.put_nowait(
            {"message": "task", "task": task, "event": {"event": event, **fields}}
        )

    def report(self, task: Json, report: str, **fields: Any) -> None:
        generation = task["generation"]
        self.tell(task, "report", generation=generation, report={"report": report, **fields})

    def end(self, task: Json, **cause: str) -> None:
        if self.tasks.pop(json.dumps(task), None):
            self.tell(task, "exited", cause=cause)

    def obey(self, message: Json) -> None:
        task: Json = message.get("task", {})
        match message["message"], message.get("order", {}).get("order"):
            case "start", _:
                view = {"task": task, "address": self.address, "has_peers": False}
                self.tasks[json.dumps(task)] = view
                if message["assignment"]["kind"] == "serve":
                    self.serves = task["workload"]
                    self.counts.replicas_started += 1
                self.tell(task, "started", pid=1)
                self.report(task, "listening", address=self.address, fingerprint=FINGERPRINT)
            case "deliver", "peers":
                self.tasks[json.dumps(task)].update(has_peers=True, holds_state=True)
                self.report(task, "running", step=0)
                if task["workload"].startswith(MODEL):
                    key = f"jobs/{task['workload']}/model/g1"
                    self.report(task, "finished", **{**self.plan.model, "key": key})
                    self.end(task, cause="completed")
            case "deliver", "stop":
                self.report(task, "stopped", step=0)
                self.end(task, cause="completed")
            case "kill", _:
                self.counts.kills += json.dumps(task) in self.tasks
                self.end(task, cause="killed", reason=message["reason"])
            case "check", _:
                answer = {"message": "checked", "request": message["request"], "failed": []}
                self.outbox.put_nowait(answer)


async def simulate(plan: Plan, pipe: Connection) -> None:
    counts, credentials = Counts(), rpc.credentials(plan.files)
    turns = asyncio.Semaphore(CONNECTING_MAX)

    def tell_counts() -> None:
        while pipe.recv():
            pipe.send(counts)

    threading.Thread(target=tell_counts, daemon=True).start()
    async with asyncio.TaskGroup() as group:
        for number in range(plan.workers):
            group.create_task(Worker(plan, counts, f"w{number}").run(credentials, turns))
            await asyncio.sleep(0.002)


def main(plan: Plan, pipe: Connection) -> None:
    asyncio.run(simulate(plan, pipe))


@dataclass
class Fleet:
    pipe: Connection

    def counts(self) -> Counts:
        self.pipe.send(True)
        counts: Counts = self.pipe.recv()
        return counts


@contextmanager
def running(plan: Plan) -> Iterator[Fleet]:
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=main, args=(plan, theirs), daemon=True)
    process.start()
    theirs.close()
    try:
        yield Fleet(ours)
    finally:
        process.kill()
        process.join()
