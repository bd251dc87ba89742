"""Ordinary Trainer and Lightning programs that are unaware of `--recover`, and a check of their results.

Each rank logs the samples of every step that it finishes. Each fault is injected once, at a point such as
`forward 5`. With `own=True`, a program also saves its own checkpoints.
"""

import collections
import json
import os
import signal
import sys
import time
import warnings
from pathlib import Path

import pytorch_lightning as pl
import torch
import transformers
from torch.utils.data import DataLoader, DistributedSampler

SAMPLE_COUNT = 24
EPOCHS = 3
warnings.simplefilter("ignore")


def current_rank():
    return int(os.environ.get("RANK", "0"))


class TrainingLog:
    """Records training progress, and injects `faults` such as {"forward 5": [rank, action]}."""

    def __init__(self, folder, faults):
        self.folder = Path(folder)
        self.faults = faults
        self.samples = []
        self.folder.mkdir(parents=True, exist_ok=True)

    def note(self, kind, step, value):
        with open(self.folder / "log", "a") as file:
            file.write(json.dumps([kind, step, value]) + "\n")

    def finish(self, step):
        self.note("step", step, self.samples)
        self.samples = []

    def inject_fault_at(self, fault_point):
        victim, action = self.faults.get(fault_point, (None, None))
        fault_marker = self.folder / fault_point
        if victim != current_rank() or fault_marker.exists():
            return

        if action in ("kill", "stop", "freeze"):
            # Give the other ranks time to log the previous step.
            time.sleep(0.3)
        fault_marker.touch()

        if action == "raise":
            raise RuntimeError("cannot read the data: Connection reset by peer")
        if action == "notice":
            return os.kill(os.getpid(), signal.SIGTERM)
        if action == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if action == "freeze":
            os.kill(os.getpid(), signal.SIGSTOP)
        # Wait for the test to stop the program.
        time.sleep(1000)


def make_sample(index):
    x = torch.sin(torch.arange(1.0, 5) * (index + 1))
    return {"x": x, "y": x.sum() ** 2, "index": index}


class SampleDataset(torch.utils.data.Dataset):
    def __len__(self):
        return SAMPLE_COUNT

    def __getitem__(self, index):
        return make_sample(index)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return map(make_sample, torch.randperm(SAMPLE_COUNT).tolist())


class Net(torch.nn.Module):
    def __init__(self, noisy=False, width=8):
        super().__init__()
        torch.manual_seed(1)
        noise = [torch.nn.BatchNorm1d(width), torch.nn.Dropout(0.2)] if noisy else []
        first = torch.nn.Linear(4, width, bias=False)
        last = torch.nn.Linear(width, 1)
        self.layers = torch.nn.Sequential(first, *noise, torch.nn.Tanh(), last)

    def forward(self, x, y, index=None):
        return {"loss": (self.layers(x)[:, 0] - y).square().mean()}


def record_weights(log, net, **results):
    if current_rank() == 0:
        weights = torch.cat([tensor.flatten().double() for tensor in net.state_dict().values()])
        log.note("weights", 0, [*weights.tolist(), *results.values()])


def fold_dataset(fold):
    """Returns all samples, in an order that depends on the fold."""
    order = [(index + fold) % SAMPLE_COUNT for index in range(SAMPLE_COUNT)]
    return torch.utils.data.Subset(SampleDataset(), order) if fold else SampleDataset()


