"""Public programs run unchanged, are killed twice, resume, and end near their undisturbed loss.

Usage: benches/public_programs.py CLUSTER VENV --text FILE [--nanogpt FOLDER [--ported FILE]]
       [--transformers FOLDER --evaluate FOLDER] [--lightning FOLDER [--images FOLDER]]
The folders are checkouts, and are not written to. VENV needs PyTorch, torchvision, transformers,
accelerate, datasets, evaluate, scikit-learn, lightning and jsonargparse[signatures].
Each program runs undisturbed with three seeds, and with kills with the first of them. Fails if the kills
change the final loss by more than the range of the three, or if the program starts from the beginning.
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

from watched import ENVIRONMENT, processes, send

GUARD_SECONDS = 900
SEEDS = (1337, 1338, 1339)
KILLS = (0.45, 0.75)


class Program(NamedTuple):
    flags: list[str]
    words: Callable[[int], list[str]]
    """The script and its arguments, for a seed."""
    progress: Callable[[Path], list[float]]
    """The shares of the training that it has logged in this folder so far."""
    loss: str
    """A pattern for the final loss."""


def printed_shares(pattern: str, whole: int) -> Callable[[Path], list[float]]:
    return lambda folder: [
        float(found) / whole for found in re.findall(pattern, (folder / "output").read_text())
    ]


NANOGPT_OPTIONS = """--device=cpu --compile=False --dtype=float32 --n_layer=2 --n_head=2 --n_embd=64
    --block_size=32 --batch_size=8 --gradient_accumulation_steps=2 --dropout=0.1 --max_iters=1000
    --lr_decay_iters=1000 --eval_interval=100 --eval_iters=100 --always_save_checkpoint=True"""
# nanoGPT executes such files of settings. With a RANK, it would insist on CUDA.
NANOGPT_SETTINGS = """os.environ.pop("RANK", None)
out_dir = os.environ["CLUSTER_CHECKPOINT_DIR"]
init_from = "resume" if os.path.exists(f"{out_dir}/ckpt.pt") else "scratch"
"""
# It has no option for the seed, which is 1337.
NANOGPT_SEED = "torch.manual_seed = lambda _, set_seed=torch.manual_seed: set_seed({seed})\n"


def nanogpt(args: argparse.Namespace, folder: Path, is_ported: bool = False) -> Program:
    shutil.copytree(args.nanogpt, folder, ignore=shutil.ignore_patterns(".git"), dirs_exist_ok=True)
    shutil.copy(args.text, folder / "data/shakespeare_char/input.txt")
    prepare = [args.python, "data/shakespeare_char/prepare.py"]
    subprocess.run(prepare, cwd=folder, check=True, stdout=subprocess.DEVNULL)

    def words(seed: int) -> list[str]:
        settings = "" if is_ported else NANOGPT_SETTINGS
        settings += NANOGPT_SEED.format(seed=seed) if seed != SEEDS[0] else ""
        (folder / "settings.py").write_text(settings)
        files = ["config/train_shakespeare_char.py", "settings.py"]
        return ["ported.py" if is_ported else "train.py", *files, *NANOGPT_OPTIONS.split()]

    if is_ported:
        shutil.copy(args.ported, folder / "ported.py")
    flags = [f"--ranks={2 if is_ported else 1}"]
    progress = printed_shares(r"iter (\d+): loss", 1000)
    return Program(flags, words, progress, r"step 1000: .*val loss (\S+)")


RUN_CLM_OPTIONS = """--model_type gpt2 --tokenizer_name tokenizer --block_size 32 --do_train --do_eval
    --config_overrides n_layer=2,n_head=2,n_embd=64,n_positions=32,vocab_size=384
    --train_file text.txt --cache_dir cache --output_dir $CLUSTER_MODEL_DIR --use_cpu
    --per_device_train_batch_size 8 --per_device_eval_batch_size 64 --learning_rate 0.003
    --num_train_epochs 1 --max_eval_samples 1024 --logging_steps 10 --disable_tqdm True"""


def run_clm(args: argparse.Namespace, folder: Path) -> Program:
    shutil.copy(args.transformers / "examples/pytorch/language-modeling/run_clm.py", folder)
    # It would download this metric.
    shutil.copytree(args.evaluate / "metrics/accuracy", folder / "accuracy")
    (folder / "text.txt").write_text(args.text.read_text()[:400_000])
    (folder / "tokenizer").mkdir()
    (folder / "tokenizer/tokenizer_config.json").write_text('{"tokenizer_class": "ByT5Tokenizer"}')
    return Program(
        ["--ranks=2", "--recover", f"--env=HF_HOME={folder}/cache"],
        lambda seed: ["run_clm.py", *RUN_CLM_OPTIONS.split(), f"--seed={seed}"],
        printed_shares(r"r0: .*'learning_rate'.*'epoch': '?([\d.]+)", 1),
        r"eval_loss += +(\S+)",
    )


LIGHTNING_OPTIONS = """--trainer.accelerator=cpu --trainer.devices=2 --trainer.strategy=ddp
    --trainer.max_epochs=1 --trainer.limit_val_batches=10 --trainer.limit_test_batches=50
    --trainer.limit_predict_batches=1 --trainer.log_every_n_steps=10"""


def lightning(args: argparse.Namespace, folder: Path) -> Program:
    script = "examples/pytorch/basics/backbone_image_classifier.py"
    (folder / script).parent.mkdir(parents=True)
    shutil.copy(args.lightning / script, folder / script)
    # It looks for MNIST in both. Fashion-MNIST has the same files.
    raw = folder / "data/MNIST/raw"
    raw.mkdir(parents=True)
    (folder / "examples/Datasets").symlink_to(folder / "data")
    for packed in args.images.glob("*-ubyte.gz"):
        (raw / packed.stem).write_bytes(gzip.decompress(packed.read_bytes()))
    assert len(list(raw.iterdir())) == 4, f"expected the four files of MNIST in {args.images}"

    def progress(folder: Path) -> list[float]:
        files = sorted(folder.glob("lightning_logs/*/metrics.csv"))
        rows = [row for file in files for row in csv.DictReader(file.read_text().splitlines())]
        return [int(row["step"]) / 860 for row in rows if row.get("train_loss_step")]

    return Program(
        ["--ranks=2", "--recover"],
        lambda seed: [script, *LIGHTNING_OPTIONS.split(), f"--seed_everything={seed}"],
        progress,
        r"test_loss\W+(\d\S+)",
    )


def train(
    args: argparse.Namespace, folder: Path, program: Program, seed: int, kills: Sequence[float] = ()
) -> tuple[float, str]:
    """Kills a process at each of these shares of the training. Returns the final loss and the output."""
    shutil.rmtree(folder / "lightning_logs", ignore_errors=True)
    words, log, due = program.words(seed), folder / "output", list(kills)
    command = [args.cluster, "run", "--local", "--env=OMP_NUM_THREADS=1", *program.flags]
    command += [*([] if kills else ["--cold"]), "--", args.python, *words]
    began = time.monotonic()
    with open(log, "wb") as output:
        run = subprocess.Popen(command, cwd=folder, stdout=output, stderr=output)
    try:
        while run.poll() is None:
            assert time.monotonic() < began + GUARD_SECONDS, log.read_text()[-4000:]
            if due and max(program.progress(folder), default=0) >= due[0]:
                # The first and the last process in turns.
                ranks = [pid for pid, line in processes(folder).items() if line[1:2] == words[:1]]
                victim = ranks[-(len(due) % 2)]
                assert send(victim, signal.SIGKILL, folder)
                due.pop(0)
            time.sleep(0.1)
    finally:
        run.terminate()
        run.wait()
    printed = log.read_text()
    assert run.returncode == 0 and not due, printed[-4000:]
    progress = program.progress(folder)
    assert progress.count(progress[0]) == 1, (
        f"it has started from the beginning:\n{printed[-4000:]}"
    )
    loss = float(re.findall(program.loss, printed)[-1])
    seconds = time.monotonic() - began
    print(
        f"{words[0]}, seed {seed}, {len(kills)} kills: {loss} in {seconds:.0f} s", file=sys.stderr
    )
    return loss, printed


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
    programs: dict[str, tuple[Path | None, Callable[[argparse.Namespace, Path], Program]]] = {
        "nanoGPT": (args.nanogpt, nanogpt),
        "nanoGPT with cohort.torch": (args.ported, functools.partial(nanogpt, is_ported=True)),
        "run_clm.py": (args.transformers, run_clm),
        "Lightning's classifier": (args.lightning, lightning),
    }
    is_right = True
    print("| program | loss of three seeds | the first, with two kills | warm starts |")
    print("|---|---|---|---|")
    for name, (source, prepare) in programs.items():
        if source is None:
            continue
        with tempfile.TemporaryDirectory(prefix="cohort-public.") as temporary:
            folder = Path(temporary)
            program = prepare(args, folder)
            killed, printed = train(args, folder, program, SEEDS[0], KILLS)
            calm = [train(args, folder, program, seed)[0] for seed in SEEDS]
        is_right &= abs(killed - calm[0]) <= max(calm) - min(calm)
        shown = ", ".join(f"{loss:.4f}" for loss in calm)
        print(f"| {name} | {shown} | {killed:.4f} | {printed.count('warm start')} |", flush=True)
    sys.exit(0 if is_right else 1)


if __name__ == "__main__":
    main()
