"""Trains."""

from __future__ import annotations

import math
import random
from collections import Counter
from typing import Any

import torch
import transformers

from ... import table
from ...files import Refusal
from .. import earlier, loop, pictures
from ..image_classification import labels
from ..images import pixels
from ..images.sources import Classes, Files
from ..job import Job

# A class, and an image or the texts.
Example = tuple[str, Any]


def texts_of(job: Job, channel: str) -> list[Example]:
    files = job.channels[channel].files()
    if not files:
        raise Refusal(f"channel {channel} is empty, expected a table such as data.csv")
    found = table.read(files, None, rest="text", names=["label"])
    for note in found.notes:
        job.say(f"channel {channel}: {note}")
    if len(found.names) not in (2, 3):
        raise Refusal(
            f"channel {channel}: found {len(found.names)} columns, expected a class and one or two texts"
        )
    at = found.names.index("label") if "label" in found.names else 0
    examples = []
    for number, row in enumerate(found.cells):
        if not (label := row[at]):
            raise Refusal(f"{found.place(number)}: the class is missing")
        examples.append((label, [text or "" for text in row[:at] + row[at + 1 :]]))
    return examples


def images_of(job: Job, channel: str) -> list[Example]:
    found = labels.of_folders(Files(job.channels, channel, "lst"))
    return [(str(it.keys[0]), it.source) for it in found]


def load(kind: Any, source: str, **options: Any) -> Any:
    try:
        return kind.from_pretrained(source, **options)
    except (OSError, ValueError) as error:
        why = " ".join(str(error).split())[:300]
        if "gated repo" in why:
            why = "it is gated; accept its terms on the hub, and set HF_TOKEN"
        raise Refusal(f"cannot load the model {source}: {why}") from None


