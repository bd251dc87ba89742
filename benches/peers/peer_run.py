"""A version of peer_recovery.py that uses `cohort.torch` instead of DDP and manual checkpoints. See watched.py."""

import argparse
import sys
from pathlib import Path

import torch

import cohort.torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from peer_train import Gpt
from peer_windows import TokenWindows, log_begun, next_token_loss


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--data", required=True)
    parser.add_argument("--batch", type=int, required=True, help="samples per process and step")
    parser.add_argument("--ranks", type=int, required=True, help="at full size")
    # The file in which the start of each step is logged.
    parser.add_argument("--begun", required=True)
    args = parser.parse_args()

    torch.set_num_threads(1)
    torch.manual_seed(1)
    # Layers, width, heads, sequence length and vocabulary size.
    net = Gpt(6, 384, 6, 128, 256)
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.001)

    run = cohort.torch.Run(model=net, optimizer=optimizer)
    for step in run.steps(
        TokenWindows(args.data),
        global_batch=args.batch * args.ranks,
        microbatch=args.batch,
        epochs=1000,
    ):
        with step:
            for batch_index, batch in enumerate(step.batches):
                if batch_index == 0:
                    log_begun(args.begun, run.rank, run.completed, run.world_size)
                next_token_loss(net, batch["tokens"]).backward()
            step.update(clip=1.0)


if __name__ == "__main__":
    main()
