"""Programs with state that neither library saves. Each kind of state is a `Feature`, which works under both."""

import collections
import copy
import itertools
import json
import logging
import math
import os
import random
import signal
import time
from pathlib import Path

import numpy
import pytorch_lightning as pl
import torch
import transformers
from programs import Net, SampleDataset, current_rank, make_sample
from torch.utils.data import DataLoader, default_collate
from transformers.integrations import WandbCallback

STEPS = 16
penalty_weight = 0.1
has_global_folder = False


class Feature:
    """The hooks that both programs call."""

    def __init__(self, net):
        self.net = net
        self.first = net.layers[0].weight

    def on_train_start(self):
        pass

    def on_epoch_start(self, epoch, optimizer):
        pass

    def extra_loss(self, batch):
        return 0

    def on_step_end(self, step):
        pass

    def on_evaluated(self, step):
        pass

    def result(self):
        return []


class Teacher(Feature):
    """A module that only closures know. Updates through `.data` leave no trace in version counters."""

    def __init__(self, net):
        super().__init__(net)
        teacher = copy.deepcopy(net).requires_grad_(False)
        decay = 0.5

        def update(step):
            nonlocal decay
            if step % 4 == 0:
                decay *= 0.9
                teacher.layers[0].weight.data.lerp_(self.first.data, decay)

        self.on_step_end = update
        self.extra_loss = lambda batch: (self.first - teacher.layers[0].weight).square().sum()


class UnseededTarget(Feature):
    """A frozen module that is different in each process."""

    def __init__(self, net):
        super().__init__(net)
        self.target = torch.nn.Linear(100, 100).requires_grad_(False)
        self.target.weight.fill_(os.getpid())


class PlainValues(Feature):
    calls = 0

    def __init__(self, net):
        super().__init__(net)
        self.recent = collections.deque(maxlen=3)
        self.history = collections.defaultdict(list)
        self.initial_scale = self.scale = torch.ones(())
        self.epochs = self.evaluations = 0

    def on_train_start(self):
        self.anchor = self.first.detach().clone()

    def on_epoch_start(self, epoch, optimizer):
        self.epochs += 1
        self.first.data.mul_(0.9)

    def extra_loss(self, batch):
        PlainValues.calls += 1
        return penalty_weight * self.scale * (self.first - self.anchor).square().sum()

    def on_step_end(self, step):
        global penalty_weight
        penalty_weight *= 1.1
        self.scale = self.scale + self.initial_scale
        self.recent.append(step)
        self.history["sums"].append(sum(self.recent))

    def on_evaluated(self, step):
        self.evaluations += 1

    def result(self):
        return [self.calls, self.epochs, self.evaluations, *self.history["sums"]]


class LateAverage(Feature):
    """A module that is created during training, and another one with an optimizer of its own."""

    def __init__(self, net):
        super().__init__(net)
        self.average = None
        self.probe = torch.nn.Linear(4, 1)
        self.optimizer = torch.optim.Adam(self.probe.parameters(), 0.1)

    def on_step_end(self, step):
        if step == 2:
            self.average = torch.optim.swa_utils.AveragedModel(self.net.layers[0])
        if self.average:
            self.average.update_parameters(self.net.layers[0])

        self.probe(self.first.detach()).square().sum().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def result(self):
        return flatten([*self.average.parameters(), *self.probe.parameters()])


class OwnValues(Feature):
    """Values and random numbers that differ between the ranks."""

    def __init__(self, net):
        super().__init__(net)
        self.generator = random.Random(current_rank())
        self.noise = numpy.random.default_rng(current_rank())
        self.counts = numpy.zeros(24)
        self.center = torch.zeros(4)
        self.means = []

    def on_train_start(self):
        torch.manual_seed(current_rank())

    def extra_loss(self, batch):
        self.counts[batch["index"].tolist()] += self.generator.random() + self.noise.random()
        self.center.lerp_(batch["x"].mean(0), 0.5)
        self.means.append(batch["x"].mean())
        return (self.first @ self.center.clone()).square().mean()

    def result(self):
        return [*self.counts, *flatten(self.means)]


class Freezing(Feature):
    def __init__(self, net):
        super().__init__(net)
        self.first.requires_grad_(False)

    def on_epoch_start(self, epoch, optimizer):
        if epoch == 1:
            self.first.requires_grad_(True)

    def on_step_end(self, step):
        if step == 2:
            self.net.layers[-1].requires_grad_(False)
            self.net.layers[1].eval()
            self.net.layers[2].p = 0.4


class AddedGroup(Freezing):
    def on_epoch_start(self, epoch, optimizer):
        super().on_epoch_start(epoch, optimizer)
        if epoch == 1:
            optimizer.add_param_group({"params": [self.first], "lr": 0.01})


