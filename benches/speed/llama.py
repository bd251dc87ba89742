"""Compares LLM serving with llama.cpp and transformers: speed, memory, responses and perplexity.

Usage: python benches/speed/llama.py speed CLUSTER LLAMA_BIN f32.gguf q4_0.gguf [--quick]
       python benches/speed/llama.py perplexity CLUSTER LLAMA_BIN TEXT *.gguf
       python benches/speed/llama.py answers CLUSTER FOLDER

`speed` needs numpy, and `answers` needs transformers and torch.

LLAMA_BIN is the folder with llama-server and llama-perplexity, built for this CPU. The two servers take turns with
the same file, threads, requests and cache size. Every prompt starts differently, so no prefix is ever reused.
"""

import argparse
import contextlib
import itertools
import math
import os
import shlex
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness.llm_servers import (
    Server,
    completion_request,
    extract_match,
    run_command,
    start_server,
    time_call,
)

ROOT = Path(__file__).resolve().parents[2]
# The number of concurrent requests, and the context length of each.
SLOTS = 8
CONTEXT_TOKENS = 512
# Lengths of a chat prompt, a long prompt, and a prompt that arrives under load.
SHORT_PROMPT_TOKENS = 32
LONG_PROMPT_TOKENS = 510
LATE_PROMPT_TOKENS = 128
TOPICS = ["rain", "a compiler", "the French Revolution", "chess", "17 times 23"]
QUESTIONS = [
    "Explain {} to a child.",
    "Write a poem about {}.",
    "List three facts about {}.",
    "Was ist {}? Übersetze.",
]


@contextlib.contextmanager
def start_cohort(args: argparse.Namespace, model: Path, *flags: str) -> Iterator[Server]:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "cluster.toml").write_text(
            f'[serve]\nthreads = {args.threads}\ncache_size = "{args.cache}"\n'
        )
        run_command([args.cluster, "import", model, "--name", "measured", *flags], folder)
        [model_file] = Path(folder).rglob("model.json")
        serve = [args.cluster, "--config", "cluster.toml", "serve", model_file.parent, "--listen"]
        with start_server(lambda port: [*serve, f"127.0.0.1:{port}"], folder) as server:
            yield server


@contextlib.contextmanager
def start_llama_cpp(
    args: argparse.Namespace, model: Path, extra_flags: str = ""
) -> Iterator[Server]:
    flags = f"-t {args.threads} -np {SLOTS} -c {SLOTS * CONTEXT_TOKENS} --no-cache-prompt --cache-ram 0 --host 127.0.0.1"
    command = [
        args.llama / "llama-server",
        "-m",
        model,
        *shlex.split(f"{flags} {args.llama_flags} {extra_flags}"),
    ]
    with (
        tempfile.TemporaryDirectory() as folder,
        start_server(lambda port: [*command, "--port", str(port)], folder) as server,
    ):
        yield server


def check_simd_support(args: argparse.Namespace) -> None:
    """Exits if llama.cpp was built without this CPU's vector instructions, which would make the comparison unfair."""
    with start_llama_cpp(args, args.models[0], "--verbose --no-warmup") as llama_server:
        build_info = extract_match(
            r"system_info: (.*)", llama_server.log.read_text(errors="replace")
        )
    cpu_flags = Path("/proc/cpuinfo").read_text().split()
    for flag, name in {"avx2": "AVX2", "avx512f": "AVX512", "asimddp": "DOTPROD"}.items():
        if flag in cpu_flags and f"{name} = 1" not in build_info:
            sys.exit(f"this llama.cpp was built without {name}: {build_info}")


