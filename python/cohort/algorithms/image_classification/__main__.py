"""The image classification training entry point."""

from __future__ import annotations

import random
import re
from collections import Counter
from typing import Any

import torch
from torch.nn import functional

from .. import pictures
from ..images import pixels, training, weights
from ..images.sources import ChannelFiles, ClassIndex, DataError, ImageSource
from ..job import Job
from . import labels
from .network import Classifier

RESNETS = {str(layers): f"resnet{layers}.a1_in1k" for layers in (18, 34, 50, 101, 152)}
RESNETS["200"] = "resnet200d.ra2_in1k"
MAX_CHART_BARS = 200


def parse_image_shape(shape: str) -> tuple[int, int] | None:
    if shape in ("", "auto"):
        return None
    sides = [int(side) for side in re.findall(r"-?\d+", shape)]
    sides = sides[1:] if len(sides) == 3 and sides[0] in (1, 3) else sides
    if len(sides) not in (1, 2) or not all(16 <= side <= 4096 for side in sides):
        raise DataError(
            f"image_shape is {shape!r}, expected a shape such as 3,224,224, with 16 to 4096 pixels"
        )
    # The setting lists the height first, but the result is (width, height).
    return sides[-1], sides[0]


class ClassificationTask(training.Task):
    objective = "validation:accuracy"

    def __init__(self, job: Job) -> None:
        self.job = job
        settings = job.settings
        self.is_multiple = bool(settings["multi_label"])
        size = parse_image_shape(settings["image_shape"])
        names = dict[int, str]()
        train, validation = training.split(
            job,
            lambda name: labels.read(
                ChannelFiles(job.channels, name, "lst"), self.is_multiple, names
            ),
        )

        class_examples = train if "validation" in job.channels else train + validation
        keys = [key for example in class_examples for key in example.keys]
        classes = ClassIndex([*keys, *names], names, settings["num_classes"])
        if len(set(keys)) < 2:
            raise DataError(f"channel train has {len(set(keys))} class, expected at least 2")

        self.train, self.validation = (
            [(it.source, [classes.number(key, it.source) for key in it.keys]) for it in examples]
            for examples in (train, validation)
        )
        self.class_count = len(classes.names)
        job.log(
            f"{len(train)} images for training and {len(validation)} for validation, "
            f"in {self.class_count} classes: {classes.listed()}"
        )

        name = settings["pretrained_model"] or RESNETS.get(str(settings["num_layers"]))
        if not name:
            raise DataError(
                f"num_layers is {settings['num_layers']}, expected {', '.join(RESNETS)}"
            )
        with weights.open_initial_model(job) as folder:
            self.network = weights.create_network(folder or name, True, self.class_count, size)
        size = size or weights.input_size(self.network)
        job.log(f"starting from {'the channel model' if folder else name}, at {size[0]}x{size[1]}")
        if settings["resize"] and settings["resize"] < min(size):
            raise DataError(
                f"resize is {settings['resize']}, expected at least {min(size)}, the input size"
            )

        self.model = Classifier(
            self.network, classes.names, size, settings["resize"], self.is_multiple
        )

        class_counts = Counter(number for _, class_ids in self.train for number in class_ids)
        counts = torch.tensor([max(1, class_counts[index]) for index in range(self.class_count)])
        ratios = len(train) / counts
        ratios = (ratios - 1).clamp(min=1e-3) if self.is_multiple else ratios / self.class_count
        self.weights = ratios.to(weights.device()) if settings["use_weighted_loss"] else None

    def load(
        self, example: tuple[ImageSource, list[int]], rng: random.Random | None
    ) -> tuple[Any, Any]:
        source, class_ids = example
        image = pixels.decode(source.read(), source.name)
        target = torch.zeros(self.class_count)
        target[class_ids] = 1
        return self.model.input(image, rng, self.job.settings["augmentation_type"]), target

    def loss_and_accuracy(
        self, logits: torch.Tensor, targets: list[Any], weight: torch.Tensor | None
    ) -> tuple[Any, Any]:
        """Returns each image's loss, and its fraction of correctly predicted labels."""
        target = torch.stack(targets).to(logits.device)
        if self.is_multiple:
            loss = functional.binary_cross_entropy_with_logits(
                logits, target, pos_weight=weight, reduction="none"
            )
            return loss.mean(1), ((logits > 0) == target).float().mean(1)

        loss = functional.cross_entropy(logits, target, weight, reduction="none")
        return loss, (logits.argmax(1) == target.argmax(1)).float()

    def losses(
        self, network: torch.nn.Module, inputs: torch.Tensor, targets: list[Any]
    ) -> dict[str, Any]:
        loss, accuracy = self.loss_and_accuracy(network(inputs).float(), targets, self.weights)
        return {"train:loss": loss.mean(), "train:accuracy": accuracy.mean()}

    def predict(self, inputs: torch.Tensor, targets: list[Any]) -> list[Any]:
        logits = self.network(inputs)
        loss, accuracy = self.loss_and_accuracy(logits, targets, None)
        if self.is_multiple:
            predicted_ids = [row.nonzero().flatten().tolist() for row in logits > 0]
        else:
            predicted_ids = logits.topk(
                min(self.job.settings["top_k"] or 1, self.class_count)
            ).indices.tolist()
        return list(zip(loss.tolist(), accuracy.tolist(), predicted_ids, strict=True))

    def measure(self, results: list[Any]) -> dict[str, float]:
        loss, accuracy, predicted_ids = zip(*results, strict=True)
        sums = {"validation:loss": sum(loss), "validation:accuracy": sum(accuracy)}
        if self.job.settings["top_k"] and not self.is_multiple:
            pairs = zip(self.validation, predicted_ids, strict=True)
            sums["validation:top_k_accuracy"] = sum(
                true_ids[0] in top for (_, true_ids), top in pairs
            )
        return {name: total / len(results) for name, total in sums.items()}

    def save(self, results: list[Any]) -> list[dict[str, Any]]:
        self.model.save(self.job.model)
        if not results:
            return []

        # Each result is (loss, accuracy, predicted class IDs).
        pairs = [
            (true_ids, it[2]) for (_, true_ids), it in zip(self.validation, results, strict=True)
        ]
        names = self.model.names
        if self.is_multiple:
            true_positives = Counter(
                index
                for true_ids, predicted_ids in pairs
                for index in set(true_ids) & set(predicted_ids)
            )
            label_totals = Counter(
                index
                for true_ids, predicted_ids in pairs
                for index in (*set(true_ids), *predicted_ids)
            )
            bars = [
                (name, 2 * true_positives[index] / label_totals[index])
                for index, name in enumerate(names)
                if label_totals[index]
            ]
            return [
                {
                    "title": "F1 of each class on validation",
                    "type": "bars",
                    "bars": bars[:MAX_CHART_BARS],
                }
            ]

        truth, predictions = ([pair[side][0] for pair in pairs] for side in (0, 1))
        return [pictures.confusion_matrix_chart("validation", truth, predictions, names)]


training.main(__package__, ClassificationTask)
