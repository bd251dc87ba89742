"""Checks that unmodified public training scripts survive two kills and finish near their undisturbed loss.

Usage: benches/faults/public_programs.py CLUSTER VENV --text FILE [--nanogpt FOLDER [--ported FILE]]
       [--transformers FOLDER --evaluate FOLDER] [--lightning FOLDER [--images FOLDER]]

The folders are checkouts, and are not modified. VENV needs PyTorch, torchvision, transformers, accelerate,
datasets, evaluate, scikit-learn, lightning and jsonargparse[signatures].

Each script runs undisturbed with three seeds, and once with kills using the first seed. Fails if the kills change
the final loss by more than the range across seeds, or if the script restarts from scratch.
"""

import argparse
import csv
import functools
import gzip
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from watched import ENVIRONMENT, processes_in_folder, signal_if_in_folder

TIMEOUT_SECONDS = 900
SEEDS = (1337, 1338, 1339)
# The points in training at which a process is killed.
KILL_FRACTIONS = (0.45, 0.75)


class PublicProgram(NamedTuple):
    # Extra flags for `cluster run`.
    flags: list[str]
    words: Callable[[int], list[str]]
    """Returns the script and its arguments for a seed."""
    progress: Callable[[Path], list[float]]
    """Returns the progress logged in a folder so far, as fractions of the whole training run."""
    loss: str
    """A pattern for the final loss."""


def progress_from_output(pattern: str, total: int) -> Callable[[Path], list[float]]:
    return lambda folder: [
        float(match) / total for match in re.findall(pattern, (folder / "output").read_text())
    ]


NANOGPT_OPTIONS = """--device=cpu --compile=False --dtype=float32 --n_layer=2 --n_head=2 --n_embd=64
    --block_size=32 --batch_size=8 --gradient_accumulation_steps=2 --dropout=0.1 --max_iters=1000
    --lr_decay_iters=1000 --eval_interval=100 --eval_iters=100 --always_save_checkpoint=True"""
# nanoGPT executes its settings files as Python. If RANK is set, it requires CUDA.
NANOGPT_SETTINGS = """os.environ.pop("RANK", None)
out_dir = os.environ["CLUSTER_CHECKPOINT_DIR"]
init_from = "resume" if os.path.exists(f"{out_dir}/ckpt.pt") else "scratch"
"""
# nanoGPT hard-codes the seed 1337, so patch `manual_seed`.
NANOGPT_SEED = "torch.manual_seed = lambda _, set_seed=torch.manual_seed: set_seed({seed})\n"


def nanogpt(args: argparse.Namespace, folder: Path, is_ported: bool = False) -> PublicProgram:
    shutil.copytree(args.nanogpt, folder, ignore=shutil.ignore_patterns(".git"), dirs_exist_ok=True)
    shutil.copy(args.text, folder / "data/shakespeare_char/input.txt")
    prepare = [args.python, "data/shakespeare_char/prepare.py"]
    subprocess.run(prepare, cwd=folder, check=True, stdout=subprocess.DEVNULL)

    def build_arguments(seed: int) -> list[str]:
        settings = "" if is_ported else NANOGPT_SETTINGS
        settings += NANOGPT_SEED.format(seed=seed) if seed != SEEDS[0] else ""
        (folder / "settings.py").write_text(settings)
        files = ["config/train_shakespeare_char.py", "settings.py"]
        return ["ported.py" if is_ported else "train.py", *files, *NANOGPT_OPTIONS.split()]

    if is_ported:
        shutil.copy(args.ported, folder / "ported.py")
    flags = [f"--ranks={2 if is_ported else 1}"]
    progress = progress_from_output(r"iter (\d+): loss", 1000)
    return PublicProgram(flags, build_arguments, progress, r"step 1000: .*val loss (\S+)")


RUN_CLM_OPTIONS = """--model_type gpt2 --tokenizer_name tokenizer --block_size 32 --do_train --do_eval
    --config_overrides n_layer=2,n_head=2,n_embd=64,n_positions=32,vocab_size=384
    --train_file text.txt --cache_dir cache --output_dir $CLUSTER_MODEL_DIR --use_cpu
    --per_device_train_batch_size 8 --per_device_eval_batch_size 64 --learning_rate 0.003
    --num_train_epochs 1 --max_eval_samples 1024 --logging_steps 10 --disable_tqdm True"""


def prepare_run_clm(args: argparse.Namespace, folder: Path) -> PublicProgram:
    shutil.copy(args.transformers / "examples/pytorch/language-modeling/run_clm.py", folder)
    # Copy the metric that the script would otherwise download.
    shutil.copytree(args.evaluate / "metrics/accuracy", folder / "accuracy")
    (folder / "text.txt").write_text(args.text.read_text()[:400_000])
    (folder / "tokenizer").mkdir()
    (folder / "tokenizer/tokenizer_config.json").write_text('{"tokenizer_class": "ByT5Tokenizer"}')

    return PublicProgram(
        ["--ranks=2", "--recover", f"--env=HF_HOME={folder}/cache"],
        lambda seed: ["run_clm.py", *RUN_CLM_OPTIONS.split(), f"--seed={seed}"],
        progress_from_output(r"r0: .*'learning_rate'.*'epoch': '?([\d.]+)", 1),
        r"eval_loss += +(\S+)",
    )


LIGHTNING_OPTIONS = """--trainer.accelerator=cpu --trainer.devices=2 --trainer.strategy=ddp
    --trainer.max_epochs=1 --trainer.limit_val_batches=10 --trainer.limit_test_batches=50
    --trainer.limit_predict_batches=1 --trainer.log_every_n_steps=10"""


