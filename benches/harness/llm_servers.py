"""Starts LLM servers and sends them completion requests."""

import contextlib
import json
import re
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

# Shared by all requests, because a new opener loads the certificates, which can take longer than a response.
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@dataclass
class Server:
    url: str
    pid: int
    log: Path

    def open(self, path: str, body: dict[str, Any] | None = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(
            self.url + path, data, {"Content-Type": "application/json"}
        )
        return OPENER.open(request, timeout=300)

    def ask(self, path: str, body: dict[str, Any] | None = None) -> Any:
        try:
            with self.open(path, body) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            sys.exit(f"{self.url}{path}: {error.code} {error.read().decode()}")

    def complete(self, prompt: list[int], tokens: int) -> None:
        usage = self.ask("/v1/completions", completion_request(prompt, tokens))["usage"]
        cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)
        if (usage["prompt_tokens"], usage["completion_tokens"], cached) != (len(prompt), tokens, 0):
            sys.exit(f"{self.url} has not computed {len(prompt)} and {tokens} tokens: {usage}")

    def tokens(self, text: str, special: bool = False) -> list[int]:
        """Tokenizes `text`. Only llama-server has this route."""
        body = {"content": text, "add_special": special, "parse_special": False}
        return list(self.ask("/tokenize", body)["tokens"])

    def peak_mib(self) -> float:
        return (
            int(extract_match(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.pid}/status").read_text()))
            / 1024
        )


def extract_match(pattern: str, text: str) -> str:
    match = re.search(pattern, text)
    return match[1] if match else sys.exit(f"{pattern} is not in:\n{text[-2000:]}")


def completion_request(prompt: list[int], tokens: int) -> dict[str, Any]:
    return {
        "model": "default",
        "prompt": prompt,
        "max_tokens": tokens,
        "temperature": 0,
        "ignore_eos": True,
    }


def run_command(command: list[Any], folder: str | None = None) -> str:
    result = subprocess.run(command, cwd=folder, check=False, capture_output=True, text=True)
    if result.returncode:
        sys.exit(f"{command}: {result.stderr}")
    return result.stdout + result.stderr


@contextlib.contextmanager
def start_server(command: Callable[[int], list[Any]], folder: str) -> Iterator[Server]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]

    log = Path(folder, "log")
    with (
        log.open("w") as log_file,
        subprocess.Popen(command(port), cwd=folder, stdout=log_file, stderr=log_file) as process,
    ):
        try:
            server = Server(f"http://127.0.0.1:{port}", process.pid, log)
            while True:
                if process.poll() is not None:
                    sys.exit(log.read_text())
                with contextlib.suppress(OSError), server.open("/v1/models"):
                    break
                time.sleep(0.1)
            yield server
        finally:
            process.terminate()


def time_call(work: Callable[[], object]) -> float:
    start = time.perf_counter()
    work()
    return time.perf_counter() - start