class MemoryBank(Feature):
    """A large tensor that changes before the update, and differently on each rank."""

    def __init__(self, net):
        super().__init__(net)
        self.bank = torch.zeros(5000, 4)

    def extra_loss(self, batch):
        self.bank[batch["index"]] += batch["x"]
        return (self.first @ self.bank.sum(0)).square().mean() / 100


class BestFile(Feature):
    """Writes its best model, which is the first, to the model folder."""

    best_step = None

    def on_evaluated(self, step):
        if step and self.best_step is None:
            self.best_step = step
            if current_rank() == 0:
                Path(os.environ["CLUSTER_MODEL_DIR"], "best").write_text(str(step))

    def result(self):
        return [int(Path(os.environ["CLUSTER_MODEL_DIR"], "best").read_text())]


class Unkeepable(Feature):
    def __init__(self, net):
        super().__init__(net)
        self.tasks = itertools.cycle("abc")
        self.is_open = False

    def on_step_end(self, step):
        if not self.is_open:
            self.is_open = True
            self.file = open(os.devnull, "w")  # noqa: SIM115
        self.file.write(next(self.tasks))


def process_folder(name):
    """Returns a path that no other process has, like a temporary folder on another host."""
    return Path(os.environ["CLUSTER_MODEL_DIR"]).with_name(f"{name}-{os.getpid()}")


class LazySetup(Feature):
    """Setup that each process must do once, in its usual spellings."""

    def __init__(self, net):
        super().__init__(net)
        self.ready = False
        self.status = {"ready": False, "steps": 0}
        is_exported = False

        def export():
            nonlocal is_exported
            if is_exported:
                return
            os.environ["LAZY_RUN"] = "1"
            is_exported = True

        self.export = export

    def prepare(self):
        process_folder("helper").mkdir()
        self.is_prepared = True

    def on_step_end(self, step):
        global has_global_folder
        if not self.ready:
            os.makedirs(process_folder("attribute"))
            self.ready = True
        if not hasattr(self, "is_prepared"):
            self.prepare()
        if not has_global_folder:
            from os import makedirs

            makedirs(process_folder("global"))
        has_global_folder = True
        if not self.status["ready"]:
            self.status["ready"] = True
            os.mkdir(process_folder("item"))
        self.export()

        self.status["steps"] += 1
        for name in ("attribute", "helper", "global", "item"):
            (process_folder(name) / "log").write_text(os.environ["LAZY_RUN"])

    def result(self):
        return [self.status["steps"]]


class Integration(Feature, WandbCallback):
    """Uses the `_initialized` flag of transformers' logging callbacks."""

    _initialized = False

    def on_step_end(self, step):
        if not self._initialized:
            os.environ["INTEGRATION_RUN"] = "1"
            self._initialized = True
        assert "INTEGRATION_RUN" in os.environ


class TrainingFlags(Feature):
    """Flags that must be restored. One has the name of a flag of `LazySetup`."""

    ready = is_phase_two = is_shrunk = is_announced = False

    def extra_loss(self, batch):
        if not self.ready:
            self.scale = torch.std(batch["x"])
            self.ready = True
        return self.scale * (self.is_phase_two + self.is_announced) * self.first.square().sum()

    def on_step_end(self, step):
        if step == 2 and not self.is_phase_two:
            print("phase two")
            self.is_phase_two = True
        if step == 2 and not self.is_announced:
            os.makedirs(process_folder("phase"))
            self.is_announced = True
        if not self.is_shrunk:
            os.makedirs(process_folder("shrunk"))
            self.first.data.mul_(0.5)
            self.is_shrunk = True


