"""Prints what must be the same in a warm and a cold start, and what must differ. The first start waits to be killed."""

import atexit
import importlib
import json
import os
import random
import signal
import sys
import threading
import time
import traceback

RANK = int(os.environ["RANK"])
was_imported = "torch" in sys.modules
os.environ["OMP_NUM_THREADS"] = os.environ["MKL_NUM_THREADS"] = "2"
os.environ["CUDA_VISIBLE_DEVICES"] = str(RANK)
early = threading.Thread(target=time.sleep, args=(1000,), daemon=True)
early.start()
numpy, torch = map(importlib.import_module, ("numpy", "torch"))


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 4

    def __getitem__(self, index):
        return torch.rand(1) + torch.utils.data.get_worker_info().id


def load(method):
    torch.manual_seed(RANK)
    # Only one rank pays for the imports of a spawned process.
    method = method if RANK == 0 else "fork"
    loader = torch.utils.data.DataLoader(Samples(), num_workers=1, multiprocessing_context=method)
    return [batch.item() for batch in loader]


def main():
    os.environ["HF_HOME"] = "/nowhere/hub"
    import pytorch_lightning
    from huggingface_hub import constants
    from transformers import Trainer

    drawn = {
        "random": random.random(),
        "numpy": numpy.random.rand(),
        "torch": torch.rand(3).tolist(),
    }
    torch.distributed.init_process_group("gloo")
    total = torch.ones(300, 300) @ torch.ones(300, 300)
    torch.distributed.all_reduce(total)
    same = {
        "rank": RANK,
        "start": [
            was_imported,
            sys.argv,
            __name__,
            __file__,
            sys.path,
            os.getcwd(),
            repr(sys.flags),
        ],
        "stack": [frame.name for frame in traceback.extract_stack()],
        "threads": [torch.get_num_threads(), early.is_alive(), os.getpgrp() == os.getpid()],
        "variables": [sorted(os.environ), os.environ["CUDA_VISIBLE_DEVICES"], constants.HF_HOME],
        "libraries": [pytorch_lightning.utilities.rank_zero_only.rank, Trainer.__name__],
        "signals": [repr(signal.getsignal(it)) for it in (signal.SIGINT, signal.SIGTERM)],
        "results": [total.sum().item(), load("fork"), load("forkserver")],
    }
    generation = int(os.environ["COHORT_GENERATION"])
    torch.distributed.barrier()
    print(json.dumps({"generation": generation, "pid": os.getpid(), "same": same, "drawn": drawn}))
    if generation == 1:
        time.sleep(1000)
    torch.distributed.destroy_process_group()
    atexit.register(print, f"rank {RANK} has ended")


if __name__ == "__main__":
    main()
    # Python flushes it at its end.
    unclosed = open(f"unclosed-{RANK}", "w")  # noqa: SIM115
    unclosed.write("written")
