"""Trains one workload with `torch.compile`, cuDNN's attention, fused AdamW and bf16 autocast.

`peers.py` starts this program with a workload's name and a device. Each line of input is a request in
JSON, which names a method of `Peer`, and gets one line of output.
"""

import gc
import itertools
import json
import math
import os
import struct
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

sys.path[0] = str(Path(__file__).resolve().parents[1])

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from gpu.pytorch_cnn import ImagePeer
from gpu.pytorch_model import LanguageModel, LoraModel
from gpu.sample_order import sample_order
from gpu.workloads import TINY_IMAGES, WORKLOADS, ImageWorkload, Workload

# The layout of training/data/src/text/pack.rs.
PACK_HEADER = struct.Struct("<8sIIIIQ64x")
WARM_UP_STEPS = 3
VALIDATION_BATCH = 8


def read_windows(pack: str, length: int) -> Tensor:
    """Returns a pack's samples. As in Cohort, each has `length` inputs and one more token."""
    content = bytearray(Path(pack).read_bytes())
    _, _, _, width, tokenizer_bytes, count = PACK_HEADER.unpack_from(content)
    dtype = {1: torch.uint8, 2: torch.uint16, 4: torch.int32}[width]
    tokens = torch.frombuffer(
        content[PACK_HEADER.size + tokenizer_bytes :], dtype=dtype, count=count
    )
    return tokens.long().unfold(0, length + 1, length)


def learning_rate(recipe: dict[str, Any], step: int, steps: int) -> float:
    """Repeats training/trainer/src/train/schedule.rs. `step` counts from 0."""
    peak, warm_up = float(recipe["learning_rate"]), int(recipe["warmup_steps"])
    if step < warm_up:
        return peak * (step + 1) / warm_up
    progress = min(1.0, (step - warm_up) / max(1, steps - warm_up - 1))
    factors = {
        "constant": 1,
        "linear": 1 - progress,
        "cosine": (1 + math.cos(math.pi * progress)) / 2,
    }
    floor = float(recipe["min_learning_rate_ratio"])
    return peak * (floor + (1 - floor) * factors[recipe["schedule"]])


class Trainer:
    def __init__(self, workload: Workload, device: str, **adamw_options: Any) -> None:
        self.device = device
        self.model: LanguageModel | LoraModel
        with torch.device(device):
            if workload.lora_rank:
                self.model = LoraModel(workload.model, workload.lora_rank)
            else:
                self.model = LanguageModel(workload.model, workload.length)
            if workload.is_fp8 and device == "cuda":
                self.model.convert_to_fp8()
        self.model.compile_for_training()

        decayed = self.model.decayed_parameters()
        decayed_ids = set(map(id, decayed))
        others = [it for it in self.model.parameters() if id(it) not in decayed_ids]
        groups = [{"params": decayed}, {"params": others, "weight_decay": 0.0}]
        self.optimizer = torch.optim.AdamW(groups, fused=True, **adamw_options)

    def loss(self, windows: Tensor) -> Tensor:
        is_gpu = self.device == "cuda"
        backend = SDPBackend.CUDNN_ATTENTION if is_gpu else SDPBackend.FLASH_ATTENTION
        inputs, targets = (
            part.clone(memory_format=torch.contiguous_format)
            for part in (windows[:, :-1], windows[:, 1:])
        )
        with torch.autocast(self.device, torch.bfloat16), sdpa_kernel([backend]):
            return self.model(inputs, targets)

    def step(self, windows: Tensor, rate: float, clip_norm: float = 1.0) -> Tensor:
        loss = self.loss(windows)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), clip_norm or math.inf)
        for group in self.optimizer.param_groups:
            group["lr"] = rate
        self.optimizer.step()
        self.optimizer.zero_grad()
        return loss.detach()


