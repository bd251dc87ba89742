"""The measurements of gpu.sh, which installs what they need. Each prints Markdown, and its progress to stderr.

If a peer fails, Cohort is still measured, and the exit code is 1.
"""

import argparse
import contextlib
import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from kills import ranks_of
from llama import Server, completion, run, started, timed
from results import spread
from train import ours, text_file

JOB = """name = "gpt2"
algorithm = "transformer"
channels = {{ train = {{ uri = "file://text.txt" }} }}
batch = {{ global = {batch}, lanes = 1, microbatch = {batch} }}
resources = {{ device = "cuda", precision = "{precision}", ranks = 1 }}
evaluate = {{ every_steps = 0 }}
stop = {{ max_steps = 20 }}
[hyperparameters]
learning_rate = 3e-4
tied = true
{shape}
"""
GPT2 = {"layers": 12, "width": 768, "heads": 12, "sequence_length": 1024, "vocabulary": 50257}
TINY = {"layers": 1, "width": 64, "heads": 1, "sequence_length": 16, "vocabulary": 256}
AT_ONCE = [1, 8, 32]
# Why peers have not run.
failures: list[str] = []


def write_job(args: argparse.Namespace) -> Path:
    text_file(args.folder)
    shape = "\n".join(f"{name} = {value}" for name, value in args.shape.items())
    job = Path(args.folder, "job.toml")
    job.write_text(JOB.format(batch=args.batch, precision=args.precision, shape=shape))
    return job


@contextlib.contextmanager
def may_fail(name: str) -> Iterator[None]:
    try:
        yield
    except (SystemExit, OSError) as error:
        failures.append(name)
        lines = str(error).strip().splitlines()
        print(*lines, sep="\n", file=sys.stderr)
        # Python's launchers end with a summary that hides the cause.
        causes = list(dict.fromkeys(line for line in lines if "Error" in line))[:5] or lines[-5:]
        print(f"**{name} has failed:**\n\n```", *(it[-400:] for it in causes), "```\n", sep="\n")


def in_turns(label: str, sides: dict[str, Callable[[], float]], rounds: int) -> str:
    """A row with the rate of each side, and Cohort's ratio to each other one."""
    rates: dict[str, list[float]] = {name: [] for name in sides}
    for number in range(rounds):
        for name in list(sides)[:: -1 if number % 2 else 1]:
            if name not in failures:
                with contextlib.nullcontext() if name == "Cohort" else may_fail(name):
                    rates[name].append(sides[name]())
                    print(f"{label}: {name}, {rates[name][-1]:.0f} tokens/s", file=sys.stderr)
    own = rates.pop("Cohort")
    cells = [label, spread(own)]
    for other in rates.values():
        ratios = [a / b for a, b in zip(own, other, strict=False)]
        cells += [spread(other), spread(ratios)] if other else ["not run", ""]
    return f"| {' | '.join(cells)} |"


@contextlib.contextmanager
def table(*header: str) -> Iterator[list[str]]:
    """Prints the rows at the end, also if a later one fails."""
    rows = [f"| {' | '.join(header)} |", "|---" * len(header) + "|"]
    try:
        yield rows
    finally:
        print(*rows, "", sep="\n")


