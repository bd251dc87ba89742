"""The peer of `cluster bench checkpoint`: the same model saved by PyTorch's distributed checkpoint (DCP),
asynchronously, every so many steps.

One process. Prints one JSON line: how long each call held up the steps, the mean time from step to step
with and without saving, and the state's size. With `--turns`, it must run as a command of a cluster, and
compares the stalls of PyTorch's own saves with those through the worker.
"""

import argparse
import json
import os
import shutil
import statistics
import tempfile
import time

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torch.nn as nn
import torch.nn.functional as F

from peer_train import Gpt

WARMUP = 3


def by_turns(step, net, optimizer, rounds):
    """The stalls of each way to save. Each save follows a step, and is stored before the next step."""
    import cohort.torch
    from cohort.torch.staging import Checkpoints
    from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

    folder, checkpoints = tempfile.mkdtemp(prefix="peer-checkpoint-"), Checkpoints()
    stager = DefaultStager(StagingOptions(False, False, False, False))

    def nested():
        return {"model": net.state_dict(), "optimizer": optimizer.state_dict()}

    def flat():
        tensors = {f"model.{name}": tensor for name, tensor in net.state_dict().items()}
        for index, values in optimizer.state_dict()["state"].items():
            tensors.update({f"optimizer.{index}.{name}": value for name, value in values.items()})
        return tensors

    def peer(number, **options):
        return dcp.async_save(nested(), checkpoint_id=os.path.join(folder, "peer"), **options).result

    def stored(number):
        while cohort.torch.StorageReader().step != number:
            time.sleep(0.05)

    def whole(number):
        assert checkpoints.save(number, flat(), b"")
        return lambda: stored(number)

    def sharded(number, caches=False):
        planner = dcp.DefaultSavePlanner(enable_plan_caching=caches)
        dcp.save(nested(), storage_writer=cohort.torch.StorageWriter(number), planner=planner)
        return lambda: stored(number)

    ways = {
        "PyTorch's `async_save`": peer,
        "`async_save` with a reused stager": lambda number: peer(number, async_stager=stager),
        "`cohort.torch.Run`": whole,
        "`dcp.save` with `cohort.torch.StorageWriter`": sharded,
        "the same with `enable_plan_caching`": lambda number: sharded(number, caches=True),
    }
    step(0)
    checkpoints.reserve(flat())
    stalls, number = {name: [] for name in ways}, 0
    for _ in range(rounds):
        for name, save in ways.items():
            number += 1
            step(number)
            at = time.perf_counter()
            finish = save(number)
            stalls[name].append(time.perf_counter() - at)
            finish()
            shutil.rmtree(os.path.join(folder, "peer"), ignore_errors=True)
    shutil.rmtree(folder)
    return {"stalls": stalls, "bytes": sum(tensor.nbytes for tensor in flat().values())}


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--data", required=True)
    parser.add_argument("--layers", type=int, required=True)
    parser.add_argument("--width", type=int, required=True)
    parser.add_argument("--heads", type=int, required=True)
    parser.add_argument("--batch", type=int, required=True)
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--every", type=int, default=10)
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--turns", type=int, metavar="ROUNDS")
    args = parser.parse_args()
    torch.set_num_threads(args.threads)
    torch.manual_seed(1)
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0", RANK="0", WORLD_SIZE="1")
    store = dist.TCPStore("127.0.0.1", 0, 1, is_master=True)
    dist.init_process_group("gloo", store=store, rank=0, world_size=1)
    net = Gpt(args.layers, args.width, args.heads, 128, 256)
    optimizer = torch.optim.AdamW(net.parameters(), lr=1e-3, betas=(0.9, 0.99), fused=True)
    text = np.frombuffer(open(args.data, "rb").read(), dtype=np.uint8).astype(np.int64)
    windows = (len(text) - 1) // 128
    order = np.random.default_rng(1).permutation(windows)

    def step(number):
        chosen = order[np.arange(number * args.batch, (number + 1) * args.batch) % windows]
        rows = np.stack([text[w * 128 : w * 128 + 129] for w in chosen])
        inputs, targets = torch.from_numpy(rows[:, :-1].copy()), torch.from_numpy(rows[:, 1:].copy()).flatten()
        loss = F.cross_entropy(net(inputs), targets)
        optimizer.zero_grad(set_to_none=True)
        loss.backward()
        nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        optimizer.step()
        loss.item()

    def run(saves):
        folder = tempfile.mkdtemp(prefix="peer-checkpoint-")
        calls, pending, begun = [], None, None
        for number in range(1, WARMUP + args.steps + 1):
            step(number)
            if saves and number % args.every == 0 and number < WARMUP + args.steps:
                at = time.perf_counter()
                if pending is not None:
                    pending.result()
                state = {"model": net.state_dict(), "optimizer": optimizer.state_dict()}
                pending = dcp.async_save(state, checkpoint_id=os.path.join(folder, str(number)))
                calls.append(time.perf_counter() - at)
            if number == WARMUP:
                begun = time.perf_counter()
        mean = (time.perf_counter() - begun) / args.steps
        if pending is not None:
            pending.result()
        shutil.rmtree(folder)
        return mean, calls

    if args.turns:
        print(json.dumps(by_turns(step, net, optimizer, args.turns)))
        return dist.destroy_process_group()
    plain, _ = run(False)
    saved, calls = run(True)
    print(json.dumps({
        "step_plain": plain, "step_saved": saved, "stalls": calls,
        "bytes": 3 * 4 * sum(p.numel() for p in net.parameters()),
    }))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
