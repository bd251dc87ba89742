"""The GPU benchmarks run by gpu.sh, which installs their dependencies.

Each prints Markdown to stdout and progress to stderr. If a baseline fails, Cohort is still measured and the exit
code is 1.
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

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.llm_servers import Server, completion_request, run_command, start_server, time_call
from kills import ranks_of
from results import format_spread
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
CONCURRENCY_LEVELS = [1, 8, 32]
# The names of the tools that have failed.
failures: list[str] = []


def write_job(args: argparse.Namespace) -> Path:
    text_file(args.folder)
    shape = "\n".join(f"{name} = {value}" for name, value in args.shape.items())
    job = Path(args.folder, "job.toml")
    job.write_text(JOB.format(batch=args.batch, precision=args.precision, shape=shape))
    return job


@contextlib.contextmanager
def report_failure(name: str) -> Iterator[None]:
    try:
        yield
    except (SystemExit, OSError) as error:
        failures.append(name)
        lines = str(error).strip().splitlines()
        print(*lines, sep="\n", file=sys.stderr)
        # Python launchers finish with a summary that hides the cause, so look for the error lines.
        causes = list(dict.fromkeys(line for line in lines if "Error" in line))[:5] or lines[-5:]
        print(f"**{name} has failed:**\n\n```", *(it[-400:] for it in causes), "```\n", sep="\n")


def compare_alternating(label: str, tools: dict[str, Callable[[], float]], rounds: int) -> str:
    """Runs the tools alternately. Returns a table row with their rates and Cohort's ratio to each baseline."""
    rates: dict[str, list[float]] = {name: [] for name in tools}
    for round_index in range(rounds):
        for name in list(tools)[:: -1 if round_index % 2 else 1]:
            if name not in failures:
                with contextlib.nullcontext() if name == "Cohort" else report_failure(name):
                    rates[name].append(tools[name]())
                    print(f"{label}: {name}, {rates[name][-1]:.0f} tokens/s", file=sys.stderr)

    cohort_rates = rates.pop("Cohort")
    cells = [label, format_spread(cohort_rates)]
    for baseline_rates in rates.values():
        ratios = [a / b for a, b in zip(cohort_rates, baseline_rates, strict=False)]
        cells += (
            [format_spread(baseline_rates), format_spread(ratios)]
            if baseline_rates
            else ["not run", ""]
        )
    return f"| {' | '.join(cells)} |"


@contextlib.contextmanager
def markdown_table(*header: str) -> Iterator[list[str]]:
    """Yields a list of table rows and prints it on exit, even after an error."""
    rows = [f"| {' | '.join(header)} |", "|---" * len(header) + "|"]
    try:
        yield rows
    finally:
        print(*rows, "", sep="\n")