def trainer(log, stream=False, noisy=False, width=8, patience=None, own=False, **settings):
    fold = settings.pop("fold", 0)
    rate = settings.pop("rate", 0.05)

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, *args, **options):
            loss = super().compute_loss(model, inputs, *args, **options)
            if model.training:
                log.samples += inputs["index"].tolist()
            log.inject_fault_at(
                f"{'forward' if model.training else 'evaluation'} {self.state.global_step}"
            )
            return loss

    class LoggingCallback(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            log.finish(state.global_step)

        def on_evaluate(self, args, state, control, **_):
            if current_rank() == 0:
                log.note("evaluated", state.global_step, None)

    output = os.environ.get("CLUSTER_CHECKPOINT_DIR", log.folder / "output")
    # Look for a checkpoint the way Hugging Face's examples do.
    last_checkpoint = (
        transformers.trainer_utils.get_last_checkpoint(output) if os.path.isdir(output) else None
    )
    is_empty = not os.path.isdir(output) or not os.listdir(output)
    assert settings.pop("overwrite", False) or last_checkpoint or is_empty, (
        "output_dir is not empty"
    )

    defaults = {"per_device_train_batch_size": 2, "num_train_epochs": EPOCHS, "learning_rate": rate}
    defaults |= {
        "eval_strategy": "epoch",
        "save_strategy": "steps" if own else "no",
        "save_steps": 4,
    }
    defaults |= {"use_cpu": True, "disable_tqdm": True, "report_to": [], "label_names": ["y"]}
    args = transformers.TrainingArguments(output, **defaults | settings)

    net = Net(noisy, width)
    data = Stream() if stream else fold_dataset(fold)
    callbacks = [LoggingCallback()]
    if patience:
        # No improvement reaches the threshold of 1000, so only `patience` decides when to stop.
        callbacks.append(transformers.EarlyStoppingCallback(patience, 1000))
    hf_trainer = Trainer(
        net, args, train_dataset=data, eval_dataset=SampleDataset(), callbacks=callbacks
    )
    loss = hf_trainer.train(resume_from_checkpoint=last_checkpoint).training_loss

    log.inject_fault_at("end")
    record_weights(log, net, **{"loss": loss} if args.world_size == 1 and noisy else {})
    log.inject_fault_at("after")


def lightning(log, stream=False, noisy=False, width=8, patience=None, own=False, **settings):
    batch = settings.pop("batch", 2)
    workers = settings.pop("workers", 0)
    is_sharded = settings.pop("sharded", False)
    is_seeded = settings.pop("seeded", True)
    fold = settings.pop("fold", 0)
    rate = settings.pop("rate", 0.05)

    class Module(pl.LightningModule):
        def __init__(self, rate):
            super().__init__()
            self.save_hyperparameters({"rate": rate})
            self.net = Net(noisy, width)
            self.step = None

        def on_train_epoch_start(self):
            self.losses = []

        def training_step(self, batch):
            loss = self.net(**batch)["loss"]
            log.samples += batch["index"].tolist()
            log.inject_fault_at(f"forward {self.global_step}")
            self.step = self.global_step
            self.losses.append(loss.detach())
            return loss

        def on_train_batch_end(self, *_):
            if self.global_step != self.step:
                log.finish(self.global_step)

        def on_train_epoch_end(self):
            self.log("mean", torch.stack(self.losses).mean())

        def validation_step(self, batch):
            log.inject_fault_at(f"evaluation {self.global_step}")
            self.log("loss", self.net(**batch)["loss"], sync_dist=True)

        def on_validation_end(self):
            if current_rank() == 0 and not self.trainer.sanity_checking:
                log.note("evaluated", self.global_step, None)

        def on_train_end(self):
            log.inject_fault_at("end")
            record_weights(log, self.net)

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters(), rate)
            if is_sharded:
                from torch.distributed.optim import ZeroRedundancyOptimizer

                optimizer = ZeroRedundancyOptimizer(self.parameters(), torch.optim.Adam, lr=0.05)
            steps = EPOCHS * 12 if stream else self.trainer.estimated_stepping_batches
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1, steps)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    module = Module(rate)
    if not is_seeded:
        torch.seed()

    callbacks = [pl.callbacks.EarlyStopping("loss", 1000, patience)] if patience else []
    if own:
        folder = os.environ.get("CLUSTER_CHECKPOINT_DIR", log.folder)
        callbacks.append(
            pl.callbacks.ModelCheckpoint(folder, every_n_train_steps=4, save_last=True)
        )

    defaults = {
        "accelerator": "cpu",
        "max_epochs": EPOCHS,
        "logger": False,
        "enable_checkpointing": own,
    }
    defaults |= {
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "callbacks": callbacks,
    }
    defaults |= {"devices": int(os.environ.get("LOCAL_WORLD_SIZE", "1"))}
    defaults |= {"num_nodes": int(os.environ.get("GROUP_WORLD_SIZE", "1"))}

    sampler = settings.pop("sampler", None)
    options = {
        "sampler": sampler,
        "shuffle": not (stream or sampler),
        "num_workers": workers,
        "persistent_workers": workers > 0,
    }
    options |= {"multiprocessing_context": "fork" if workers else None}
    data = DataLoader(Stream() if stream else fold_dataset(fold), batch, **options)

    lightning_trainer = pl.Trainer(**defaults | settings)
    lightning_trainer.fit(
        module, data, DataLoader(SampleDataset(), 12), ckpt_path="last" if own else None
    )
    log.inject_fault_at("after")


# Returns the samples of each step, the evaluations and the final weights.
def read_results(folder):
    entries = collections.defaultdict(lambda: collections.defaultdict(list))
    for kind, step, value in map(json.loads, Path(folder, "log").read_text().splitlines()):
        entries[kind][step] += value if kind == "step" else [value]
    steps = {step: sorted(samples) for step, samples in entries["step"].items()}
    return steps, dict(entries["evaluated"]), torch.tensor(entries["weights"][0][-1])


def assert_same_results(folder, baseline_folder, repeated=()):
    """Asserts that both runs have the same samples in each step, the same evaluations and the same weights."""
    (steps, evaluations, weights), expected = read_results(folder), read_results(baseline_folder)
    expected_steps = {
        step: sorted(samples * (2 if step in repeated else 1))
        for step, samples in expected[0].items()
    }
    assert steps == expected_steps, f"{steps}\nexpected {expected_steps}"
    assert repeated or evaluations == expected[1], f"{evaluations}, expected {expected[1]}"
    torch.testing.assert_close(weights, expected[2], rtol=1e-4, atol=1e-4)


def main(folder, faults=None):
    """Trains with both libraries in turn, so that a restart also encounters a finished training.

    Without `faults`, compares the existing logs with uninterrupted single-process runs.
    """
    for program in (trainer, lightning):
        log_dir = Path(folder, program.__name__)
        if faults:
            program(TrainingLog(log_dir, json.loads(faults)[program.__name__]))
        else:
            full_batch_settings = {"per_device_train_batch_size": 4}
            if program is lightning:
                full_batch_settings = {
                    "batch": 4,
                    "sampler": DistributedSampler(SampleDataset(), 1, 0),
                }
            program(TrainingLog(log_dir / "plain", {}), **full_batch_settings)
            assert_same_results(log_dir, log_dir / "plain")


if __name__ == "__main__":
    main(*sys.argv[1:])
