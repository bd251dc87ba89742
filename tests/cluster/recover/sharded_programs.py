"""Trainer and Lightning programs in which no process has the whole state."""

import os

import accelerate
import pytorch_lightning as pl
import torch
import transformers
from programs import Net, SampleDataset, current_rank
from stateful_programs import flatten, write_result
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor, parallel
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM
from transformers.distributed import DistributedConfig

STEPS = 8


def write_weights(log, model):
    tensors = [it.full_tensor() if isinstance(it, DTensor) else it for it in model.parameters()]
    write_result(log, flatten(tensors))
    torch.distributed.barrier()


def trainer(log, layout):
    class Faults(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            log.inject_fault_at(f"forward {state.global_step}")

    torch.manual_seed(0)
    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8}
    model = LlamaForCausalLM(LlamaConfig(**sizes, num_hidden_layers=1, num_attention_heads=2))
    meshes = {
        "fsdp2": {"fsdp_size": 2},
        "hsdp": {"fsdp_size": 2, "dp_replicate_size": 2},
        "tensor": {"tp_size": 2},
    }
    # Accelerate accepts tensor parallelism only on accelerators, although it works on CPUs.
    accelerate.ParallelismConfig._validate_accelerator = lambda *args: None
    if layout in meshes:
        folder = log.folder / f"pretrained-{current_rank()}"
        model.save_pretrained(folder)
        model = LlamaForCausalLM.from_pretrained(
            folder, distributed_config=DistributedConfig(**meshes[layout])
        )

    settings = {"use_cpu": True, "disable_tqdm": True, "report_to": [], "save_strategy": "no"}
    settings |= {"max_steps": STEPS, "per_device_train_batch_size": 2, "learning_rate": 0.02}
    args = transformers.TrainingArguments(log.folder / "output", **settings)
    optimizer = None
    if layout == "zero":
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.02)
        # Accelerate reads the state when it wraps the optimizer.
        for rank in range(args.world_size):
            optimizer.consolidate_state_dict(rank)
            if rank == current_rank():
                states = optimizer._all_state_dicts
        optimizer._all_state_dicts = states

    rows = [{"input_ids": it, "labels": it} for it in torch.randint(16, (24, 5))]
    transformers.Trainer(
        model, args, train_dataset=rows, callbacks=[Faults()], optimizers=(optimizer, None)
    ).train()
    write_weights(log, model)


def lightning(log, layout):
    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def configure_model(self):
            if layout == "fsdp2":
                fully_shard(self.net, mesh=self.device_mesh["data_parallel"])
            elif layout == "hsdp":
                mesh = torch.distributed.init_device_mesh(
                    "cpu", (2, 2), mesh_dim_names=("replica", "shard")
                )
                fully_shard(self.net, mesh=mesh)
            elif layout == "tensor":
                plan = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
                parallel.parallelize_module(
                    self.net.layers, self.device_mesh["tensor_parallel"], plan
                )

        def training_step(self, batch):
            log.inject_fault_at(f"forward {self.global_step}")
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            if layout == "zero":
                return ZeroRedundancyOptimizer(self.parameters(), torch.optim.Adam, lr=0.02)
            return torch.optim.Adam(self.parameters(), 0.02)

        def on_train_end(self):
            write_weights(log, self)

    size = int(os.environ["WORLD_SIZE"])
    mesh_shape = (1, size) if layout == "tensor" else (size, 1)
    pl.Trainer(
        accelerator="cpu",
        devices=size,
        strategy="ddp" if layout == "zero" else pl.strategies.ModelParallelStrategy(*mesh_shape),
        max_steps=STEPS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(Module(), DataLoader(SampleDataset(), 2, shuffle=True))