def lightning(args: argparse.Namespace, folder: Path) -> PublicProgram:
    script = "examples/pytorch/basics/backbone_image_classifier.py"
    (folder / script).parent.mkdir(parents=True)
    shutil.copy(args.lightning / script, folder / script)

    # The script looks for MNIST in both of these folders. Fashion-MNIST uses the same file names.
    raw_dir = folder / "data/MNIST/raw"
    raw_dir.mkdir(parents=True)
    (folder / "examples/Datasets").symlink_to(folder / "data")
    for archive in args.images.glob("*-ubyte.gz"):
        (raw_dir / archive.stem).write_bytes(gzip.decompress(archive.read_bytes()))
    assert len(list(raw_dir.iterdir())) == 4, f"expected the four files of MNIST in {args.images}"

    def progress(folder: Path) -> list[float]:
        files = sorted(folder.glob("lightning_logs/*/metrics.csv"))
        rows = [row for file in files for row in csv.DictReader(file.read_text().splitlines())]
        # The epoch has 860 steps.
        return [int(row["step"]) / 860 for row in rows if row.get("train_loss_step")]

    return PublicProgram(
        ["--ranks=2", "--recover"],
        lambda seed: [script, *LIGHTNING_OPTIONS.split(), f"--seed_everything={seed}"],
        progress,
        r"test_loss\W+(\d\S+)",
    )


def train(
    args: argparse.Namespace,
    folder: Path,
    program: PublicProgram,
    seed: int,
    kills: Sequence[float] = (),
) -> tuple[float, str]:
    """Trains, killing a process at each progress fraction in `kills`. Returns the final loss and the output."""
    shutil.rmtree(folder / "lightning_logs", ignore_errors=True)
    arguments = program.words(seed)
    log = folder / "output"
    pending_kills = list(kills)
    command = [args.cluster, "run", "--local", "--env=OMP_NUM_THREADS=1", *program.flags]
    command += [*([] if kills else ["--cold"]), "--", args.python, *arguments]

    started_at = time.monotonic()
    with open(log, "wb") as output:
        process = subprocess.Popen(command, cwd=folder, stdout=output, stderr=output)
    try:
        while process.poll() is None:
            assert time.monotonic() < started_at + TIMEOUT_SECONDS, log.read_text()[-4000:]
            if pending_kills and max(program.progress(folder), default=0) >= pending_kills[0]:
                # Alternate between the first and the last process.
                rank_pids = [
                    pid
                    for pid, argv in processes_in_folder(folder).items()
                    if argv[1:2] == arguments[:1]
                ]
                victim = rank_pids[-(len(pending_kills) % 2)]
                assert signal_if_in_folder(victim, signal.SIGKILL, folder)
                pending_kills.pop(0)
            time.sleep(0.1)
    finally:
        process.terminate()
        process.wait()

    output_text = log.read_text()
    assert process.returncode == 0 and not pending_kills, output_text[-4000:]
    progress = program.progress(folder)
    # A restart from scratch would log the first progress value again.
    assert progress.count(progress[0]) == 1, (
        f"it has started from the beginning:\n{output_text[-4000:]}"
    )

    loss = float(re.findall(program.loss, output_text)[-1])
    seconds = time.monotonic() - started_at
    print(
        f"{arguments[0]}, seed {seed}, {len(kills)} kills: {loss} in {seconds:.0f} s",
        file=sys.stderr,
    )
    return loss, output_text


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("venv", type=os.path.abspath)
    parser.add_argument("--text", type=Path, help="1 MB of it, such as Tiny Shakespeare")
    parser.add_argument("--nanogpt", type=Path, help="github.com/karpathy/nanoGPT")
    parser.add_argument("--ported", type=Path, help="its train.py with cohort.torch")
    parser.add_argument("--transformers", type=Path, help="github.com/huggingface/transformers")
    parser.add_argument("--evaluate", type=Path, help="github.com/huggingface/evaluate")
    parser.add_argument("--lightning", type=Path, help="github.com/Lightning-AI/pytorch-lightning")
    parser.add_argument("--images", type=Path, default="/usr/share/datasets/fashion-mnist")
    args = parser.parse_args()

    args.python = f"{args.venv}/bin/python"
    os.environ.update(ENVIRONMENT, HF_HUB_OFFLINE="1")
    programs: dict[str, tuple[Path | None, Callable[[argparse.Namespace, Path], PublicProgram]]] = {
        "nanoGPT": (args.nanogpt, nanogpt),
        "nanoGPT with cohort.torch": (args.ported, functools.partial(nanogpt, is_ported=True)),
        "run_clm.py": (args.transformers, prepare_run_clm),
        "Lightning's classifier": (args.lightning, lightning),
    }

    passed = True
    print("| program | loss of three seeds | the first, with two kills | warm starts |")
    print("|---|---|---|---|")
    for name, (source, prepare) in programs.items():
        if source is None:
            continue
        with tempfile.TemporaryDirectory(prefix="cohort-public.") as temp_dir:
            folder = Path(temp_dir)
            program = prepare(args, folder)
            loss_with_kills, output_text = train(args, folder, program, SEEDS[0], KILL_FRACTIONS)
            baseline_losses = [train(args, folder, program, seed)[0] for seed in SEEDS]

        passed &= abs(loss_with_kills - baseline_losses[0]) <= max(baseline_losses) - min(
            baseline_losses
        )
        formatted_losses = ", ".join(f"{loss:.4f}" for loss in baseline_losses)
        print(
            f"| {name} | {formatted_losses} | {loss_with_kills:.4f} | {output_text.count('warm start')} |",
            flush=True,
        )
    sys.exit(0 if passed else 1)


if __name__ == "__main__":
    main()
