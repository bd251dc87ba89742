"""The object detection training entry point."""

from __future__ import annotations

import random
import statistics
from typing import Any

import torch
from PIL import ImageOps

from ..images import pixels, training, weights
from ..images.sources import ChannelFiles, ClassIndex, DataError
from ..job import Job
from . import objects, precision
from .network import Detector
from .objects import Example

BACKBONES = {
    "resnet-50": "resnet50.a1_in1k",
    "resnet-18": "resnet18.a1_in1k",
    "vgg-16": "vgg16_bn.tv_in1k",
}
# An object is dropped from a crop that shows less than this fraction of it.
MIN_VISIBLE_FRACTION = 0.4
PREVIEW_COUNT = 4
MAX_CHART_BARS = 50


def open_image(example: Example) -> Any:
    return pixels.decode(example.source.read(), example.source.name, example.size)


class DetectionTask(training.Task):
    objective = "validation:mAP"

    def __init__(self, job: Job) -> None:
        self.job = job
        self.names = dict[int, str]()
        self.train, self.validation = training.split(job, self.read)
        all_examples = [*self.train, *self.validation]
        class_defining_examples = self.train if "validation" in job.channels else all_examples
        class_keys = [box.key for example in class_defining_examples for box in example.boxes]
        classes = ClassIndex(class_keys, self.names, job.settings["num_classes"])

        for example in all_examples:
            class_ids = [classes.number(box.key, example.source) for box in example.boxes]
            pairs = zip(example.boxes, class_ids, strict=True)
            example.boxes = [box._replace(key=number) for box, number in pairs]

        job.log(
            f"{len(self.train)} images for training and {len(self.validation)} for validation, "
            f"with the classes {classes.listed()}"
        )
        self.model = self.create(classes.names)
        self.network = self.model.network

    def read(self, name: str) -> list[Example]:
        files = ChannelFiles(self.job.channels, name, "annotation")
        examples = objects.read(files, self.names)
        box_count = sum(not box.is_ignored for example in examples for box in example.boxes)
        if not box_count:
            raise DataError(f"channel {name}: its {len(examples)} images have no boxes")

        skipped_counts = {
            "boxes with zero area": sum(example.empty for example in examples),
            "images without annotations": len(
                {*files.images} - {it.source.path for it in examples}
            ),
        }
        notes = "".join(
            f"; {description} are left out: {count}"
            for description, count in skipped_counts.items()
            if count
        )
        self.job.log(f"channel {name}: {box_count} boxes in {len(examples)} images{notes}")
        return examples

    def create(self, names: list[str]) -> Detector:
        settings = self.job.settings
        name = settings["pretrained_model"] or BACKBONES[settings["base_network"]]
        is_pretrained = bool(settings["use_pretrained_model"])
        side = settings["image_shape"]
        with weights.open_initial_model(self.job) as folder:
            previous_model = (
                folder and "detector" in weights.read_config(folder) and Detector.load(folder)
            )
            if previous_model:
                backbone = previous_model.base
                side = side or previous_model.side
            else:
                # Zero classes omit the classifier head, and None skips the input size check.
                backbone = weights.create_network(
                    folder or name, is_pretrained or bool(folder), 0, None
                )

        if not side:
            sample = self.train[:: len(self.train) // 20 + 1]
            median_side = statistics.median(max(open_image(it).size) for it in sample)
            # Round to a multiple of 32, the detector's largest stride.
            side = min(512, max(128, 32 * round(median_side / 32)))
        initial_weights = name if is_pretrained else f"random weights of {name}"
        self.job.log(
            f"starting from {'the channel model' if folder else initial_weights}, at {side}x{side}"
        )

        model = Detector(backbone, names, side, settings["nms_threshold"])
        if previous_model:
            state = previous_model.network.state_dict()
            if previous_model.names != names:
                self.job.log("the model has different classes, so its last layer is reinitialised")
                state = {key: it for key, it in state.items() if "cls_logits" not in key}
            model.network.load_state_dict(state, strict=False)
        return model

    def load(self, example: Example, rng: random.Random | None) -> tuple[Any, Any]:
        image = open_image(example)
        side = self.model.side
        if not rng:
            return self.model.input(image), example.boxes

        train_boxes = [box for box in example.boxes if not box.is_ignored]
        boxes = torch.tensor([box.corners for box in train_boxes]).reshape(-1, 4)
        if rng.random() < 0.5:
            image = ImageOps.mirror(image)
            boxes = boxes[:, [2, 1, 0, 3]]
            boxes[:, ::2] = 1 - boxes[:, ::2]

        # Rescale randomly and crop a square, padding with black where necessary.
        scaled_side = round(side * rng.uniform(0.8, 1.25))
        left, top = (round((scaled_side - side) * rng.random()) for _ in range(2))
        image = pixels.jitter_color(image.resize((scaled_side, scaled_side), pixels.BILINEAR), rng)
        image = image.crop((left, top, left + side, top + side))

        boxes = boxes * scaled_side - torch.tensor([left, top, left, top])
        visible = boxes.clamp(0, side)
        full_areas, visible_areas = ((it[:, 2:] - it[:, :2]).prod(1) for it in (boxes, visible))
        is_visible = (visible_areas >= MIN_VISIBLE_FRACTION * full_areas) & (visible_areas > 0)
        class_ids = torch.tensor([box.key for box in train_boxes], dtype=torch.int64)
        return self.model.input(image), {
            "boxes": visible[is_visible],
            "labels": class_ids[is_visible],
        }

    def losses(
        self, network: torch.nn.Module, inputs: torch.Tensor, targets: list[Any]
    ) -> dict[str, Any]:
        device_targets = [
            {key: it.to(inputs.device) for key, it in target.items()} for target in targets
        ]
        return {"train:loss": sum(network(list(inputs), device_targets).values())}

    def predict(self, inputs: torch.Tensor, targets: list[Any]) -> list[Any]:
        threshold = self.job.settings["overlap_threshold"]
        pairs = zip(self.model.detect(inputs), targets, strict=True)
        return [
            precision.match_detections(detections, boxes, threshold) for detections, boxes in pairs
        ]

    def average_precisions(self, results: list[Any]) -> dict[Any, float]:
        matches = (match for image in results for match in image)
        return precision.average_precision_by_class(
            matches, (box for it in self.validation for box in it.boxes)
        )

    def measure(self, results: list[Any]) -> dict[str, float]:
        return {
            "validation:mAP": statistics.fmean(self.average_precisions(results).values() or [0])
        }

    def save(self, results: list[Any]) -> list[dict[str, Any]]:
        self.model.save(self.job.model)
        if not results:
            return []

        self.network.eval()
        # Pick the score threshold that yields as many detections as the validation set has objects.
        scores = sorted((score for image in results for _, score, _ in image), reverse=True)
        object_count = sum(not box.is_ignored for it in self.validation for box in it.boxes)
        min_score = min(scores[:object_count], default=1.0)

        examples = [example for example in self.validation if example.boxes]
        examples = examples[:: max(1, len(examples) // PREVIEW_COUNT)][:PREVIEW_COUNT]
        previews = [self.build_preview(example, min_score) for example in examples]

        bars = [
            (self.model.names[key], it)
            for key, it in sorted(self.average_precisions(results).items())
        ]
        title = "Validation average precision by class"
        return previews + [{"title": title, "type": "bars", "bars": bars[:MAX_CHART_BARS]}] * (
            len(bars) > 1
        )

    def build_preview(self, example: Example, min_score: float) -> dict[str, Any]:
        image = open_image(example)
        names = self.model.names
        detections = self.model.detect(self.model.input(image)[None].to(weights.device()))[0]
        boxes = [{"label": names[int(it.key)], "corners": it.corners} for it in example.boxes] + [
            {"label": names[it.key], "corners": it.corners, "score": it.score}
            for it in detections
            if it.score >= min_score
        ]
        return pixels.build_preview(f"Objects in {example.source.name}", image, boxes)


training.main(__package__, DetectionTask)
