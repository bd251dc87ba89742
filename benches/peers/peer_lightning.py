"""Trains the GPT from peer_train.py with an ordinary Lightning script. The options are defined in peer_windows.py."""

import os
import sys
from pathlib import Path
from typing import Any

import pytorch_lightning as lightning
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from peer_windows import Model, TokenWindows, parse_args


class Module(lightning.LightningModule):  # type: ignore[misc]
    def __init__(self, step_log_path: str) -> None:
        super().__init__()
        self.model = Model(step_log_path, lambda: self.global_step)

    def training_step(self, batch: dict[str, Any]) -> Any:
        return self.model(**batch)["loss"]

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.parameters(), lr=0.001)


def main() -> None:
    args = parse_args()
    torch.set_num_threads(1)
    lightning.seed_everything(1)

    checkpoint_callback = lightning.callbacks.ModelCheckpoint(
        args.saved, "last", every_n_train_steps=args.every, enable_version_counter=False
    )
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ.get("LOCAL_WORLD_SIZE", "1")),
        num_nodes=int(os.environ.get("GROUP_WORLD_SIZE", "1")),
        max_steps=args.steps,
        gradient_clip_val=1.0,
        callbacks=[checkpoint_callback],
        logger=False,
        enable_progress_bar=False,
    )

    loader = torch.utils.data.DataLoader(TokenWindows(args.data), args.batch, shuffle=True)
    last_checkpoint = os.path.join(args.saved, "last.ckpt")
    trainer.fit(
        Module(args.begun),
        loader,
        ckpt_path=last_checkpoint if os.path.exists(last_checkpoint) else None,
    )


if __name__ == "__main__":
    main()
