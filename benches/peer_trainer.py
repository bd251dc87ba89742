"""The GPT of peer_train.py in an ordinary script for Hugging Face's Trainer. peer_windows.py has the options."""

import os

import torch
from peer_windows import Model, Windows, options
from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint


def main() -> None:
    args = options()
    torch.set_num_threads(1)
    torch.manual_seed(1)
    settings = TrainingArguments(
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
    trainer: Trainer = Trainer(model, settings, train_dataset=Windows(args.data))
    last = get_last_checkpoint(args.saved) if os.path.isdir(args.saved) else None
    # A kill during a save leaves a folder without the file that is written last.
    if last and not os.path.exists(os.path.join(last, "trainer_state.json")):
        step = int(last.rpartition("-")[2]) - args.every
        last = os.path.join(args.saved, f"checkpoint-{step}") if step > 0 else None
    trainer.train(resume_from_checkpoint=last)


if __name__ == "__main__":
    main()
