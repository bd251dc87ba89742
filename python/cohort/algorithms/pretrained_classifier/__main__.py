"""The fine-tuning entry point for pretrained classifiers."""

from __future__ import annotations

import math
import random
from collections import Counter
from typing import Any

import torch
import transformers

from ... import table
from ...files import InputError
from .. import earlier, loop, pictures
from ..image_classification import labels
from ..images import pixels
from ..images.sources import ChannelFiles, ClassIndex
from ..job import Job

# A class name, paired with an image or with a list of strings.
Example = tuple[str, Any]


def read_text_examples(job: Job, channel: str) -> list[Example]:
    files = job.channels[channel].files()
    if not files:
        raise InputError(f"channel {channel} is empty, expected a table such as data.csv")

    parsed_table = table.read(files, None, rest="text", names=["label"])
    for note in parsed_table.notes:
        job.log(f"channel {channel}: {note}")
    if len(parsed_table.names) not in (2, 3):
        raise InputError(
            f"channel {channel}: found {len(parsed_table.names)} columns, expected a class column and one or two text columns"
        )

    label_index = parsed_table.names.index("label") if "label" in parsed_table.names else 0
    examples = []
    for number, row in enumerate(parsed_table.cells):
        if not (label := row[label_index]):
            raise InputError(f"{parsed_table.place(number)}: the class is missing")
        examples.append(
            (label, [text or "" for text in row[:label_index] + row[label_index + 1 :]])
        )
    return examples


def read_image_examples(job: Job, channel: str) -> list[Example]:
    examples = labels.examples_from_folders(ChannelFiles(job.channels, channel, "lst"))
    return [(str(it.keys[0]), it.source) for it in examples]


def load(auto_class: Any, source: str, **options: Any) -> Any:
    try:
        return auto_class.from_pretrained(source, **options)
    except (OSError, ValueError) as error:
        reason = " ".join(str(error).split())[:300]
        if "gated repo" in reason:
            reason = "it is gated; accept its terms on the hub, and set HF_TOKEN"
        raise InputError(f"cannot load the model {source}: {reason}") from None


