"""Cohort beside PyTorch DDP + gloo: the same models, data and steps, alternating, in one run.

Usage: PYTORCH_VENV/bin/python benches/train.py CLUSTER_BINARY PYTORCH_VENV [--rounds N] [--only gpt,smollm2,digits,fashion]
       [--precision bf16] [--tuned] [--avx2]
Prints a Markdown table of medians and ratios (Cohort / PyTorch; above 1 is faster than the peer).
"""

import argparse
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

HERE = os.path.dirname(os.path.abspath(__file__))
ROOT = os.path.dirname(HERE)
FASHION = "/usr/share/datasets/fashion-mnist/train-images-idx3-ubyte.gz"
# (ranks, threads per rank)
SHAPES = [(1, 1), (1, 2), (2, 1)]


def language_job(folder, name, text, settings):
    path = os.path.join(folder, f"{name}.toml")
    with open(path, "w") as file:
        file.write(f"""name = "{name}"
algorithm = "transformer"
[channels]
train = {{ uri = "file://{text}" }}
[hyperparameters]
sequence_length = 128
{settings}
[stop]
max_steps = 10
""")
    return path


def gpt_job(folder, text):
    return language_job(folder, "gpt", text, "layers = 6\nwidth = 384\nheads = 6")


def fine_tuning_job(binary, folder, text):
    """Starts from the weights of SmolLM2-135M, as the peer does."""
    import huggingface_hub
    source = huggingface_hub.snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=["*.json", "model.safetensors"])
    cluster = [binary, "--dir", os.path.join(folder, "cluster")]
    with subprocess.Popen([*cluster, "up", "--port", "0"], stdout=subprocess.PIPE) as up:
        try:
            up.stdout.readline()
            subprocess.run([*cluster, "import", source, "--name", "smollm2"], check=True, stdout=sys.stderr)
        finally:
            up.terminate()
    [model] = pathlib.Path(folder).rglob("model.json")
    return language_job(folder, "smollm2", text, f'[model]\nfrom = "{model.parent}"')


def text_file(folder):
    """Real text that every machine with these sources has: our own."""
    path = os.path.join(folder, "text.txt")
    with open(path, "wb") as out:
        for folder_path, folders, files in os.walk(ROOT):
            folders[:] = sorted(f for f in folders if f not in ("target", ".git", ".cohort"))
            for name in sorted(files):
                if name.endswith((".rs", ".md")):
                    with open(os.path.join(folder_path, name), "rb") as file:
                        out.write(file.read())
    return path


def ours(binary, job, ranks, threads, batch, lanes, steps, *settings):
    command = [binary, "bench", "train", job, "--json", "--steps", str(steps)]
    # One lane per rank is one forward pass of the whole batch, as the peer does it.
    for setting in (f"resources.ranks={ranks}", f"resources.threads_per_rank={threads}",
                    f"batch.global={batch * ranks}", f"batch.lanes={lanes}", *settings):
        command += ["--set", setting]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{command}: {done.stderr}")
    report = json.loads(done.stdout.splitlines()[-1])
    report["memory_bytes"] = report["memory_bytes_rank0"] * ranks
    # The peer does nothing between its steps, so what Cohort does there counts.
    for rate in ("samples_per_second", "tokens_per_second"):
        report[rate] *= 1 - report["between_steps"]
    return report


def theirs(venv, model, data, ranks, threads, batch, steps, *options):
    script = [os.path.join(HERE, "peer_train.py"), model, "--data", data, "--batch", str(batch),
              "--threads", str(threads), "--steps", str(steps), "--since", str(time.time()), *options]
    if ranks == 1:
        command = [f"{venv}/bin/python", *script]
    else:
        command = [f"{venv}/bin/torchrun", "--standalone", f"--nproc-per-node={ranks}", *script]
    environment = dict(os.environ, OMP_NUM_THREADS=str(threads))
    done = subprocess.run(command, capture_output=True, text=True, env=environment)
    if done.returncode:
        sys.exit(f"{command}: {done.stderr}")
    return json.loads([l for l in done.stdout.splitlines() if l.startswith("{")][-1])


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    parser.add_argument("venv")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="gpt,smollm2,digits,fashion")
    parser.add_argument("--precision", choices=["f32", "bf16"], default="f32", help="precision of matrix products; PyTorch uses autocast")
    parser.add_argument("--tuned", action="store_true", help="PyTorch uses torch.compile and channels_last")
    parser.add_argument("--avx2", action="store_true", help="neither side uses AVX-512")
    args = parser.parse_args()
    if args.avx2:
        os.environ.update(COHORT_NO_AVX512="1", ATEN_CPU_CAPABILITY="avx2", MKL_ENABLE_INSTRUCTIONS="AVX2", ONEDNN_MAX_CPU_ISA="AVX2")
    with tempfile.TemporaryDirectory(prefix="cohort-bench-") as folder:
        compare(args, folder)


def compare(args, folder):
    text = text_file(folder)
    # name: job, data for the peer, samples per rank, steps, what a sample rate is called
    cases = {
        "gpt": (gpt_job(folder, text), text, 8, 8, "tokens_per_second"),
        "digits": (f"{ROOT}/examples/digits/job.toml", f"{ROOT}/examples/digits/train.csv.gz", 64,
                   150, "samples_per_second"),
        "fashion": (f"{ROOT}/examples/fashion-mnist/job.toml", FASHION, 64, 60,
                    "samples_per_second"),
    }
    if "smollm2" in args.only:
        cases["smollm2"] = (fine_tuning_job(args.binary, folder, text), text, 4, 3, "tokens_per_second")
    options, fingerprint = ["--precision", args.precision] + ["--tuned"] * args.tuned, "did not run"
    print("| model | ranks × threads | Cohort /s | PyTorch /s | ratio (spread) | memory MB, "
          "Cohort / PyTorch | to first step s, Cohort / PyTorch |")
    print("|---|---|---|---|---|---|---|", flush=True)
    for name in args.only.split(","):
        job, data, batch, steps, rate = cases[name]
        if not os.path.exists(data):
            print(f"| {name} | SKIPPED: `{data}` is not here | | | | | |")
            continue
        for ranks, threads in SHAPES:
            # digits and fashion keep one global batch; language models have as many samples on every rank.
            share = batch if rate == "tokens_per_second" else batch // ranks
            a, b = [], []
            for _ in range(args.rounds):
                a.append(ours(args.binary, job, ranks, threads, share, ranks, steps, f"resources.precision={args.precision}"))
                b.append(theirs(args.venv, name, data, ranks, threads, share, steps, *options))
                print(f"{name}, {ranks} × {threads}: {a[-1][rate]:.0f} beside {b[-1][rate]:.0f}", file=sys.stderr)
            ratios = [x[rate] / y[rate] for x, y in zip(a, b)]
            middle = lambda runs, key: statistics.median(run[key] for run in runs)
            print(f"| {name} | {ranks} × {threads} | {middle(a, rate):.0f} | {middle(b, rate):.0f} "
                  f"| **{statistics.median(ratios):.2f}** ({min(ratios):.2f}–{max(ratios):.2f}) "
                  f"| {middle(a, 'memory_bytes') / 1e6:.0f} / {middle(b, 'memory_bytes') / 1e6:.0f} "
                  f"| {middle(a, 'start_to_first_step'):.2f} / "
                  f"{middle(b, 'start_to_first_step'):.2f} |", flush=True)
            fingerprint = a[-1]["fingerprint"]
    # It shows whether the processor has instructions for bf16.
    print(f"\nCohort: {fingerprint}. PyTorch: {' '.join(options)}")


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