class Peer:
    def __init__(self, workload: Workload, device: str) -> None:
        self.workload = workload
        self.device = device
        self.trainer: Trainer | None = None
        self.windows = torch.empty(0)

    def compile(self) -> float:
        """Fills the compiler's caches, and returns the seconds that it took."""
        started = time.monotonic()
        workload = self.workload
        if workload.model.family != "gpt2":
            # With frozen embeddings, the first layer has a graph of its own.
            workload = replace(workload, model=replace(workload.model, layers=2))
        size = (workload.batch, workload.length + 1)
        windows = torch.randint(workload.model.vocabulary, size, device=self.device)
        Trainer(workload, self.device).loss(windows).backward()
        return time.monotonic() - started

    def load(self, pack: str) -> float:
        """Builds and warms up the model for `time_steps`. Returns the peak of allocated GiB."""
        if self.device == "cuda":
            torch.cuda.reset_peak_memory_stats()
        self.trainer = Trainer(self.workload, self.device)
        self.windows = read_windows(pack, self.workload.length).to(self.device)
        self._run_steps(WARM_UP_STEPS)
        return float(torch.cuda.max_memory_allocated()) / 2**30 if self.device == "cuda" else 0.0

    def time_steps(self, count: int) -> float:
        """Returns the mean seconds of a step."""
        self._run_steps(1)
        started = time.perf_counter()
        self._run_steps(count)
        return (time.perf_counter() - started) / count

    def _run_steps(self, count: int) -> None:
        assert self.trainer, "`load` comes first"
        for _ in range(count):
            samples = torch.randint(len(self.windows), (self.workload.batch,), device=self.device)
            loss = self.trainer.step(self.windows[samples], 3e-4)
        # Reading the loss waits for the GPU.
        assert math.isfinite(loss.item()), "the loss is not finite"

    def time_chats(self, batches: list[list[int]]) -> float:
        """Returns the tokens per second of LoRA with the defaults of PEFT and the Trainer: nothing is
        compiled, and each batch is padded to its longest chat. `batches` has the lengths of the chats.
        """
        with torch.device(self.device):
            lora = LoraModel(self.workload.model, self.workload.lora_rank)
        optimizer = torch.optim.AdamW(lora.decayed_parameters(), 5e-5, fused=True)

        def train_on(lengths: list[int]) -> None:
            size = (len(lengths), max(lengths))
            tokens = torch.randint(self.workload.model.vocabulary, size, device=self.device)
            mask = (torch.arange(size[1]) < torch.tensor(lengths)[:, None]).to(self.device)
            labels = tokens.masked_fill(~mask, -100)
            with torch.autocast(self.device, torch.bfloat16):
                loss = lora.model(input_ids=tokens, attention_mask=mask.long(), labels=labels).loss
            loss.backward()
            torch.nn.utils.clip_grad_norm_(lora.decayed_parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            # The Trainer also reads each loss.
            assert math.isfinite(loss.item()), "the loss is not finite"

        # The first pass allocates the memory, and prepares the kernels for each length.
        for _ in range(2):
            started = time.perf_counter()
            for lengths in batches:
                train_on(lengths)
        return sum(map(sum, batches)) / (time.perf_counter() - started)

    def train(self, spec: dict[str, Any], weights: str, train: str, validation: str) -> Any:
        """Trains as the job with this `spec` does, from the same weights and on the same batches."""
        recipe, steps = spec["hyperparameters"], spec["stop"]["max_steps"]
        assert (recipe["optimizer"], recipe["dropout"]) == ("adamw", 0), "another recipe"
        trainer = Trainer(
            self.workload,
            self.device,
            betas=(recipe["beta1"], recipe["beta2"]),
            eps=recipe["epsilon"],
            weight_decay=recipe["weight_decay"],
        )
        trainer.model.load_gpt2(Path(weights))

        windows = read_windows(train, self.workload.length).to(self.device)
        order = itertools.islice(
            sample_order(spec["seed"], len(windows)), steps * self.workload.batch
        )
        batches = torch.tensor(list(order), device=self.device).view(steps, -1)
        losses = [
            trainer.step(windows[samples], learning_rate(recipe, step, steps), recipe["clip_norm"])
            for step, samples in enumerate(batches)
        ]

        held_out = read_windows(validation, self.workload.length).to(self.device)
        with torch.no_grad(), torch.compiler.set_stance("force_eager"):
            total = sum(
                trainer.loss(it).item() * len(it) for it in held_out.split(VALIDATION_BATCH)
            )
        return {"losses": torch.stack(losses).tolist(), "validation_loss": total / len(held_out)}


def main() -> None:
    # Libraries may print too, so responses get a descriptor of their own.
    responses = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    name, device = sys.argv[1:]
    peer: Peer | ImagePeer
    if name == "cnn":
        peer = ImagePeer(ImageWorkload() if device == "cuda" else TINY_IMAGES, device)
    else:
        peer = Peer(WORKLOADS[name] if device == "cuda" else WORKLOADS[name].shrink(), device)
    for line in sys.stdin:
        arguments = json.loads(line)
        response = getattr(peer, arguments.pop("method"))(**arguments)
        if peer.trainer is None:
            # Leave the GPU's memory to the other measurements.
            gc.collect()
            torch.cuda.empty_cache()
        print(json.dumps(response), file=responses, flush=True)


if __name__ == "__main__":
    main()
