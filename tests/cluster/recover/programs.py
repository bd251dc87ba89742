"""Ordinary programs for Trainer and Lightning, which know nothing of `--recover`, and the check of their results.

Each rank notes the samples of every step that it finishes. A fault strikes once, at a place such as `forward 5`.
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

SAMPLES, EPOCHS = 24, 3
warnings.simplefilter("ignore")


def rank():
    return int(os.environ.get("RANK", "0"))


class Log:
    """`faults`: {"forward 5": [rank, action]}."""

    def __init__(self, folder, faults):
        self.folder, self.faults, self.samples = Path(folder), faults, []
        self.folder.mkdir(parents=True, exist_ok=True)

    def note(self, kind, step, value):
        with open(self.folder / "log", "a") as file:
            file.write(json.dumps([kind, step, value]) + "\n")

    def finish(self, step):
        self.note("step", step, self.samples)
        self.samples = []

    def reach(self, place):
        victim, action = self.faults.get(place, (None, None))
        struck = self.folder / place
        if victim != rank() or struck.exists():
            return
        if action in ("kill", "stop", "freeze"):
            # The others have noted the step before.
            time.sleep(0.3)
        struck.touch()
        if action == "raise":
            raise RuntimeError("cannot read the data: Connection reset by peer")
        if action == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if action == "freeze":
            os.kill(os.getpid(), signal.SIGSTOP)
        # The test stops the program.
        time.sleep(1000)


def row(index):
    x = torch.sin(torch.arange(1.0, 5) * (index + 1))
    return {"x": x, "y": x.sum() ** 2, "index": index}


class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return row(index)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return map(row, torch.randperm(SAMPLES).tolist())


class Net(torch.nn.Module):
    def __init__(self, noisy=False, width=8):
        super().__init__()
        torch.manual_seed(1)
        noise = [torch.nn.BatchNorm1d(width), torch.nn.Dropout(0.2)] if noisy else []
        first, last = torch.nn.Linear(4, width, bias=False), torch.nn.Linear(width, 1)
        self.layers = torch.nn.Sequential(first, *noise, torch.nn.Tanh(), last)

    def forward(self, x, y, index=None):
        return {"loss": (self.layers(x)[:, 0] - y).square().mean()}


def save(log, net, **results):
    if rank() == 0:
        weights = torch.cat([it.flatten().double() for it in net.state_dict().values()])
        log.note("weights", 0, [*weights.tolist(), *results.values()])


def rows(fold):
    """All rows, in an order that depends on the fold."""
    order = [(index + fold) % SAMPLES for index in range(SAMPLES)]
    return torch.utils.data.Subset(Rows(), order) if fold else Rows()


def trainer(log, stream=False, noisy=False, width=8, patience=None, own=False, **settings):
    fold, rate = settings.pop("fold", 0), settings.pop("rate", 0.05)

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, *args, **options):
            loss = super().compute_loss(model, inputs, *args, **options)
            if model.training:
                log.samples += inputs["index"].tolist()
            log.reach(f"{'forward' if model.training else 'evaluation'} {self.state.global_step}")
            return loss

    class Notes(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            log.finish(state.global_step)

        def on_evaluate(self, args, state, control, **_):
            if rank() == 0:
                log.note("evaluated", state.global_step, None)

    output = os.environ.get("CLUSTER_CHECKPOINT_DIR", log.folder / "output")
    # As in Hugging Face's examples.
    last = transformers.trainer_utils.get_last_checkpoint(output) if os.path.isdir(output) else None
    is_empty = not os.path.isdir(output) or not os.listdir(output)
    assert settings.pop("overwrite", False) or last or is_empty, "output_dir is not empty"
    defaults = {"per_device_train_batch_size": 2, "num_train_epochs": EPOCHS, "learning_rate": rate}
    defaults |= {
        "eval_strategy": "epoch",
        "save_strategy": "steps" if own else "no",
        "save_steps": 4,
    }
    defaults |= {"use_cpu": True, "disable_tqdm": True, "report_to": [], "label_names": ["y"]}
    args = transformers.TrainingArguments(output, **defaults | settings)
    net, data, callbacks = Net(noisy, width), Stream() if stream else rows(fold), [Notes()]
    if patience:
        callbacks.append(transformers.EarlyStoppingCallback(patience, 1000))
    made = Trainer(net, args, train_dataset=data, eval_dataset=Rows(), callbacks=callbacks)
    loss = made.train(resume_from_checkpoint=last).training_loss
    log.reach("end")
    save(log, net, **{"loss": loss} if args.world_size == 1 and noisy else {})
    log.reach("after")


def lightning(log, stream=False, noisy=False, width=8, patience=None, own=False, **settings):
    batch, workers = settings.pop("batch", 2), settings.pop("workers", 0)
    is_sharded, is_seeded = settings.pop("sharded", False), settings.pop("seeded", True)
    fold, rate = settings.pop("fold", 0), settings.pop("rate", 0.05)

    class Module(pl.LightningModule):
        def __init__(self, rate):
            super().__init__()
            self.save_hyperparameters({"rate": rate})
            self.net, self.step = Net(noisy, width), None

        def on_train_epoch_start(self):
            self.losses = []

        def training_step(self, batch):
            loss = self.net(**batch)["loss"]
            log.samples += batch["index"].tolist()
            log.reach(f"forward {self.global_step}")
            self.step = self.global_step
            self.losses.append(loss.detach())
            return loss

        def on_train_batch_end(self, *_):
            if self.global_step != self.step:
                log.finish(self.global_step)

        def on_train_epoch_end(self):
            self.log("mean", torch.stack(self.losses).mean())

        def validation_step(self, batch):
            log.reach(f"evaluation {self.global_step}")
            self.log("loss", self.net(**batch)["loss"], sync_dist=True)

        def on_validation_end(self):
            if rank() == 0 and not self.trainer.sanity_checking:
                log.note("evaluated", self.global_step, None)

        def on_train_end(self):
            log.reach("end")
            save(log, self.net)

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters(), rate)
            if is_sharded:
                from torch.distributed.optim import ZeroRedundancyOptimizer

                optimizer = ZeroRedundancyOptimizer(self.parameters(), torch.optim.Adam, lr=0.05)
            steps = EPOCHS * 12 if stream else self.trainer.estimated_stepping_batches
            linear = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1, steps)
            return [optimizer], [{"scheduler": linear, "interval": "step"}]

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
    data = DataLoader(Stream() if stream else rows(fold), batch, **options)
    made = pl.Trainer(**defaults | settings)
    made.fit(module, data, DataLoader(Rows(), 12), ckpt_path="last" if own else None)
    log.reach("after")


def results(folder):
    found = collections.defaultdict(lambda: collections.defaultdict(list))
    for kind, step, value in map(json.loads, Path(folder, "log").read_text().splitlines()):
        found[kind][step] += value if kind == "step" else [value]
    steps = {step: sorted(samples) for step, samples in found["step"].items()}
    return steps, dict(found["evaluated"]), torch.tensor(found["weights"][0][-1])


def check(folder, undisturbed, repeated=()):
    """The same samples in each step, once; the same evaluations; the same weights."""
    (steps, evaluations, weights), expected = results(folder), results(undisturbed)
    wanted = {at: sorted(it * (2 if at in repeated else 1)) for at, it in expected[0].items()}
    assert steps == wanted, f"{steps}\nexpected {wanted}"
    assert repeated or evaluations == expected[1], f"{evaluations}, expected {expected[1]}"
    torch.testing.assert_close(weights, expected[2], rtol=1e-4, atol=1e-4)


def main(folder, faults=None):
    """Trains with both libraries in turn, so that a restart also finds a training that has finished.

    Without `faults`, it compares what they have noted with undisturbed runs of one process.
    """
    for program in (trainer, lightning):
        place = Path(folder, program.__name__)
        if faults:
            program(Log(place, json.loads(faults)[program.__name__]))
        else:
            whole = {"per_device_train_batch_size": 4}
            if program is lightning:
                whole = {"batch": 4, "sampler": DistributedSampler(Rows(), 1, 0)}
            program(Log(place / "plain", {}), **whole)
            check(place, place / "plain")


if __name__ == "__main__":
    main(*sys.argv[1:])
