"""The part `serving`: `cluster serve` with an 8B model in bf16, under load over HTTP."""

import json
import random
import socket
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from harness.llm_servers import OPENER

from gpu.inputs import Inputs
from gpu.tasks import BenchError, Task, tail

ROUNDS = 3
PROMPT_TOKENS = 128
NEW_TOKENS = 128
LONG_PROMPT_TOKENS = 8192
# The requests of each load, their settings, and the tokens per second to reach.
LOADS: list[tuple[int, dict[str, float], float | None]] = [
    (1, {}, 225),
    (32, {}, None),
    (128, {}, 15_000),
    (128, {"temperature": 0.8, "top_p": 0.9}, 13_000),
    (128, {"stream": True}, 15_000),
]


@dataclass
class Client:
    url: str
    vocabulary: int
    generator: random.Random = field(default_factory=lambda: random.Random(1))

    def prompts(self, count: int, length: int) -> list[list[int]]:
        """Returns new prompts, which the prefix cache has not seen."""
        return [self.generator.choices(range(self.vocabulary - 1), k=length) for _ in range(count)]

    def complete(self, prompt: list[int], tokens: int, **settings: Any) -> Any:
        body: dict[str, Any] = {"model": "default", "prompt": prompt, "max_tokens": tokens}
        if settings.get("stream"):
            body["stream_options"] = {"include_usage": True}
        request = urllib.request.Request(
            f"{self.url}/v1/completions",
            json.dumps(body | {"ignore_eos": True, "temperature": 0} | settings).encode(),
            {"Content-Type": "application/json"},
        )
        try:
            with OPENER.open(request, timeout=60) as response:
                text = response.read()
        except urllib.error.HTTPError as error:
            raise BenchError(f"the server returns {error.code}: {error.read().decode()}") from None
        # The usage is in a stream's last event before `[DONE]`.
        answer = json.loads(text.split(b"\ndata: ")[-2] if settings.get("stream") else text)
        if answer["usage"]["completion_tokens"] != tokens:
            raise BenchError(f"the answer has {answer['usage']}, expected {tokens} new tokens")
        return answer["choices"]

    def complete_all(self, prompts: list[list[int]], tokens: int, **settings: Any) -> list[Any]:
        with ThreadPoolExecutor(len(prompts)) as pool:
            return list(pool.map(lambda it: self.complete(it, tokens, **settings), prompts))

    def seconds(self, count: int, length: int, tokens: int, **settings: Any) -> float:
        prompts = self.prompts(count, length)
        started = time.monotonic()
        self.complete_all(prompts, tokens, **settings)
        return time.monotonic() - started


def start_server(task: Task, inputs: Inputs) -> Client:
    model = next(task.result(inputs.base_model, "the imported 8B model").rglob("model.json")).parent
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = f"127.0.0.1:{unused.getsockname()[1]}"
    log = task.folder / "serve.log"
    started = time.monotonic()
    with log.open("w") as file:
        command = [inputs.host.file("cluster"), "serve", str(model), "--gpu", f"--listen={address}"]
        server = task.spawn(command, stdout=file, stderr=file)

    client = Client(f"http://{address}", inputs.host.workload("llama8b").model.vocabulary)
    while server.poll() is None and task.remaining:
        try:
            client.complete([1], 2)
        except OSError:
            time.sleep(0.1)
        else:
            task.report.figure("serving: first answer", time.monotonic() - started, "s")
            task.report.attach("serving: log", log.read_text())
            return client
    raise BenchError(f"the server has not started\n{tail(log.read_text())}")


def measure(task: Task, inputs: Inputs) -> None:
    client = start_server(task, inputs)
    shrink = 16 if inputs.host.is_rehearsal else 1
    length, tokens = PROMPT_TOKENS // shrink, NEW_TOKENS // shrink
    for count, settings, target in LOADS:
        count = max(1, count // shrink)
        client.seconds(count, length, tokens, **settings)
        # The difference to a single new token leaves out the time for the prompts.
        rates = []
        for _ in range(ROUNDS):
            first, whole = (client.seconds(count, length, it, **settings) for it in (1, 1 + tokens))
            rates.append(count * tokens / (whole - first))
        label = f"serving: {count} requests" + "".join(f", {it}" for it in settings)
        note = f"{count * tokens / whole:.0f} with the time for the prompts"
        task.report.figure(label, rates, "tokens/s", at_least=target, note=note)

    waits = [client.seconds(1, LONG_PROMPT_TOKENS // shrink, 1) for _ in range(1 + ROUNDS)]
    note = f"{waits[0]:.3f} s the first time"
    task.report.figure("serving: a long prompt", waits[1:], "s", at_most=0.25, note=note)

    # A second request with the same prompt would reuse its keys and values, unless it is scored.
    prompts = [client.prompts(1, (20 + 13 * index) // shrink + 1)[0] for index in range(40)]
    options = {"logprobs": 1, "echo": True, "temperature": 0.8, "top_p": 0.9, "seed": 1}
    together = client.complete_all(prompts, 24 // shrink, **options)
    alone = [client.complete(prompt, 24 // shrink, **options) for prompt in prompts[::4]]
    task.report.check("serving: the same answers alone and in a batch", alone == together[::4])
