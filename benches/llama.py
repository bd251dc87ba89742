"""A language model beside llama.cpp and transformers: speed, memory, answers and perplexity.

Usage: python benches/llama.py speed CLUSTER LLAMA_BIN f32.gguf q4_0.gguf [--quick]     (needs numpy)
       python benches/llama.py perplexity CLUSTER LLAMA_BIN TEXT *.gguf
       python benches/llama.py answers CLUSTER FOLDER                                   (needs transformers and torch)

LLAMA_BIN is the folder with llama-server and llama-perplexity, built for this processor. Both servers get the same
file, threads, requests and bytes of cache, in turns. No two prompts begin alike, so no prefix is ever reused.
"""

import argparse
import contextlib
import itertools
import json
import math
import os
import re
import shlex
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import results

ROOT = Path(__file__).resolve().parent.parent
# Requests at once, and the tokens that each may have.
SLOTS, CONTEXT = 8, 512
# Tokens of a conversation's prompt, of a long prompt, and of one that arrives under load.
SHORT, LONG, LATE = 32, 510, 128
TOPICS = ["rain", "a compiler", "the French Revolution", "chess", "17 times 23"]
QUESTIONS = [
    "Explain {} to a child.",
    "Write a poem about {}.",
    "List three facts about {}.",
    "Was ist {}? Übersetze.",
]
# One for all requests: a new one can take longer than an answer, because it loads the certificates.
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
            with self.open(path, body) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            sys.exit(f"{self.url}{path}: {error.code} {error.read().decode()}")

    def complete(self, prompt: list[int], tokens: int) -> None:
        usage = self.ask("/v1/completions", completion(prompt, tokens))["usage"]
        cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)
        if (usage["prompt_tokens"], usage["completion_tokens"], cached) != (len(prompt), tokens, 0):
            sys.exit(f"{self.url} has not computed {len(prompt)} and {tokens} tokens: {usage}")

    def tokens(self, text: str, special: bool = False) -> list[int]:
        """Only llama-server has this route."""
        body = {"content": text, "add_special": special, "parse_special": False}
        return list(self.ask("/tokenize", body)["tokens"])

    def peak_mib(self) -> float:
        return int(find(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.pid}/status").read_text())) / 1024


def find(pattern: str, text: str) -> str:
    found = re.search(pattern, text)
    return found[1] if found else sys.exit(f"{pattern} is not in:\n{text[-2000:]}")


def completion(prompt: list[int], tokens: int) -> dict[str, Any]:
    return {
        "model": "default",
        "prompt": prompt,
        "max_tokens": tokens,
        "temperature": 0,
        "ignore_eos": True,
    }


def run(command: list[Any], folder: str | None = None) -> str:
    done = subprocess.run(command, cwd=folder, check=False, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{command}: {done.stderr}")
    return done.stdout + done.stderr


@contextlib.contextmanager
def started(command: Callable[[int], list[Any]], folder: str) -> Iterator[Server]:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    log = Path(folder, "log")
    with (
        log.open("w") as out,
        subprocess.Popen(command(port), cwd=folder, stdout=out, stderr=out) as process,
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


@contextlib.contextmanager
def ours(args: argparse.Namespace, model: Path, *flags: str) -> Iterator[Server]:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "cluster.toml").write_text(
            f'[serve]\nthreads = {args.threads}\ncache_size = "{args.cache}"\n'
        )
        run([args.cluster, "import", model, "--name", "measured", *flags], folder)
        [stored] = Path(folder).rglob("model.json")
        serve = [args.cluster, "--config", "cluster.toml", "serve", stored.parent, "--listen"]
        with started(lambda port: [*serve, f"127.0.0.1:{port}"], folder) as it:
            yield it


@contextlib.contextmanager
def theirs(args: argparse.Namespace, model: Path, more: str = "") -> Iterator[Server]:
    flags = f"-t {args.threads} -np {SLOTS} -c {SLOTS * CONTEXT} --no-cache-prompt --cache-ram 0 --host 127.0.0.1"
    command = [
        args.llama / "llama-server",
        "-m",
        model,
        *shlex.split(f"{flags} {args.llama_flags} {more}"),
    ]
    with (
        tempfile.TemporaryDirectory() as folder,
        started(lambda port: [*command, "--port", str(port)], folder) as it,
    ):
        yield it


def check_instructions(args: argparse.Namespace) -> None:
    """A build without this processor's vector instructions would be too easy to beat."""
    with theirs(args, args.models[0], "--verbose --no-warmup") as peer:
        built = find(r"system_info: (.*)", peer.log.read_text(errors="replace"))
    own = Path("/proc/cpuinfo").read_text().split()
    for flag, name in {"avx2": "AVX2", "avx512f": "AVX512", "asimddp": "DOTPROD"}.items():
        if flag in own and f"{name} = 1" not in built:
            sys.exit(f"this llama.cpp was built without {name}: {built}")


def bandwidth(threads: int) -> float:
    """The bytes per second that the threads can read from memory, at best."""
    os.environ["OPENBLAS_NUM_THREADS"] = os.environ["MKL_NUM_THREADS"] = "1"
    import numpy

    # BLAS reads several rows side by side, which is faster than one stream.
    parts = [numpy.ones((16384 // threads, 16384), numpy.float32) for _ in range(threads)]
    row = parts[0][0].copy()
    with ThreadPoolExecutor(threads) as pool:
        times = [timed(lambda: list(pool.map(lambda part: part @ row, parts))) for _ in range(8)]
    return float(sum(part.nbytes for part in parts) / min(times))


def timed(work: Callable[[], object]) -> float:
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


def turn(server: Server, prompt: Callable[[int], list[int]], tokens: int) -> dict[str, float]:
    """One measurement of each kind. The times include the prompts and HTTP."""
    found = {
        "one conversation, tokens/s": tokens / timed(lambda: server.complete(prompt(SHORT), tokens))
    }
    found["long prompt, tokens/s"] = LONG / timed(lambda: server.complete(prompt(LONG), 1))
    with ThreadPoolExecutor(SLOTS) as pool:
        prompts = [prompt(SHORT) for _ in range(SLOTS)]
        seconds = timed(lambda: list(pool.map(server.complete, prompts, [tokens] * SLOTS)))
    found["eight at once, tokens/s"] = SLOTS * tokens / seconds
    with contextlib.ExitStack() as load:
        for _ in range(SLOTS - 1):
            body = completion(prompt(SHORT), CONTEXT - 2 * SHORT) | {"stream": True}
            load.enter_context(server.open("/v1/completions", body)).readline()
        found["first token under load, ms"] = 1000 * timed(lambda: server.complete(prompt(LATE), 1))
    # The seven must have ended before the other server's turn.
    while is_busy(server):
        pass
    return found


def is_busy(server: Server) -> bool:
    def ticks() -> int:
        return sum(
            map(int, Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()[11:13])
        )

    before = ticks()
    time.sleep(0.1)
    return ticks() > before + 1


def stolen_seconds() -> float:
    """The time for which the host of a virtual machine has kept its processors from it."""
    return int(Path("/proc/stat").read_text().split()[8]) / os.sysconf("SC_CLK_TCK")


def prompts_of(text: list[int]) -> Callable[[int], list[int]]:
    starts = iter(
        {tuple(text[start : start + 4]): start for start in range(len(text) - LONG)}.values()
    )
    return lambda length: text[next(starts) :][:length]


def speed(args: argparse.Namespace) -> None:
    rounds, tokens = (1, 32) if args.quick else (args.rounds, 128)
    check_instructions(args)
    limit = bandwidth(args.threads)
    for model in args.models:
        with ours(args, model) as own, theirs(args, model) as peer:
            text = peer.tokens((ROOT / "LICENSE-APACHE").read_text())
            sides: list[tuple[Server, Callable[[int], list[int]], list[dict[str, float]]]]
            sides = [(server, prompts_of(text), []) for server in (own, peer)]
            for server, prompt, _ in sides:
                server.complete(prompt(LATE), 4)
            began, stolen = time.perf_counter(), stolen_seconds()
            for number in range(rounds):
                for server, prompt, turns in sides[:: -1 if number % 2 else 1]:
                    turns.append(turn(server, prompt, tokens))
            stolen = (stolen_seconds() - stolen) / (time.perf_counter() - began) / args.threads
            memory = [it.peak_mib() for it in (own, peer)]
            weights = peer.ask("/v1/models")["data"][0]["meta"]["size"]
        for kind in sides[0][2][0]:
            first, second = ([it[kind] for it in turns] for *_, turns in sides)
            (name, unit), note = kind.split(", "), ""
            if name == "one conversation":
                # Each of its tokens reads all weights once.
                share = statistics.median(first) * weights / limit
                note = f"{100 * share:.0f} % of {limit / 1e9:.0f} GB/s"
            elif name == "eight at once":
                note = "{:.0f}/{:.0f} MiB".format(*memory)
            results.ratio(f"{model.stem}, {name}", first, second, unit, peer="llama.cpp", note=note)
        if stolen > 0.02:
            print(f"warning: the host took {stolen:.0%} of the processors' time; measure again")
    results.finish()


def perplexity(args: argparse.Namespace) -> None:
    """As llama-perplexity: the text is cut into chunks, and the second half of each counts."""
    with theirs(args, args.models[0]) as peer:
        start, text = (
            peer.tokens("", special=True),
            peer.tokens(args.text.read_text()[:200_000], special=True),
        )
    chunks = [start + text[index * CONTEXT :][len(start) : CONTEXT] for index in range(args.chunks)]
    if len(chunks[-1]) < CONTEXT:
        sys.exit(f"{args.text} has {len(text)} tokens, expected {args.chunks * CONTEXT}")
    print(
        f"{args.chunks * (CONTEXT // 2 - 1)} tokens count\n{'':20} {'cluster':>10} {'llama.cpp':>10} {'ratio':>7}"
    )
    for model in args.models:
        with ours(args, model) as own:
            bodies = [completion(chunk, 0) | {"echo": True, "logprobs": 0} for chunk in chunks]
            scores = [
                own.ask("/v1/completions", body)["choices"][0]["logprobs"]["token_logprobs"]
                for body in bodies
            ]
        found = math.exp(
            -statistics.mean(x for chunk in scores for x in chunk[CONTEXT // 2 + 1 : CONTEXT])
        )
        flags = f"-t {args.threads} -c {CONTEXT} -b {CONTEXT} --chunks {args.chunks} --no-escape {args.llama_flags}"
        told = run(
            [args.llama / "llama-perplexity", "-m", model, "-f", args.text, *shlex.split(flags)]
        )
        expected = float(find(r"PPL = ([\d.]+)", told))
        print(f"{model.name:20} {found:10.3f} {expected:10.3f} {found / expected:7.4f}", flush=True)


def answers(args: argparse.Namespace) -> None:
    """Greedy answers to 20 questions, asked alone and all at once. Fails if one differs from that of transformers."""
    os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
    import torch
    import transformers

    torch.set_num_threads(args.threads)
    transformers.logging.disable_progress_bar()
    talks = [
        [{"role": "user", "content": form.format(it)}]
        for form, it in itertools.product(QUESTIONS, TOPICS)
    ]
    with ours(args, args.folder, "--weights", "f32") as own:

        def answer(talk: list[dict[str, str]]) -> str:
            body = {
                "model": "default",
                "messages": talk,
                "max_tokens": args.tokens,
                "temperature": 0,
            }
            return str(own.ask("/v1/chat/completions", body)["choices"][0]["message"]["content"])

        with ThreadPoolExecutor(len(talks)) as pool:
            together = list(pool.map(answer, talks))
        alone = [answer(talk) for talk in talks]
    tokenizer: Any = transformers.AutoTokenizer.from_pretrained(args.folder)
    model: Any = transformers.AutoModelForCausalLM.from_pretrained(args.folder, dtype=torch.float32)
    equal = 0
    for talk, *found in zip(talks, alone, together, strict=True):
        prompt = tokenizer.apply_chat_template(
            talk, add_generation_prompt=True, return_tensors="pt", return_dict=True
        )
        ids = model.generate(**prompt, max_new_tokens=args.tokens, do_sample=False)[
            0, prompt["input_ids"].shape[1] :
        ]
        expected = tokenizer.decode(
            ids, skip_special_tokens=True, clean_up_tokenization_spaces=False
        )
        if found == [expected] * 2:
            equal += 1
        else:
            print(f"{talk}\n  alone, and together: {found}\n  transformers: {expected!r}")
    print(
        f"{equal} of {len(talks)} answers of up to {args.tokens} tokens are equal, alone and together"
    )
    sys.exit(equal != len(talks))


def options() -> argparse.Namespace:
    def path(text: str) -> Path:
        return Path(text).resolve()

    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(required=True)
    for work in (speed, perplexity, answers):
        command = commands.add_parser(work.__name__)
        command.set_defaults(work=work)
        command.add_argument("cluster", type=path, help="the path of the program")
        command.add_argument("--threads", type=int, default=len(os.sched_getaffinity(0)))
        command.add_argument(
            "--cache", default="90MiB", help="default: what llama-server takes for SmolLM2-135M"
        )
        if work is answers:
            command.add_argument("folder", type=path, help="a chat model of Hugging Face")
            command.add_argument("--tokens", type=int, default=48)
            continue
        command.add_argument("llama", type=path, help="the folder with llama.cpp's programs")
        command.add_argument("--llama-flags", default="", help="such as '--flash-attn off'")
        if work is speed:
            command.add_argument("--rounds", type=int, default=5)
            command.add_argument(
                "--quick", action="store_true", help="one round with short answers"
            )
        else:
            command.add_argument("text", type=path)
            command.add_argument("--chunks", type=int, default=8)
        command.add_argument("models", type=path, nargs="+", help="GGUF files")
    return parser.parse_args()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    given = options()
    given.work(given)