class FineTuner:
    def __init__(self, job: Job, source: str) -> None:
        self.job = job
        config = load(transformers.AutoConfig, source)
        self.is_image = type(config) in transformers.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING
        read = read_image_examples if self.is_image else read_text_examples
        self.train = read(job, "train")
        self.names = ClassIndex([label for label, _ in self.train], {}, None).names
        if not 2 <= len(self.names) <= max(20, len(self.train) // 2):
            hint = (
                ""
                if self.is_image
                else "; the class is the first column, or the column named label"
            )
            raise InputError(
                f"channel train: found {len(self.names)} classes in {len(self.train)} examples, "
                f"expected at least 2, with several examples each{hint}"
            )

        self.class_ids = {name: number for number, name in enumerate(self.names)}
        self.validation = read(job, "validation") if "validation" in job.channels else self.split()
        if unknown_classes := sorted({label for label, _ in self.validation} - {*self.names}):
            raise InputError(
                f"channel validation: the class {unknown_classes[0]!r:.40} is not in train"
            )
        job.log(
            f"{len(self.train)} examples for training and {len(self.validation)} for validation, "
            f"in {len(self.names)} classes: {', '.join(self.names):.200}"
        )

        processor_class, model_class = (
            (transformers.AutoImageProcessor, transformers.AutoModelForImageClassification)
            if self.is_image
            else (transformers.AutoTokenizer, transformers.AutoModelForSequenceClassification)
        )
        self.processor = load(processor_class, source)
        self.network = load(
            model_class,
            source,
            id2label=dict(enumerate(self.names)),
            label2id=self.class_ids,
            problem_type="single_label_classification",
            ignore_mismatched_sizes=True,
            dtype=torch.float32,
        ).to(loop.device())

        self.max_length = min(getattr(self.processor, "model_max_length", 512), 512)
        if not self.is_image:
            sizes = (len(self.processor(*it, verbose=False).input_ids) for _, it in self.train)
            if truncated_count := sum(token_count > self.max_length for token_count in sizes):
                job.log(f"{truncated_count} examples are truncated to {self.max_length} tokens")

    def split(self) -> list[Example]:
        """Removes a stratified validation split from the training data, and returns it."""
        ratio = self.job.settings["validation_split_ratio"]
        remaining_quota = {
            name: int(count * ratio)
            for name, count in Counter(label for label, _ in self.train).items()
        }
        # The training examples, then the validation examples.
        splits: tuple[list[Example], list[Example]] = [], []
        for example in random.Random(0).sample(self.train, len(self.train)):
            remaining_quota[example[0]] -= 1
            splits[remaining_quota[example[0]] >= 0].append(example)

        self.train = splits[0]
        return splits[1]

    def compute(self, batch: list[Example]) -> Any:
        if self.is_image:
            images = [pixels.decode(it.read(), it.name) for _, it in batch]
            inputs = self.processor(images, return_tensors="pt")
        else:
            columns = map(list, zip(*(texts for _, texts in batch), strict=True))
            tokenizer_options = {"padding": True, "truncation": True, "max_length": self.max_length}
            inputs = self.processor(*columns, return_tensors="pt", **tokenizer_options)

        inputs["labels"] = torch.tensor([self.class_ids[label] for label, _ in batch])
        return self.network(**inputs.to(loop.device()))

    def validate(self, batch_size: int) -> tuple[float, list[int], list[int]]:
        """Returns the mean loss, the true classes and the predicted classes."""
        self.network.eval()
        loss = 0.0
        predictions = []
        with torch.no_grad():
            for start in range(0, len(self.validation), batch_size):
                outputs = self.compute(self.validation[start : start + batch_size])
                loss += outputs.loss.item() * len(outputs.logits) / len(self.validation)
                predictions += outputs.logits.argmax(1).tolist()
        return loss, [self.class_ids[label] for label, _ in self.validation], predictions

    def optimizer(self) -> Any:
        settings = self.job.settings
        layers = self.network.modules()
        default_rate = 5e-4 if any(isinstance(it, torch.nn.BatchNorm2d) for it in layers) else 5e-5
        if settings["train_only_top_layer"]:
            self.network.base_model.requires_grad_(False)
            default_rate = 3e-3
        rate = settings["adam-learning-rate"] or settings["learning_rate"] or default_rate
        return torch.optim.AdamW([it for it in self.network.parameters() if it.requires_grad], rate)

    def run(self) -> None:
        job, settings, example_count = self.job, self.job.settings, len(self.train)
        batch_size = settings["batch-size"] or settings["batch_size"]
        optimizer = self.optimizer()
        steps_per_epoch = math.ceil(example_count / batch_size)
        training = loop.TrainingLoop(job, self.network, optimizer)
        state = training.state
        total_steps = steps_per_epoch * settings["epochs"]

        def batches(rng: random.Random) -> list[list[Example]]:
            order = rng.sample(self.train, example_count)
            return [order[start::steps_per_epoch] for start in range(steps_per_epoch)]

        for batch in training.batches(batches):
            # Warm up for the first tenth of the steps, then decay linearly.
            lr_factor = min(
                state["step"] / (total_steps // 10 + 1),
                (total_steps + 1 - state["step"]) / total_steps,
            )
            optimizer.param_groups[0]["lr"] = optimizer.defaults["lr"] * lr_factor

            loss = self.compute(batch).loss
            training.optimizer_step(loss, {"train:loss": loss.item() * len(batch) / example_count})
            # The batch counter `done` returns to 0 at the end of an epoch.
            if state["done"] == 0:
                self.report(training, batch_size)
                state["is_over"] = state["epochs"] == settings["epochs"]

        def build_charts(_: int) -> list[Any]:
            _loss, truth, predictions = self.validate(batch_size)
            return (
                [pictures.confusion_matrix_chart("validation", truth, predictions, self.names)]
                if truth
                else []
            )

        training.finish(self.save, build_charts)

    def report(self, training: loop.TrainingLoop, batch_size: int) -> None:
        epoch = training.state["epochs"]
        metrics = dict(training.state["sums"])
        loss, truth, predictions = self.validate(batch_size)
        if truth:
            accuracy = sum(a == b for a, b in zip(truth, predictions, strict=True)) / len(truth)
            metrics |= {"validation:loss": loss, "validation:accuracy": accuracy}
            if self.job.is_requested:
                # Code written for SageMaker JumpStart parses these log lines.
                text_metrics = {"eval_loss": round(loss, 4), "eval_accuracy": round(accuracy, 4)}
                self.job.log(f"val Acc: {accuracy:.4f}" if self.is_image else str(text_metrics))
        training.report(epoch, metrics, loss if truth else None, 0)

    def save(self) -> None:
        self.network.save_pretrained(self.job.model)
        self.processor.save_pretrained(self.job.model)


def train(job: Job) -> None:
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    with earlier.open_initial_model(job) as folder:
        if not (source := folder or job.settings["pretrained_model"]):
            raise InputError("expected the hyperparameter pretrained_model, or the `model` channel")
        FineTuner(job, str(source)).run()


loop.main(__package__, train)
