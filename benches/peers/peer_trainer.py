"""Trains the GPT from peer_train.py with an ordinary Hugging Face Trainer script. The options are defined in
peer_windows.py.
"""

import os
import sys
from pathlib import Path

import torch
from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from peer_windows import Model, TokenWindows, parse_args


def main() -> None:
    args = parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(1)

    training_args = TrainingArguments(
        args.saved,
        per_device_train_batch_size=args.batch,
        max_steps=args.steps,
        learning_rate=0.001,
        save_steps=args.every,
        save_total_limit=2,
        use_cpu=True,
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        report_to=[],
    )
    model = Model(args.begun, lambda: trainer.state.global_step)
    trainer: Trainer = Trainer(model, training_args, train_dataset=TokenWindows(args.data))

    last_checkpoint = get_last_checkpoint(args.saved) if os.path.isdir(args.saved) else None
    # A kill during a save leaves a checkpoint without its final file. Fall back to the previous checkpoint.
    if last_checkpoint and not os.path.exists(os.path.join(last_checkpoint, "trainer_state.json")):
        step = int(last_checkpoint.rpartition("-")[2]) - args.every
        last_checkpoint = os.path.join(args.saved, f"checkpoint-{step}") if step > 0 else None
    trainer.train(resume_from_checkpoint=last_checkpoint)


if __name__ == "__main__":
    main()
