"""Cohort beside PyTorch DDP + gloo: the same models, data and steps, alternating, in one run.

Usage: PYTORCH_VENV/bin/python benches/train.py CLUSTER_BINARY PYTORCH_VENV [--rounds N] [--only gpt,smollm2,digits,fashion]
       [--shapes 1x1,1x2,2x1] [--steps N] [--precision bf16] [--avx2]
Cohort uses its default lanes. PyTorch runs with and without torch.compile, and the faster one counts.
A shape is ranks × threads. Each row ends with the peak memory and the time to the first step, for Cohort and for PyTorch.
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

import results

HERE = os.path.dirname(os.path.abspath(__file__))
ROOT = os.path.dirname(HERE)
FASHION = "/usr/share/datasets/fashion-mnist/train-images-idx3-ubyte.gz"
TARGETS = {"digits, 1 × 2": 2, "gpt, 1 × 2": 1.2, "gpt, 2 × 1": 1.2}
DEFAULT_LANES = 8
PEER_SETTINGS = {"eager": [], "compiled": ["--tuned"]}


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


def fastest_setting(runs_by_setting, rate):
    return max(runs_by_setting, key=lambda setting: statistics.median(run[rate] for run in runs_by_setting[setting]))


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    parser.add_argument("venv")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="gpt,smollm2,digits,fashion")
    parser.add_argument("--shapes", default="1x1,1x2,2x1")
    parser.add_argument("--steps", type=int, help="default: depends on the model")
    parser.add_argument("--precision", choices=["f32", "bf16"], default="f32", help="precision of matrix products; PyTorch uses autocast")
    parser.add_argument("--avx2", action="store_true", help="neither side uses AVX-512")
    args = parser.parse_args()
    if args.avx2:
        os.environ.update(COHORT_NO_AVX512="1", ATEN_CPU_CAPABILITY="avx2", MKL_ENABLE_INSTRUCTIONS="AVX2", ONEDNN_MAX_CPU_ISA="AVX2")
    with tempfile.TemporaryDirectory(prefix="cohort-bench-") as folder:
        compare(args, folder)
    results.finish()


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
    options = ["--precision", args.precision]
    for name in args.only.split(","):
        job, data, batch, steps, rate = cases[name]
        steps = args.steps or steps
        if not os.path.exists(data):
            sys.exit(f"`{data}` is not here: install Debian's package dataset-fashion-mnist")
        for ranks, threads in (map(int, shape.split("x")) for shape in args.shapes.split(",")):
            # digits and fashion keep one global batch; language models have as many samples on every rank.
            share = batch if rate == "tokens_per_second" else batch // ranks
            def run_ours(lanes):
                return ours(args.binary, job, ranks, threads, share, lanes, steps, f"resources.precision={args.precision}")

            def run_theirs(setting):
                return theirs(args.venv, name, data, ranks, threads, share, steps, *options, *PEER_SETTINGS[setting])

            # SmolLM2's batch on one rank has fewer samples than there are default lanes.
            lanes = min(DEFAULT_LANES, share * ranks)
            compares_lanes = (name, ranks) == ("digits", 2)
            a, two_lanes, peer_runs = [], [], {setting: [] for setting in PEER_SETTINGS}
            for _ in range(args.rounds):
                a.append(run_ours(lanes))
                if compares_lanes:
                    two_lanes.append(run_ours(2))
                for setting, runs in peer_runs.items():
                    runs.append(run_theirs(setting))
            peer = fastest_setting(peer_runs, rate)
            # Memory and start time are compared with eager PyTorch, which needs less of both.
            b = peer_runs["eager"]
            both = lambda key: [statistics.median(run[key] for run in runs) for runs in (a, b)]
            note = "{:.0f}/{:.0f} MB, {:.1f}/{:.1f} s".format(*(size / 1e6 for size in both("memory_bytes")), *both("start_to_first_step"))
            row = f"{name}, {ranks} × {threads}"
            results.ratio(row, [run[rate] for run in a], [run[rate] for run in peer_runs[peer]], rate.replace("_per_second", "/s"),
                          peer=f"{peer} PyTorch", target=TARGETS.get(row), note=note)
            if compares_lanes:
                results.ratio(f"{row}, 8 lanes", [run[rate] for run in a], [run[rate] for run in two_lanes], "samples/s", peer="2 lanes", target=0.95)
    # It shows whether the processor has instructions for bf16.
    print(f"\nCohort: {a[-1]['fingerprint']}. PyTorch: {' '.join(options)}")


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