class Tuning:
    def __init__(self, job: Job, source: str) -> None:
        self.job, config = job, load(transformers.AutoConfig, source)
        self.is_image = type(config) in transformers.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING
        read = images_of if self.is_image else texts_of
        self.train = read(job, "train")
        self.names = Classes([label for label, _ in self.train], {}, None).names
        if not 2 <= len(self.names) <= max(20, len(self.train) // 2):
            where = "" if self.is_image else "; the class is the first column, or that named label"
            raise Refusal(
                f"channel train: found {len(self.names)} classes in {len(self.train)} examples, "
                f"expected at least 2, with several examples each{where}"
            )
        self.numbers = {name: number for number, name in enumerate(self.names)}
        self.validation = read(job, "validation") if "validation" in job.channels else self.split()
        if unknown := sorted({label for label, _ in self.validation} - {*self.names}):
            raise Refusal(f"channel validation: the class {unknown[0]!r:.40} is not in train")
        job.say(
            f"{len(self.train)} examples for training and {len(self.validation)} for validation, "
            f"of {len(self.names)} classes: {', '.join(self.names):.200}"
        )
        processor, model = (
            (transformers.AutoImageProcessor, transformers.AutoModelForImageClassification)
            if self.is_image
            else (transformers.AutoTokenizer, transformers.AutoModelForSequenceClassification)
        )
        self.processor = load(processor, source)
        self.network = load(
            model,
            source,
            id2label=dict(enumerate(self.names)),
            label2id=self.numbers,
            problem_type="single_label_classification",
            ignore_mismatched_sizes=True,
            dtype=torch.float32,
        ).to(loop.device())
        self.length = min(getattr(self.processor, "model_max_length", 512), 512)
        if not self.is_image:
            sizes = (len(self.processor(*it, verbose=False).input_ids) for _, it in self.train)
            if cut := sum(size > self.length for size in sizes):
                job.say(f"{cut} examples are cut after {self.length} tokens")

    def split(self) -> list[Example]:
        """Takes the same share of each class out of the training data."""
        ratio = self.job.settings["validation_split_ratio"]
        left = {it: int(n * ratio) for it, n in Counter(label for label, _ in self.train).items()}
        both: tuple[list[Example], list[Example]] = [], []
        for example in random.Random(0).sample(self.train, len(self.train)):
            left[example[0]] -= 1
            both[left[example[0]] >= 0].append(example)
        self.train = both[0]
        return both[1]

    def compute(self, batch: list[Example]) -> Any:
        if self.is_image:
            images = [pixels.decode(it.read(), it.name) for _, it in batch]
            inputs = self.processor(images, return_tensors="pt")
        else:
            columns = map(list, zip(*(texts for _, texts in batch), strict=True))
            cut = {"padding": True, "truncation": True, "max_length": self.length}
            inputs = self.processor(*columns, return_tensors="pt", **cut)
        inputs["labels"] = torch.tensor([self.numbers[label] for label, _ in batch])
        return self.network(**inputs.to(loop.device()))

    def validate(self, size: int) -> tuple[float, list[int], list[int]]:
        """The mean loss, the true classes and the predicted ones."""
        self.network.eval()
        loss, guesses = 0.0, []
        with torch.no_grad():
            for at in range(0, len(self.validation), size):
                found = self.compute(self.validation[at : at + size])
                loss += found.loss.item() * len(found.logits) / len(self.validation)
                guesses += found.logits.argmax(1).tolist()
        return loss, [self.numbers[label] for label, _ in self.validation], guesses

    def optimizer(self) -> Any:
        given, layers = self.job.settings, self.network.modules()
        usual = 5e-4 if any(isinstance(it, torch.nn.BatchNorm2d) for it in layers) else 5e-5
        if given["train_only_top_layer"]:
            self.network.base_model.requires_grad_(False)
            usual = 3e-3
        rate = given["adam-learning-rate"] or given["learning_rate"] or usual
        return torch.optim.AdamW([it for it in self.network.parameters() if it.requires_grad], rate)

    def run(self) -> None:
        job, given, count = self.job, self.job.settings, len(self.train)
        size, optimizer = given["batch-size"] or given["batch_size"], self.optimizer()
        steps, training = math.ceil(count / size), loop.Loop(job, self.network, optimizer)
        state, total = training.state, steps * given["epochs"]

        def batches(dice: random.Random) -> list[list[Example]]:
            order = dice.sample(self.train, count)
            return [order[at::steps] for at in range(steps)]

        for batch in training.batches(batches):
            # It rises for a tenth of the steps, and then falls.
            share = min(state["step"] / (total // 10 + 1), (total + 1 - state["step"]) / total)
            optimizer.param_groups[0]["lr"] = optimizer.defaults["lr"] * share
            loss = self.compute(batch).loss
            training.learn(loss, {"train:loss": loss.item() * len(batch) / count})
            if state["done"] == 0:
                self.report(training, size)
                state["is_over"] = state["epochs"] == given["epochs"]

        def draw(_: int) -> list[Any]:
            _loss, truth, guesses = self.validate(size)
            return [pictures.confusion("validation", truth, guesses, self.names)] if truth else []

        training.finish(self.save, draw)

    def report(self, training: loop.Loop, size: int) -> None:
        epoch, metrics = training.state["epochs"], dict(training.state["sums"])
        loss, truth, guesses = self.validate(size)
        if truth:
            right = sum(a == b for a, b in zip(truth, guesses, strict=True)) / len(truth)
            metrics |= {"validation:loss": loss, "validation:accuracy": right}
            if self.job.is_requested:
                # What programs for JumpStart look for in the log.
                of_text = {"eval_loss": round(loss, 4), "eval_accuracy": round(right, 4)}
                self.job.say(f"val Acc: {right:.4f}" if self.is_image else str(of_text))
        training.report(epoch, metrics, loss if truth else None, 0)

    def save(self) -> None:
        self.network.save_pretrained(self.job.model)
        self.processor.save_pretrained(self.job.model)


def train(job: Job) -> None:
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    with earlier.folder_of(job) as folder:
        if not (source := folder or job.settings["pretrained_model"]):
            raise Refusal("expected the hyperparameter pretrained_model, or the channel model")
        Tuning(job, str(source)).run()


loop.main(__package__, train)
