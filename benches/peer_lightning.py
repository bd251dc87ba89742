"""The GPT of peer_train.py in an ordinary script for Lightning. peer_windows.py has the options."""

import os
from typing import Any

import pytorch_lightning as lightning
import torch
from peer_windows import Model, Windows, options


class Module(lightning.LightningModule):  # type: ignore[misc]
    def __init__(self, begun: str) -> None:
        super().__init__()
        self.model = Model(begun, lambda: self.global_step)

    def training_step(self, batch: dict[str, Any]) -> Any:
        return self.model(**batch)["loss"]

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.parameters(), lr=0.001)


def main() -> None:
    args = options()
    torch.set_num_threads(1)
    lightning.seed_everything(1)
    saver = lightning.callbacks.ModelCheckpoint(
        args.saved, "last", every_n_train_steps=args.every, enable_version_counter=False
    )
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ.get("LOCAL_WORLD_SIZE", "1")),
        num_nodes=int(os.environ.get("GROUP_WORLD_SIZE", "1")),
        max_steps=args.steps,
        gradient_clip_val=1.0,
        callbacks=[saver],
        logger=False,
        enable_progress_bar=False,
    )
    loader = torch.utils.data.DataLoader(Windows(args.data), args.batch, shuffle=True)
    last = os.path.join(args.saved, "last.ckpt")
    trainer.fit(Module(args.begun), loader, ckpt_path=last if os.path.exists(last) else None)


if __name__ == "__main__":
    main()