class ValueGuards(Feature):
    """Setup behind values that are not Boolean, and a counter that only kills the process."""

    calls = trained = 0
    path = epoch = None

    def extra_loss(self, batch):
        if "CLUSTER_CHECKPOINT_DIR" in os.environ and self.trained == 9:
            os.kill(os.getpid(), signal.SIGTERM)
        self.trained += 1
        return 0

    def on_step_end(self, step):
        if self.calls == 0:
            os.environ["COUNTED_RUN"] = "1"
        self.calls += 1
        if self.path is None:
            self.path = process_folder("path")
            self.path.mkdir()
        if step // 6 != self.epoch:
            self.epoch = step // 6
            os.makedirs(process_folder("path") / str(step // 6))
        (self.path / str(step // 6) / "log").write_text(os.environ["COUNTED_RUN"])


def kill_process():
    if "CLUSTER_CHECKPOINT_DIR" not in os.environ:
        return
    os.kill(os.getpid(), signal.SIGTERM)


def kill_at_ten(count):
    if count == 10:
        kill_process()


class IndirectKills(Feature):
    """Counters that kill through helper functions. Training also uses `scale` and `period`."""

    logged = passed = scale = period = 0

    def extra_loss(self, batch):
        self.logged += 1
        if self.logged % 2:
            logging.getLogger(__name__).debug("batch %d", self.logged)
        if self.logged == 10:
            kill_process()

        self.passed += 1
        kill_at_ten(self.passed)

        self.period += 1
        if self.period % 3 == 0:
            self.grow_or_kill()

        self.scale += 1
        kill_at_ten(-self.scale)
        return math.log(self.scale) * self.first.square().mean()

    def grow_or_kill(self):
        self.scale += 1
        if self.scale < 1000:
            return
        os.abort()


class DivergenceCheck(Feature):
    """Fails on purpose, and would not without its state."""

    bad_steps = 0

    def extra_loss(self, batch):
        self.bad_steps += 1
        if self.bad_steps == 12:
            raise RuntimeError("training has diverged")
        return 0


class CountedSetup(Feature):
    """A counter that is both state and the guard of setup."""

    calls = 0

    def on_step_end(self, step):
        if self.calls == 0:
            process_folder("counted").mkdir()
        self.calls += 1
        if current_rank() == 0:
            (process_folder("counted") / str(self.calls)).touch()


class HiddenSetup(Feature):
    """Setup that no analysis finds."""

    def __init__(self, net):
        super().__init__(net)
        self.pending = ["hidden"]

    def on_step_end(self, step):
        while self.pending:
            process_folder(self.pending.pop()).mkdir()
        (process_folder("hidden") / "log").touch()


class Broken(Feature):
    """Has an error that restored state does not cause."""

    def extra_loss(self, batch):
        assert "IS_BROKEN" not in os.environ
        return 0


class SlowOptimizer(torch.optim.SGD):
    def state_dict(self):
        deadline = time.thread_time() + 0.015
        while time.thread_time() < deadline:
            pass
        return super().state_dict()


class CostlyState(Feature):
    """State that is slow to read and large to send."""

    def __init__(self, net):
        super().__init__(net)
        self.optimizer = SlowOptimizer([torch.zeros(1)])

    def on_step_end(self, step):
        self.preview = bytes([step]) * 2_200_000


class NoisyCollator:
    def __init__(self):
        self.generator = torch.Generator().manual_seed(current_rank())

    def __call__(self, samples):
        batch = default_collate(samples)
        batch["x"] += (torch.rand(4, generator=self.generator) + torch.rand(4)) / 10
        return batch


class MaskingCollator:
    """Draws only from a nested generator of its own, as augmentation libraries do."""

    def __init__(self):
        self.transforms = [{"generator": numpy.random.default_rng(0)}]

    def __call__(self, samples):
        batch = default_collate(samples)
        batch["x"][:, self.transforms[0]["generator"].integers(4)] = 0
        return batch


class QueueLoader:
    """A loader whose state names the rows of its own rank, in another order each epoch."""

    def __init__(self):
        self.rows = list(range(current_rank(), 24, 2))
        self.generator = random.Random(current_rank())
        self.unread = []

    def __len__(self):
        return len(self.rows) // 2

    def __iter__(self):
        self.unread = self.unread or self.generator.sample(self.rows, len(self.rows))
        while self.unread:
            yield default_collate([make_sample(self.unread.pop()) for _ in range(2)])

    def state_dict(self):
        return {"unread": self.unread}

    def load_state_dict(self, state):
        self.unread = state["unread"]


def flatten(tensors):
    return [number for it in tensors for number in it.detach().flatten().tolist()]


def write_result(log, parts):
    (log.folder / f"result-{current_rank()}.json").write_text(json.dumps(parts))


def write_features(log, net, features, **more):
    results = {type(it).__name__: it.result() for it in features}
    write_result(log, {"weights": flatten(net.state_dict().values()), **results, **more})


def trainer(
    log,
    kinds=(),
    keeps_best=False,
    has_own_format=False,
    steps=STEPS,
    workers=0,
    new_collator=NoisyCollator,
):
    net = Net(noisy=True)
    features = [kind(net) for kind in kinds]

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, *args, **options):
            loss = super().compute_loss(model, inputs, *args, **options)
            if model.training:
                loss = loss + sum(it.extra_loss(inputs) for it in features)
            place = "forward" if model.training else "evaluation"
            log.inject_fault_at(f"{place} {self.state.global_step}")
            return loss

        def evaluation_loop(self, *args, **options):
            output = super().evaluation_loop(*args, **options)
            output.metrics["eval_score"] = -self.state.global_step
            return output

    class OwnFormatTrainer(Trainer):
        """Saves a value that only its own methods can reach."""

        def training_step(self, *args):
            os.environ["TRAINED"] = os.environ.get("TRAINED", "") + "."
            return super().training_step(*args)

        def _save_optimizer_and_scheduler(self, folder):
            super()._save_optimizer_and_scheduler(folder)
            Path(folder, "trained").write_text(os.environ["TRAINED"])

        def _load_optimizer_and_scheduler(self, folder):
            super()._load_optimizer_and_scheduler(folder)
            os.environ["TRAINED"] = Path(folder, "trained").read_text()

    class Hooks(transformers.TrainerCallback):
        # A callback of the library has an attribute of this name too.
        current_step = 0

        def on_train_begin(self, args, state, control, **_):
            for feature in features:
                feature.on_train_start()

        def on_epoch_begin(self, args, state, control, optimizer, **_):
            for feature in features:
                feature.on_epoch_start(state.epoch, optimizer)

        def on_step_end(self, args, state, control, **_):
            log.inject_fault_at(f"callbacks {state.global_step}")
            self.current_step += 1
            for feature in features:
                feature.on_step_end(self.current_step)

        def on_evaluate(self, args, state, control, **_):
            for feature in features:
                feature.on_evaluated(state.global_step)

    settings = {"use_cpu": True, "disable_tqdm": True, "report_to": [], "label_names": ["y"]}
    settings |= {
        "max_steps": steps,
        "eval_strategy": "steps",
        "eval_steps": 4,
        "save_strategy": "no",
        "dataloader_num_workers": workers,
    }
    if keeps_best:
        settings |= {"save_strategy": "steps", "save_steps": 4, "save_total_limit": 1}
        settings |= {"load_best_model_at_end": True, "metric_for_best_model": "score"}
    batch = 4 // int(os.environ["WORLD_SIZE"])
    args = transformers.TrainingArguments(
        os.environ["CLUSTER_MODEL_DIR"], per_device_train_batch_size=batch, **settings
    )

    trainer_class = OwnFormatTrainer if has_own_format else Trainer
    optimizers = torch.optim.Adam(net.parameters(), 0.02), None
    data = SampleDataset()
    trainer_class(
        net, args, new_collator(), data, data, callbacks=[Hooks()], optimizers=optimizers
    ).train()
    write_features(log, net, features, trained=[len(os.environ.get("TRAINED", ""))])


def lightning(
    log,
    kinds=(),
    keeps_best=False,
    has_queue=False,
    is_reloaded=False,
    steps=STEPS,
    workers=0,
    new_collator=NoisyCollator,
):
    net = Net(noisy=True)
    features = [kind(net) for kind in kinds]
    batch = 4 // int(os.environ["WORLD_SIZE"])

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net
            self.epoch_losses = []
            self.rows = 28

        def train_dataloader(self):
            self.rows -= 4
            data = torch.utils.data.Subset(SampleDataset(), range(self.rows))
            if has_queue:
                return QueueLoader()
            return DataLoader(
                data, batch, shuffle=True, num_workers=workers, collate_fn=new_collator()
            )

        def on_train_start(self):
            for feature in features:
                feature.on_train_start()

        def on_train_epoch_start(self):
            for feature in features:
                feature.on_epoch_start(self.current_epoch, self.trainer.optimizers[0])

        def training_step(self, batch):
            loss = self.net(**batch)["loss"] + sum(it.extra_loss(batch) for it in features)
            self.log("loss", loss, on_step=False, on_epoch=True)
            log.inject_fault_at(f"forward {self.global_step}")
            return loss

        def on_train_batch_end(self, *_):
            log.inject_fault_at(f"callbacks {self.global_step}")
            for feature in features:
                feature.on_step_end(self.global_step)

        def on_train_epoch_end(self):
            self.epoch_losses.append(float(self.trainer.callback_metrics["loss"]))

        def validation_step(self, batch):
            log.inject_fault_at(f"evaluation {self.global_step}")
            self.log("error", float(self.global_step))

        def on_validation_end(self):
            for feature in features:
                feature.on_evaluated(self.global_step)

        def configure_optimizers(self):
            parameters = [
                it for it in self.parameters() if it.requires_grad or AddedGroup not in kinds
            ]
            return torch.optim.Adam(parameters, 0.02)

    best = pl.callbacks.ModelCheckpoint(monitor="error")
    module = Module()
    pl.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        max_steps=steps,
        val_check_interval=4,
        check_val_every_n_epoch=None,
        reload_dataloaders_every_n_epochs=int(is_reloaded),
        default_root_dir=os.environ["CLUSTER_MODEL_DIR"],
        logger=keeps_best,
        callbacks=[best] if keeps_best else [],
        enable_checkpointing=keeps_best,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(module, val_dataloaders=DataLoader(SampleDataset(), 12))

    best_steps = [torch.load(best.best_model_path)["global_step"]] if keeps_best else []
    write_features(log, net, features, losses=module.epoch_losses, best=best_steps)
