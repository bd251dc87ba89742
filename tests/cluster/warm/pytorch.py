"""Prints values that must match between a warm and a cold start, and random draws that must differ between ranks.

A warm start forks a process that has already imported the libraries. The first start waits to be killed.
"""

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
pre_import_thread = threading.Thread(target=time.sleep, args=(1000,), daemon=True)
pre_import_thread.start()
numpy, torch = map(importlib.import_module, ("numpy", "torch"))


class RandomDataset(torch.utils.data.Dataset):
    def __len__(self):
        return 4

    def __getitem__(self, index):
        return torch.rand(1) + torch.utils.data.get_worker_info().id


def load_batches(method):
    torch.manual_seed(RANK)
    # Spawned processes import slowly, so only rank 0 uses the requested method.
    method = method if RANK == 0 else "fork"
    loader = torch.utils.data.DataLoader(
        RandomDataset(), num_workers=1, multiprocessing_context=method
    )
    return [batch.item() for batch in loader]


def main():
    os.environ["HF_HOME"] = "/nowhere/hub"
    import pytorch_lightning
    from huggingface_hub import constants
    from transformers import Trainer

    random_draws = {
        "random": random.random(),
        "numpy": numpy.random.rand(),
        "torch": torch.rand(3).tolist(),
    }

    torch.distributed.init_process_group("gloo")
    total = torch.ones(300, 300) @ torch.ones(300, 300)
    torch.distributed.all_reduce(total)

    invariants = {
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
        "threads": [
            torch.get_num_threads(),
            pre_import_thread.is_alive(),
            os.getpgrp() == os.getpid(),
        ],
        "variables": [sorted(os.environ), os.environ["CUDA_VISIBLE_DEVICES"], constants.HF_HOME],
        "libraries": [pytorch_lightning.utilities.rank_zero_only.rank, Trainer.__name__],
        "signals": [repr(signal.getsignal(it)) for it in (signal.SIGINT, signal.SIGTERM)],
        "results": [total.sum().item(), load_batches("fork"), load_batches("forkserver")],
    }

    generation = int(os.environ["COHORT_GENERATION"])
    torch.distributed.barrier()
    print(
        json.dumps(
            {
                "generation": generation,
                "pid": os.getpid(),
                "same": invariants,
                "drawn": random_draws,
            }
        )
    )
    if generation == 1:
        time.sleep(1000)
    torch.distributed.destroy_process_group()
    atexit.register(print, f"rank {RANK} has ended")


if __name__ == "__main__":
    main()
    # Python must flush this file at exit.
    unclosed_file = open(f"unclosed-{RANK}", "w")  # noqa: SIM115
    unclosed_file.write("written")
