"""Simulated workers for scale benchmarks. Each has its own connection to the leader and speaks the real protocol,
but starts no processes.

A job reports that it is training until it is stopped, or finishes at once if its name starts with `MODEL`. A
replica responds to every request.

All workers share one process, separate from the measuring process. Connecting costs this process more than it costs
the leader, so only a limited number of workers connect at a time, and they share the leader's address. Otherwise
the connected workers would miss heartbeats.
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

from harness import rpc

Json = dict[str, Any]

MODEL = "served"
RESPONSE_BODY = b'{"predictions":[1]}'
FINGERPRINT = "simulated"
MAX_CONCURRENT_CONNECTS = 50


@dataclass
class FleetConfig:
    workers: int
    cluster_id: str
    coordinators: list[str]
    token: str
    # Paths of the CA certificate, the client key and the client certificate.
    files: list[Path]
    # The model metadata that a job reports when it finishes.
    model: Json


@dataclass
class FleetCounters:
    attached: int = 0
    sessions: int = 0
    heartbeats: int = 0
    replicas_started: int = 0
    kills: int = 0


class SimulatedWorker:
    def __init__(self, config: FleetConfig, counts: FleetCounters, name: str):
        self.config = config
        self.counts = counts
        self.name = name
        self.tasks: dict[str, Json] = {}
        self.outbox: asyncio.Queue[Json] = asyncio.Queue()
        self.address = self.served_endpoint = ""

    async def serve_http(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                request_headers = (await reader.readuntil(b"\r\n\r\n")).lower()
                await reader.readexactly(
                    int(request_headers.split(b"content-length:")[1].split()[0])
                )
                response_headers = f"x-cohort-endpoint: {self.served_endpoint}\r\ncontent-length: {len(RESPONSE_BODY)}"
                writer.write(
                    f"HTTP/1.1 200 OK\r\n{response_headers}\r\n\r\n".encode() + RESPONSE_BODY
                )
        except (asyncio.IncompleteReadError, OSError):
            writer.close()

    async def run(self, credentials: grpc.ChannelCredentials, turns: asyncio.Semaphore) -> None:
        server = await asyncio.start_server(self.serve_http, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

        addresses = self.config.coordinators
        while True:
            await turns.acquire()
            address = addresses[0]
            async with grpc.aio.secure_channel(
                address, credentials, rpc.CHANNEL_OPTIONS
            ) as channel:
                if await self.attach(channel, turns):
                    continue

            # Rotate the shared list to the next coordinator, unless another worker already has.
            if address == addresses[0]:
                addresses.append(addresses.pop(0))
            await asyncio.sleep(random.uniform(0.2, 0.6))
            turns.release()

    async def attach(self, channel: grpc.aio.Channel, connect_permits: asyncio.Semaphore) -> bool:
        """Runs one session, and returns whether the leader accepted it. An accepted session releases its connect
        permit itself.
        """
        self.outbox = asyncio.Queue()
        self.outbox.put_nowait(
            {
                "message": "hello",
                "cluster_id": self.config.cluster_id,
                "token": self.config.token,
                "name": self.name,
                "host": self.name,
                "slots": 1,
                "resources": {"cpus": 8, "memory": "32GiB", "endpoint_slots": 1},
                "incarnation": 1,
                "version": "simulated",
                "level": 8,
                "takes_secrets": True,
                "tasks": list(self.tasks.values()),
            }
        )

        method = channel.stream_stream("/cohort.v1.WorkerSession/Attach")
        call = method(metadata=(("cohort-token", self.config.token),))
        background_tasks = [asyncio.create_task(self.write(call))]
        try:
            while isinstance(frame := await call.read(), bytes):
                message = json.loads(rpc.read_bytes_field(frame, 2) or b"null")
                if message and message["message"] == "welcome":
                    connect_permits.release()
                    self.counts.attached += 1
                    self.counts.sessions += 1
                    seconds = float(message["heartbeat"].removesuffix("ms")) / 1e3
                    background_tasks.append(asyncio.create_task(self.send_heartbeats(seconds)))
                elif message:
                    self.handle_message(message)
        except grpc.aio.AioRpcError:
            pass
        finally:
            # The second task sends heartbeats, and exists only if the leader accepted the session.
            self.counts.attached -= len(background_tasks) - 1
            for task in background_tasks:
                task.cancel()
            await asyncio.gather(*background_tasks, return_exceptions=True)
        return len(background_tasks) > 1

    async def write(self, call: grpc.aio.StreamStreamCall[bytes, bytes]) -> None:
        sequence = 0
        while message := await self.outbox.get():
            sequence += 1
            await call.write(rpc.field(1, sequence) + rpc.field(2, json.dumps(message).encode()))

    async def send_heartbeats(self, seconds: float) -> None:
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

    def handle_message(self, message: Json) -> None:
        task: Json = message.get("task", {})
        match message["message"], message.get("order", {}).get("order"):
            case "start", _:
                task_state = {"task": task, "address": self.address, "has_peers": False}
                self.tasks[json.dumps(task)] = task_state
                if message["assignment"]["kind"] == "serve":
                    self.served_endpoint = task["workload"]
                    self.counts.replicas_started += 1
                self.tell(task, "started", pid=1)
                self.report(task, "listening", address=self.address, fingerprint=FINGERPRINT)
            case "deliver", "peers":
                self.tasks[json.dumps(task)].update(has_peers=True, holds_state=True)
                self.report(task, "running", step=0)
                if task["workload"].startswith(MODEL):
                    key = f"jobs/{task['workload']}/model/g1"
                    self.report(task, "finished", **{**self.config.model, "key": key})
                    self.end(task, cause="completed")
            case "deliver", "stop":
                self.report(task, "stopped", step=0)
                self.end(task, cause="completed")
            case "kill", _:
                self.counts.kills += json.dumps(task) in self.tasks
                self.end(task, cause="killed", reason=message["reason"])
            case "upload", _:
                self.outbox.put_nowait({"message": "uploaded", "request": message["request"]})
            case "check", _:
                response = {"message": "checked", "request": message["request"], "failed": []}
                self.outbox.put_nowait(response)


async def simulate(config: FleetConfig, pipe: Connection) -> None:
    counts = FleetCounters()
    credentials = rpc.load_credentials(config.files)
    connect_permits = asyncio.Semaphore(MAX_CONCURRENT_CONNECTS)

    def serve_counts() -> None:
        while pipe.recv():
            pipe.send(counts)

    threading.Thread(target=serve_counts, daemon=True).start()
    async with asyncio.TaskGroup() as group:
        for number in range(config.workers):
            group.create_task(
                SimulatedWorker(config, counts, f"w{number}").run(credentials, connect_permits)
            )
            await asyncio.sleep(0.002)


def main(config: FleetConfig, pipe: Connection) -> None:
    asyncio.run(simulate(config, pipe))


@dataclass
class Fleet:
    pipe: Connection

    def counts(self) -> FleetCounters:
        self.pipe.send(True)
        counts: FleetCounters = self.pipe.recv()
        return counts


@contextmanager
def running_fleet(config: FleetConfig) -> Iterator[Fleet]:
    context = multiprocessing.get_context("spawn")
    parent_pipe, child_pipe = context.Pipe()
    process = context.Process(target=main, args=(config, child_pipe), daemon=True)
    process.start()
    child_pipe.close()

    try:
        yield Fleet(parent_pipe)
    finally:
        process.kill()
        process.join()