def measure_memory_bandwidth(threads: int) -> float:
    """Returns the peak memory read bandwidth of `threads` threads, in bytes per second."""
    os.environ["OPENBLAS_NUM_THREADS"] = os.environ["MKL_NUM_THREADS"] = "1"
    import numpy

    # BLAS reads several rows side by side, which is faster than one stream.
    parts = [numpy.ones((16384 // threads, 16384), numpy.float32) for _ in range(threads)]
    row = parts[0][0].copy()
    with ThreadPoolExecutor(threads) as pool:
        times = [
            time_call(lambda: list(pool.map(lambda part: part @ row, parts))) for _ in range(8)
        ]
    return float(sum(part.nbytes for part in parts) / min(times))


def measure_round(
    server: Server, next_prompt: Callable[[int], list[int]], tokens: int
) -> dict[str, float]:
    """Measures each scenario once. The times include prompt processing and HTTP."""
    measurements = {
        "one conversation, tokens/s": tokens
        / time_call(lambda: server.complete(next_prompt(SHORT_PROMPT_TOKENS), tokens))
    }
    measurements["long prompt, tokens/s"] = LONG_PROMPT_TOKENS / time_call(
        lambda: server.complete(next_prompt(LONG_PROMPT_TOKENS), 1)
    )

    with ThreadPoolExecutor(SLOTS) as pool:
        prompts = [next_prompt(SHORT_PROMPT_TOKENS) for _ in range(SLOTS)]
        seconds = time_call(lambda: list(pool.map(server.complete, prompts, [tokens] * SLOTS)))
    measurements["eight at once, tokens/s"] = SLOTS * tokens / seconds

    with contextlib.ExitStack() as background_requests:
        for _ in range(SLOTS - 1):
            body = completion_request(
                next_prompt(SHORT_PROMPT_TOKENS), CONTEXT_TOKENS - 2 * SHORT_PROMPT_TOKENS
            ) | {"stream": True}
            background_requests.enter_context(server.open("/v1/completions", body)).readline()
        measurements["first token under load, ms"] = 1000 * time_call(
            lambda: server.complete(next_prompt(LATE_PROMPT_TOKENS), 1)
        )

    # The background requests must finish before the other server is measured.
    while is_busy(server):
        pass
    return measurements


def is_busy(server: Server) -> bool:
    def cpu_ticks() -> int:
        # The two fields are utime and stime.
        return sum(
            map(int, Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()[11:13])
        )

    before = cpu_ticks()
    time.sleep(0.1)
    return cpu_ticks() > before + 1


def stolen_seconds() -> float:
    """Returns the CPU steal time, which the hypervisor has taken from this virtual machine."""
    return int(Path("/proc/stat").read_text().split()[8]) / os.sysconf("SC_CLK_TCK")


def unique_prompt_source(text: list[int]) -> Callable[[int], list[int]]:
    # Keep one start position for each distinct four-token prefix.
    starts = iter(
        {
            tuple(text[start : start + 4]): start for start in range(len(text) - LONG_PROMPT_TOKENS)
        }.values()
    )
    return lambda length: text[next(starts) :][:length]


def speed(args: argparse.Namespace) -> None:
    rounds, tokens = (1, 32) if args.quick else (args.rounds, 128)
    check_simd_support(args)
    memory_bandwidth = measure_memory_bandwidth(args.threads)

    for model in args.models:
        with (
            start_cohort(args, model) as cohort_server,
            start_llama_cpp(args, model) as llama_server,
        ):
            text = llama_server.tokens((ROOT / "LICENSE-APACHE").read_text())
            # Each entry is (server, prompt source, results of each round).
            contenders: list[tuple[Server, Callable[[int], list[int]], list[dict[str, float]]]]
            contenders = [
                (server, unique_prompt_source(text), []) for server in (cohort_server, llama_server)
            ]
            for server, next_prompt, _ in contenders:
                server.complete(next_prompt(LATE_PROMPT_TOKENS), 4)

            started_at = time.perf_counter()
            steal_time = stolen_seconds()
            for number in range(rounds):
                for server, next_prompt, round_results in contenders[:: -1 if number % 2 else 1]:
                    round_results.append(measure_round(server, next_prompt, tokens))
            steal_time = (
                (stolen_seconds() - steal_time) / (time.perf_counter() - started_at) / args.threads
            )
            memory = [it.peak_mib() for it in (cohort_server, llama_server)]
            weight_bytes = llama_server.ask("/v1/models")["data"][0]["meta"]["size"]

        for scenario in contenders[0][2][0]:
            cohort_values, llama_values = (
                [it[scenario] for it in round_results] for *_, round_results in contenders
            )
            (name, unit), note = scenario.split(", "), ""
            if name == "one conversation":
                # Each generated token reads all weights once.
                share = statistics.median(cohort_values) * weight_bytes / memory_bandwidth
                note = f"{100 * share:.0f} % of {memory_bandwidth / 1e9:.0f} GB/s"
            elif name == "eight at once":
                note = "{:.0f}/{:.0f} MiB".format(*memory)
            results.ratio(
                f"{model.stem}, {name}",
                cohort_values,
                llama_values,
                unit,
                peer="llama.cpp",
                note=note,
            )

        if steal_time > 0.02:
            print(f"warning: the host took {steal_time:.0%} of the processors' time; measure again")
    results.finish()


def perplexity(args: argparse.Namespace) -> None:
    """Compares perplexity by llama-perplexity's method: split the text into chunks and score the second half of
    each.
    """
    with start_llama_cpp(args, args.models[0]) as llama_server:
        prefix_tokens = llama_server.tokens("", special=True)
        text = llama_server.tokens(args.text.read_text()[:200_000], special=True)

    chunks = [
        prefix_tokens + text[index * CONTEXT_TOKENS :][len(prefix_tokens) : CONTEXT_TOKENS]
        for index in range(args.chunks)
    ]
    if len(chunks[-1]) < CONTEXT_TOKENS:
        sys.exit(f"{args.text} has {len(text)} tokens, expected {args.chunks * CONTEXT_TOKENS}")

    print(
        f"{args.chunks * (CONTEXT_TOKENS // 2 - 1)} tokens count\n{'':20} {'cluster':>10} {'llama.cpp':>10} {'ratio':>7}"
    )
    for model in args.models:
        with start_cohort(args, model) as cohort_server:
            bodies = [
                completion_request(chunk, 0) | {"echo": True, "logprobs": 0} for chunk in chunks
            ]
            scores = [
                cohort_server.ask("/v1/completions", body)["choices"][0]["logprobs"][
                    "token_logprobs"
                ]
                for body in bodies
            ]
        cohort_perplexity = math.exp(
            -statistics.mean(
                x for chunk in scores for x in chunk[CONTEXT_TOKENS // 2 + 1 : CONTEXT_TOKENS]
            )
        )

        flags = f"-t {args.threads} -c {CONTEXT_TOKENS} -b {CONTEXT_TOKENS} --chunks {args.chunks} --no-escape {args.llama_flags}"
        output = run_command(
            [args.llama / "llama-perplexity", "-m", model, "-f", args.text, *shlex.split(flags)]
        )
        expected = float(extract_match(r"PPL = ([\d.]+)", output))
        print(
            f"{model.name:20} {cohort_perplexity:10.3f} {expected:10.3f} {cohort_perplexity / expected:7.4f}",
            flush=True,
        )


def answers(args: argparse.Namespace) -> None:
    """Generates greedy responses to 20 questions, sequentially and concurrently. Fails if any differs from
    transformers.
    """
    os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
    import torch
    import transformers

    torch.set_num_threads(args.threads)
    transformers.logging.disable_progress_bar()

    conversations = [
        [{"role": "user", "content": template.format(it)}]
        for template, it in itertools.product(QUESTIONS, TOPICS)
    ]
    with start_cohort(args, args.folder, "--weights", "f32") as cohort_server:

        def generate_response(conversation: list[dict[str, str]]) -> str:
            body = {
                "model": "default",
                "messages": conversation,
                "max_tokens": args.tokens,
                "temperature": 0,
            }
            return str(
                cohort_server.ask("/v1/chat/completions", body)["choices"][0]["message"]["content"]
            )

        with ThreadPoolExecutor(len(conversations)) as pool:
            batched_responses = list(pool.map(generate_response, conversations))
        sequential_responses = [generate_response(conversation) for conversation in conversations]

    tokenizer: Any = transformers.AutoTokenizer.from_pretrained(args.folder)
    model: Any = transformers.AutoModelForCausalLM.from_pretrained(args.folder, dtype=torch.float32)
    matching_count = 0
    for conversation, *responses in zip(
        conversations, sequential_responses, batched_responses, strict=True
    ):
        prompt = tokenizer.apply_chat_template(
            conversation, add_generation_prompt=True, return_tensors="pt", return_dict=True
        )
        ids = model.generate(**prompt, max_new_tokens=args.tokens, do_sample=False)[
            0, prompt["input_ids"].shape[1] :
        ]
        expected = tokenizer.decode(
            ids, skip_special_tokens=True, clean_up_tokenization_spaces=False
        )
        if responses == [expected] * 2:
            matching_count += 1
        else:
            print(
                f"{conversation}\n  alone, and together: {responses}\n  transformers: {expected!r}"
            )

    print(
        f"{matching_count} of {len(conversations)} answers of up to {args.tokens} tokens are equal, alone and together"
    )
    sys.exit(matching_count != len(conversations))


def parse_args() -> argparse.Namespace:
    def absolute_path(text: str) -> Path:
        return Path(text).resolve()

    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )

    commands = parser.add_subparsers(required=True)
    for subcommand in (speed, perplexity, answers):
        command = commands.add_parser(subcommand.__name__)
        command.set_defaults(work=subcommand)
        command.add_argument("cluster", type=absolute_path, help="the path of the program")
        command.add_argument("--threads", type=int, default=len(os.sched_getaffinity(0)))
        command.add_argument(
            "--cache", default="90MiB", help="default: what llama-server takes for SmolLM2-135M"
        )
        if subcommand is answers:
            command.add_argument("folder", type=absolute_path, help="a chat model of Hugging Face")
            command.add_argument("--tokens", type=int, default=48)
            continue
        command.add_argument(
            "llama", type=absolute_path, help="the folder with llama.cpp's programs"
        )
        command.add_argument("--llama-flags", default="", help="such as '--flash-attn off'")
        if subcommand is speed:
            command.add_argument("--rounds", type=int, default=5)
            command.add_argument(
                "--quick", action="store_true", help="one round with short answers"
            )
        else:
            command.add_argument("text", type=absolute_path)
            command.add_argument("--chunks", type=int, default=8)
        command.add_argument("models", type=absolute_path, nargs="+", help="GGUF files")
    return parser.parse_args()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    parsed_args = parse_args()
    parsed_args.work(parsed_args)
