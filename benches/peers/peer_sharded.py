"""Trains the GPT from peer_train.py with FSDP2, for sharded_recovery.py.

The three loops share the model, the optimizer and the batch size, and differ in how they survive a failure.
"""

import argparse
import itertools
import shutil
import socket
import sys
import warnings
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from peer_train import Gpt
from peer_windows import TokenWindows, log_begun, next_token_loss

SHARDS = 2


class Training:
    def __init__(self, args: argparse.Namespace, mesh: DeviceMesh) -> None:
        self.args = args
        self.dataset = TokenWindows(args.data)
        self.benchmark_socket: socket.socket | None = None

        torch.manual_seed(1)
        # Layers, width, heads, sequence length and vocabulary size.
        self.model = Gpt(6, 384, 6, 128, 256)
        for module in [*self.model.layers, self.model]:
            fully_shard(module, mesh=mesh)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.001)

    def train_step(self, step: int) -> None:
        rank = dist.get_rank()
        first_sample = ((step - 1) * self.args.ranks + rank) * self.args.batch
        samples = range(first_sample, first_sample + self.args.batch)
        rows = [self.dataset[sample % len(self.dataset)]["tokens"] for sample in samples]

        log_begun(self.args.begun, rank, step - 1, self.args.ranks)
        next_token_loss(self.model, torch.stack(rows)).backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.wait_for_turn(step)

    def wait_for_turn(self, step: int) -> None:
        """If `step` ends a turn, tells the benchmark, and blocks until it grants the next one.

        This comes before the step's save, so that the save's background work falls within the next turn.
        """
        if not self.args.turn_steps or step % self.args.turn_steps:
            return

        if self.benchmark_socket is None:
            self.benchmark_socket = socket.socket(socket.AF_UNIX)
            self.benchmark_socket.connect("turns")
        self.benchmark_socket.sendall(b".")
        self.benchmark_socket.recv(1)


def train_with_dcp(args: argparse.Namespace) -> None:
    # Each loop imports only what it needs, because imports dominate a cold restart.
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    dist.init_process_group("gloo")
    shape = (args.ranks // SHARDS, SHARDS)
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    training = Training(args, mesh if args.ranks > SHARDS else mesh["shard"])

    def collect_state() -> dict[str, Any]:
        weights, moments = get_state_dict(training.model, training.optimizer)
        return {"model_state_dict": weights, "optim_state_dict": moments}

    # DCP writes `.metadata` last.
    saved_steps = [int(path.parent.name) for path in Path("saved").glob("*/.metadata")]
    restored_step = max(saved_steps, default=0)
    if restored_step:
        state = collect_state()
        dcp.load(state, checkpoint_id=f"saved/{restored_step}")
        set_state_dict(training.model, training.optimizer, **state)

    planner = dcp.DefaultSavePlanner(enable_plan_caching=True)
    for step in itertools.count(restored_step + 1):
        training.train_step(step)
        if args.every and step % args.every == 0:
            writer = dcp.FileSystemWriter(f"saved/{step}", sync_files=False)
            dcp.save(collect_state(), storage_writer=writer, planner=planner)
            if dist.get_rank() == 0:
                shutil.rmtree(f"saved/{step - args.every}", ignore_errors=True)


def train_with_snapshots(args: argparse.Namespace) -> None:
    import cohort.torch

    dist.init_process_group("gloo")
    training = Training(args, init_device_mesh("cpu", (SHARDS,)))
    checkpointer = cohort.torch.Checkpointer(training.model, training.optimizer)
    restored_step = checkpointer.load()
    print(f"source of the state: {checkpointer.source}", flush=True)

    for step in itertools.count(restored_step + 1):
        training.train_step(step)
        if cohort.torch.should_save(step, every_steps=args.every):
            checkpointer.save(step)


def train_in_groups(args: argparse.Namespace) -> None:
    import cohort.torch

    training = Training(args, cohort.torch.init_group(SHARDS))
    run = cohort.torch.Run(training.model, training.optimizer, group_size=SHARDS)

    for step in run.steps(
        training.dataset, global_batch=args.batch * args.ranks, microbatch=args.batch, epochs=1000
    ):
        with step:
            for batch_index, batch in enumerate(step.batches):
                if batch_index == 0:
                    log_begun(args.begun, run.rank, run.completed, run.world_size)
                next_token_loss(training.model, batch["tokens"]).backward()
            step.update(clip=1.0)
            training.wait_for_turn(step.number)


def main() -> None:
    loops = {"dcp": train_with_dcp, "snapshots": train_with_snapshots, "groups": train_in_groups}
    parser = argparse.ArgumentParser()
    parser.add_argument("loop", choices=loops)
    parser.add_argument("--data", required=True)
    parser.add_argument("--batch", type=int, required=True, help="samples per process and step")
    parser.add_argument("--ranks", type=int, required=True, help="at full size")
    parser.add_argument("--every", type=int, required=True, help="steps between saves; 0 for none")
    parser.add_argument("--turn-steps", type=int, default=0, help="steps between pauses")
    parser.add_argument("--begun", required=True, help="the step log that watched.py reads")
    args = parser.parse_args()

    # The loss does not change the logits in place, which is what this warns of.
    warnings.filterwarnings("ignore", ".*returned a view tensor")
    torch.set_num_threads(1)
    loops[args.loop](args)


if __name__ == "__main__":
    main()