def train(args: argparse.Namespace) -> None:
    job = write_job(args)
    versions = {}
    steps = 3 if args.stand_ins else 30 if args.precision == "bf16" else 8

    def cohort_rate(ranks: int) -> float:
        # `ours` trains with Cohort and returns its speed report.
        report = ours(args.cluster, job, ranks, 1, args.batch, ranks, steps)
        versions["Cohort"] = report["fingerprint"]
        return float(report["tokens_per_second"])

    def pytorch_rate(ranks: int, *flags: str) -> float:
        command = [args.pytorch / "bin/python", "-m", "torch.distributed.run", "--standalone"]
        command += ["--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
        command += [
            Path(__file__).resolve().parents[1] / "peers/peer_gpt2.py",
            job,
            f"--steps={steps}",
            *flags,
        ]
        lines = run_command(
            [*command, "--device", "cpu" if args.stand_ins else "cuda"]
        ).splitlines()
        report = json.loads(next(line for line in lines if line.startswith('{"tokens')))
        versions["PyTorch"] = report["version"]
        return float(report["tokens_per_second"])

    print(
        f"{args.name} in {args.precision}, {args.batch} × {args.shape['sequence_length']} tokens "
        f"per GPU and step; {args.rounds} × {steps} steps. The tokens are the bytes of a text.\n"
        "PyTorch uses SDPA, fused AdamW, DDP, a padded vocabulary and, for bf16, autocast.\n"
    )
    with markdown_table(
        "GPUs", "Cohort, tokens/s", "PyTorch", "ratio", "`torch.compile`", "ratio"
    ) as rows:
        for ranks in sorted({1, args.gpus}):
            tools: dict[str, Callable[[], float]] = {
                "Cohort": partial(cohort_rate, ranks),
                "PyTorch": partial(pytorch_rate, ranks),
                "`torch.compile`": partial(pytorch_rate, ranks, "--compile"),
            }
            rows.append(compare_alternating(str(ranks), tools, args.rounds))
    print(*(f"- {name}: `{version}`" for name, version in versions.items()), sep="\n")


def kill(args: argparse.Namespace) -> None:
    job = write_job(args)
    ranks = min(args.gpus, 2)
    # The job must outlast the writing of its first checkpoint, on any GPU.
    seconds = ours(args.cluster, job, ranks, 1, args.batch, ranks, 3)["step_median"]
    steps = max(12, round((4 if args.stand_ins else 40) / seconds))
    settings = [f"resources.ranks={ranks}", f"batch.lanes={ranks}", f"stop.max_steps={steps}"]
    settings += [f"batch.global={ranks * args.batch}", f"checkpoint.every_steps={steps // 4}"]

    digests = set()
    print(f"{args.name} in {args.precision}, {steps} steps on {ranks} of the GPUs.\n")
    with markdown_table("job", "first loss", "last loss", "SHA-256 of the weights") as rows:
        for name in ("undisturbed", "killed"):
            print(f"{name}: {steps} steps", file=sys.stderr)
            command = [args.cluster, "--json", "--dir", args.folder / name, "submit", job]
            command += ["--local", *(f"--set={setting}" for setting in settings)]
            losses = {}
            label = name
            event = {}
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
            # The generation starts at 1 and increases when the ranks restart.
            if name == "killed" and event["generation"] < 2:
                sys.exit("the job has ended before a rank could be killed")

            digests.add(event["sha256"])
            first_loss = losses[min(losses)]
            last_loss = losses[max(losses)]
            rows.append(
                f"| {label} | {first_loss:.4f} | {last_loss:.4f} | `{event['sha256'][:16]}` |"
            )

    if len(digests) > 1:
        sys.exit("the weights differ")
    print("The weights have the same bits.")


def import_model(args: argparse.Namespace) -> Path:
    folder = args.folder / "served"
    source = args.model
    if not source:
        # A public model would take hours on the mock CUDA libraries, so train a tiny one.
        training_dir = args.folder / "trained"
        source = str(args.folder / "exported")
        command = [args.cluster, "--dir", training_dir, "submit", write_job(args), "--local"]
        run_command([*command, "--set=hyperparameters.family=llama"])
        model = next(training_dir.rglob("model.json")).parent
        run_command([args.cluster, "export", model, "--format=safetensors", "--output", source])

    print(f"importing {source}", file=sys.stderr)
    uri = source if os.path.isdir(source) else f"hf://{source}"
    run_command([args.cluster, "--dir", folder, "import", uri, "--name=served", "--weights=bf16"])
    return Path(next(folder.rglob("model.json")).parent)


def vllm(args: argparse.Namespace) -> contextlib.AbstractContextManager[Server]:
    # vLLM's workers listen on VLLM_HOST_IP. Greedy decoding does not need the FlashInfer sampler, which would have
    # to be compiled.
    env_vars = ["VLLM_NO_USAGE_STATS=1", "VLLM_HOST_IP=127.0.0.1", "VLLM_USE_FLASHINFER_SAMPLER=0"]
    command = ["env", *env_vars, f"PATH={args.vllm}/bin:{os.environ['PATH']}"]
    command += [f"{args.vllm}/bin/vllm", "serve", args.model, "--served-model-name=default"]
    command += ["--max-model-len=1024", "--gpu-memory-utilization=0.45", "--host=127.0.0.1"]
    # Ignore penalties in the model's generation config, as Cohort's requests do.
    command += ["--generation-config=vllm"]

    (args.folder / "vllm").mkdir()
    print("starting vLLM, which takes some minutes", file=sys.stderr)
    return start_server(lambda port: [*command, f"--port={port}"], args.folder / "vllm")


def serve(args: argparse.Namespace) -> None:
    model = import_model(args)
    length = 4 if args.stand_ins else 128
    rng = random.Random(1)

    def random_prompts(concurrency: int, tokens: int) -> list[list[int]]:
        """Returns random prompts that are valid in any vocabulary and gain nothing from prefix caching."""
        return [rng.choices(range(32, 256), k=tokens) for _ in range(concurrency)]

    def measure_rate(server: Server, concurrency: int) -> float:
        batch = random_prompts(concurrency, length)
        complete = partial(server.complete, tokens=length)
        return concurrency * length / time_call(lambda: list(pool.map(complete, batch)))

    def count_batch_invariant(server: Server) -> int:
        def generate(prompt: list[int]) -> list[str]:
            response = server.ask(
                "/v1/completions", completion_request(prompt, length // 2) | {"logprobs": 1}
            )
            return list(response["choices"][0]["logprobs"]["tokens"])

        # The prompts are shorter than a KV cache page and therefore are not cached. Sending a prompt again
        # recomputes it.
        batch = random_prompts(CONCURRENCY_LEVELS[-1], min(length, 12))
        batched_outputs = list(pool.map(generate, batch))
        return sum(
            generate(prompt) == tokens
            for prompt, tokens in zip(batch, batched_outputs, strict=True)
        )

    print(
        f"{args.model or 'A tiny Llama'} in 16 bits, with both servers on the first GPU; rounds: "
        f"{args.rounds}. A text has a prompt of {length} random tokens,\nand gets {length} more. "
        "The rates count those, and the times include the prompts and HTTP.\n"
    )
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(CONCURRENCY_LEVELS[-1]) as pool:
        servers = {}
        if args.stand_ins:
            print("vLLM was skipped, because it needs a GPU. Its packages were only resolved.\n")
        else:
            signal.signal(signal.SIGALRM, lambda *_: sys.exit("not ready after six minutes"))
            signal.alarm(360)
            with report_failure("vLLM"):
                vllm_server = stack.enter_context(vllm(args))
                print(f"vLLM has the version {vllm_server.ask('/version')['version']}.\n")
                measure_rate(vllm_server, CONCURRENCY_LEVELS[-1])
                servers["vLLM"] = vllm_server
            signal.alarm(0)

        # Size the KV cache to hold all concurrent sequences.
        (args.folder / "cluster.toml").write_text('[serve]\ncache_size = "4GiB"\n')
        command = [args.cluster, "--config=cluster.toml", "serve", model, "--gpu", "--listen"]
        cohort_server = stack.enter_context(
            start_server(lambda port: [*command, f"127.0.0.1:{port}"], args.folder)
        )
        measure_rate(cohort_server, CONCURRENCY_LEVELS[-1])

        servers = {"Cohort": cohort_server} | servers
        baseline_columns = ["vLLM", "ratio"] * ("vLLM" in servers)
        with markdown_table("texts at once", "Cohort, tokens/s", *baseline_columns) as rows:
            for concurrency in CONCURRENCY_LEVELS:
                tools: dict[str, Callable[[], float]]
                tools = {
                    name: partial(measure_rate, server, concurrency)
                    for name, server in servers.items()
                }
                rows.append(compare_alternating(str(concurrency), tools, args.rounds))

        invariant_counts = {}
        for name, server in servers.items():
            with report_failure(name):
                invariant_counts[name] = count_batch_invariant(server)
                share = f"{invariant_counts[name]} of {CONCURRENCY_LEVELS[-1]} texts"
                print(f"- {name}: {share} get the same tokens alone and in a batch.")

    if invariant_counts.get("Cohort") != CONCURRENCY_LEVELS[-1]:
        sys.exit("Cohort has not written the same tokens alone and in a batch")


@contextlib.contextmanager
def running_cluster(args: argparse.Namespace) -> Iterator[list[str]]:
    """Starts a cluster in the folder of `import_model`, and yields the start of its commands."""
    cluster = [str(args.cluster), "--dir", str(args.folder / "served")]
    command = [*cluster, "--json", "up", "--port=0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            if not any(json.loads(line).get("event") == "up" for line in process.stdout or ()):
                sys.exit("the cluster did not start")
            yield cluster
        finally:
            process.terminate()


def deploy(args: argparse.Namespace) -> None:
    """Deploys through Cohort's vLLM backend, with the packages that Cohort chooses."""
    if args.stand_ins:
        print("Skipped, because vLLM needs a GPU.")
        return

    import_model(args)
    gpus = min(args.gpus, 2)
    with running_cluster(args) as cluster:
        command = [*cluster, "deploy", "served", "--engine=vllm", f"--gpus={gpus}"]
        # The command stops waiting after two minutes, while the replica keeps starting.
        while True:
            result = subprocess.run(command, check=False, capture_output=True, text=True)
            if "it continues until it is ready" not in result.stderr:
                break

        subprocess.run([*cluster, "logs", "served"], check=False, stdout=sys.stderr)
        if result.returncode:
            sys.exit(result.stderr)
        answer = run_command([*cluster, "predict", "served", "--text=The capital of France is"])

    print(f"With tensor parallelism {gpus}, the endpoint writes: {answer.strip()!r}")


def library(args: argparse.Namespace) -> None:
    """Trains a built-in algorithm with the PyTorch build that Cohort chooses."""
    if args.stand_ins:
        print("Skipped, because PyTorch cannot use the mock GPUs.")
        return

    # With an empty cache, the job's environment is the only one that has PyTorch.
    cache = args.folder / "cache"
    os.environ["XDG_CACHE_HOME"] = str(cache)
    with running_cluster(args) as cluster:
        run_command([*cluster, "example", "ipinsights"], args.folder)
        example = args.folder / "ipinsights"
        run_command(["uv", "run", "fetch.py", "networks"], example)
        submit = [*cluster, "submit", "ipinsights.toml", "--follow"]
        run_command([*submit, "--set=resources.device=cuda"], example)

    package = next(cache.glob("cohort/environments/*/lib/*/site-packages/torch"))
    probe = "import torch; torch.ones(8).cuda().sum().item(); print(torch.__version__)"
    version = run_command([package.parents[3] / "bin/python", "-c", probe]).strip()
    print(f"`ipinsights` has trained with PyTorch {version}, which computes on this GPU.")


def main() -> None:
    benchmarks = {part.__name__: part for part in (train, kill, serve, deploy, library)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=benchmarks)
    for name in ("--cluster", "--pytorch", "--vllm", "--folder"):
        parser.add_argument(name, type=Path, required=True)
    parser.add_argument("--model", required=True)
    parser.add_argument("--gpus", type=int, required=True)
    parser.add_argument("--precision", required=True)
    # Runs a tiny model on the mock CUDA libraries instead of a GPU.
    parser.add_argument("--stand-ins", action="store_true")
    args = parser.parse_args()

    sizes = ("A tiny GPT", TINY, 1, 1) if args.stand_ins else ("GPT-2 124M", GPT2, 8, 3)
    args.name, args.shape, args.batch, args.rounds = sizes

    # Treat SIGTERM like Ctrl-C, so that finished rows are still printed on a timeout.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):
        benchmarks[args.part](args)
        sys.exit(f"without results of {' and '.join(failures)}" if failures else 0)
    sys.exit("stopped")


if __name__ == "__main__":
    main()