def train(args: argparse.Namespace) -> None:
    job, versions = write_job(args), {}
    steps = 3 if args.stand_ins else 30 if args.precision == "bf16" else 8

    def own(ranks: int) -> float:
        found = ours(args.cluster, job, ranks, 1, args.batch, ranks, steps)
        versions["Cohort"] = found["fingerprint"]
        return float(found["tokens_per_second"])

    def peer(ranks: int, *flags: str) -> float:
        command = [args.pytorch / "bin/python", "-m", "torch.distributed.run", "--standalone"]
        command += ["--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
        command += [Path(__file__).with_name("peer_gpt2.py"), job, f"--steps={steps}", *flags]
        lines = run([*command, "--device", "cpu" if args.stand_ins else "cuda"]).splitlines()
        found = json.loads(next(line for line in lines if line.startswith('{"tokens')))
        versions["PyTorch"] = found["version"]
        return float(found["tokens_per_second"])

    print(
        f"{args.name} in {args.precision}, {args.batch} × {args.shape['sequence_length']} tokens "
        f"per GPU and step; {args.rounds} × {steps} steps. The tokens are the bytes of a text.\n"
        "PyTorch uses SDPA, fused AdamW, DDP, a padded vocabulary and, for bf16, autocast.\n"
    )
    with table("GPUs", "Cohort, tokens/s", "PyTorch", "ratio", "`torch.compile`", "ratio") as rows:
        for ranks in sorted({1, args.gpus}):
            sides: dict[str, Callable[[], float]] = {
                "Cohort": partial(own, ranks),
                "PyTorch": partial(peer, ranks),
                "`torch.compile`": partial(peer, ranks, "--compile"),
            }
            rows.append(in_turns(str(ranks), sides, args.rounds))
    print(*(f"- {name}: `{version}`" for name, version in versions.items()), sep="\n")


def kill(args: argparse.Namespace) -> None:
    job, ranks = write_job(args), min(args.gpus, 2)
    # The job must outlast the writing of its first checkpoint, on any GPU.
    seconds = ours(args.cluster, job, ranks, 1, args.batch, ranks, 3)["step_median"]
    steps = max(12, round((4 if args.stand_ins else 40) / seconds))
    settings = [f"resources.ranks={ranks}", f"batch.lanes={ranks}", f"stop.max_steps={steps}"]
    settings += [f"batch.global={ranks * args.batch}", f"checkpoint.every_steps={steps // 4}"]
    digests = set()
    print(f"{args.name} in {args.precision}, {steps} steps on {ranks} of the GPUs.\n")
    with table("job", "first loss", "last loss", "SHA-256 of the weights") as rows:
        for name in ("undisturbed", "killed"):
            print(f"{name}: {steps} steps", file=sys.stderr)
            command = [args.cluster, "--json", "--dir", args.folder / name, "submit", job]
            command += ["--local", *(f"--set={setting}" for setting in settings)]
            losses, label, event = {}, name, {}
            with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
                for event in map(json.loads, process.stdout or []):
                    if event.get("event") == "step":
                        losses[event["step"]] = event["loss"]
                    if event.get("event") == "checkpoint" and label == "killed":
                        for victim in ranks_of(process.pid)[-1:]:
                            os.kill(victim, signal.SIGKILL)
                            label = f"a rank killed after step {max(losses)}"
            if process.returncode:
                sys.exit(f"the {name} job has failed: {event}")
            if name == "killed" and event["generation"] < 2:
                sys.exit("the job has ended before a rank could be killed")
            digests.add(event["sha256"])
            first, last = losses[min(losses)], losses[max(losses)]
            rows.append(f"| {label} | {first:.4f} | {last:.4f} | `{event['sha256'][:16]}` |")
    if len(digests) > 1:
        sys.exit("the weights differ")
    print("The weights have the same bits.")


def stored_model(args: argparse.Namespace) -> Path:
    folder, source = args.folder / "served", args.model
    if not source:
        # A public model would take hours behind the stand-ins.
        trained, source = args.folder / "trained", str(args.folder / "exported")
        command = [args.cluster, "--dir", trained, "submit", write_job(args), "--local"]
        run([*command, "--set=hyperparameters.family=llama"])
        model = next(trained.rglob("model.json")).parent
        run([args.cluster, "export", model, "--format=safetensors", "--output", source])
    print(f"importing {source}", file=sys.stderr)
    address = source if os.path.isdir(source) else f"hf://{source}"
    run([args.cluster, "--dir", folder, "import", address, "--name=served", "--weights=bf16"])
    return Path(next(folder.rglob("model.json")).parent)


def vllm(args: argparse.Namespace) -> contextlib.AbstractContextManager[Server]:
    # Its workers listen on VLLM_HOST_IP. Greedy texts do not need the sampler, which would be compiled first.
    variables = ["VLLM_NO_USAGE_STATS=1", "VLLM_HOST_IP=127.0.0.1", "VLLM_USE_FLASHINFER_SAMPLER=0"]
    command = ["env", *variables, f"PATH={args.vllm}/bin:{os.environ['PATH']}"]
    command += [f"{args.vllm}/bin/vllm", "serve", args.model, "--served-model-name=default"]
    command += ["--max-model-len=1024", "--gpu-memory-utilization=0.45", "--host=127.0.0.1"]
    # Like Cohort's requests, its own should get no penalty from the model's files.
    command += ["--generation-config=vllm"]
    (args.folder / "vllm").mkdir()
    print("starting vLLM, which takes some minutes", file=sys.stderr)
    return started(lambda port: [*command, f"--port={port}"], args.folder / "vllm")


def serve(args: argparse.Namespace) -> None:
    model, length = stored_model(args), 4 if args.stand_ins else 128
    draw = random.Random(1)

    def prompts(texts: int, tokens: int) -> list[list[int]]:
        """Every vocabulary has these tokens. No prefix repeats, so no cache helps."""
        return [draw.choices(range(32, 256), k=tokens) for _ in range(texts)]

    def rate(server: Server, texts: int) -> float:
        given, complete = prompts(texts, length), partial(server.complete, tokens=length)
        return texts * length / timed(lambda: list(pool.map(complete, given)))

    def equal(server: Server) -> int:
        def write(prompt: list[int]) -> list[str]:
            answer = server.ask(
                "/v1/completions", completion(prompt, length // 2) | {"logprobs": 1}
            )
            return list(answer["choices"][0]["logprobs"]["tokens"])

        # Less than a page of the cache, so the second request computes its prompt again.
        given = prompts(AT_ONCE[-1], min(length, 12))
        together = list(pool.map(write, given))
        return sum(write(prompt) == tokens for prompt, tokens in zip(given, together, strict=True))

    print(
        f"{args.model or 'A tiny Llama'} in 16 bits, with both servers on the first GPU; rounds: "
        f"{args.rounds}. A text has a prompt of {length} random tokens,\nand gets {length} more. "
        "The rates count those, and the times include the prompts and HTTP.\n"
    )
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(AT_ONCE[-1]) as pool:
        servers = {}
        if args.stand_ins:
            print("vLLM was skipped, because it needs a GPU. Its packages were only resolved.\n")
        else:
            signal.signal(signal.SIGALRM, lambda *_: sys.exit("not ready after six minutes"))
            signal.alarm(360)
            with may_fail("vLLM"):
                peer = stack.enter_context(vllm(args))
                print(f"vLLM has the version {peer.ask('/version')['version']}.\n")
                rate(peer, AT_ONCE[-1])
                servers["vLLM"] = peer
            signal.alarm(0)
        # Room for the keys and values of all texts.
        (args.folder / "cluster.toml").write_text('[serve]\ncache_size = "4GiB"\n')
        command = [args.cluster, "--config=cluster.toml", "serve", model, "--gpu", "--listen"]
        own = stack.enter_context(
            started(lambda port: [*command, f"127.0.0.1:{port}"], args.folder)
        )
        rate(own, AT_ONCE[-1])
        servers = {"Cohort": own} | servers
        peers = ["vLLM", "ratio"] * ("vLLM" in servers)
        with table("texts at once", "Cohort, tokens/s", *peers) as rows:
            for texts in AT_ONCE:
                sides: dict[str, Callable[[], float]]
                sides = {name: partial(rate, server, texts) for name, server in servers.items()}
                rows.append(in_turns(str(texts), sides, args.rounds))
        same = {}
        for name, server in servers.items():
            with may_fail(name):
                same[name] = equal(server)
                share = f"{same[name]} of {AT_ONCE[-1]} texts"
                print(f"- {name}: {share} get the same tokens alone and in a batch.")
    if same.get("Cohort") != AT_ONCE[-1]:
        sys.exit("Cohort has not written the same tokens alone and in a batch")


def main() -> None:
    parts = {part.__name__: part for part in (train, kill, serve)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=parts)
    for name in ("--cluster", "--pytorch", "--vllm", "--folder"):
        parser.add_argument(name, type=Path, required=True)
    parser.add_argument("--model", required=True)
    parser.add_argument("--gpus", type=int, required=True)
    parser.add_argument("--precision", required=True)
    parser.add_argument("--stand-ins", action="store_true")
    args = parser.parse_args()
    sizes = ("A tiny GPT", TINY, 1, 1) if args.stand_ins else ("GPT-2 124M", GPT2, 8, 3)
    args.name, args.shape, args.batch, args.rounds = sizes
    # At the time limit, the rows that are finished are still printed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):
        parts[args.part](args)
        sys.exit(f"without results of {' and '.join(failures)}" if failures else 0)
    sys.exit("stopped")


if __name__ == "__main__":
    main()
