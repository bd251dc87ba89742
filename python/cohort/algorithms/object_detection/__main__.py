"""Trains."""

from __future__ import annotations

import random
import statistics
from typing import Any

import torch
from PIL import ImageOps

from ..images import pixels, training, weights
from ..images.sources import BadData, Classes, Files
from ..job import Job
from . import objects, precision
from .network import Detector
from .objects import Example

BACKBONES = {
    "resnet-50": "resnet50.a1_in1k",
    "resnet-18": "resnet18.a1_in1k",
    "vgg-16": "vgg16_bn.tv_in1k",
}
# An object of which a crop shows less than this share is not learned from it.
VISIBLE_MIN = 0.4
PICTURES, BARS_MAX = 4, 50


def open_image(example: Example) -> Any:
    return pixels.decode(example.source.read(), example.source.name, example.size)


class Detection(training.Task):
    objective = "validation:mAP"

    def __init__(self, job: Job) -> None:
        self.job, self.names = job, dict[int, str]()
        self.train, self.validation = training.split(job, self.read)
        both = [*self.train, *self.validation]
        known = self.train if "validation" in job.channels else both
        keys = [box.key for example in known for box in example.boxes]
        classes = Classes(keys, self.names, job.settings["num_classes"])
        for example in both:
            numbers = [classes.number(box.key, example.source) for box in example.boxes]
            pairs = zip(example.boxes, numbers, strict=True)
            example.boxes = [box._replace(key=number) for box, number in pairs]
        job.say(
            f"{len(self.train)} images for training and {len(self.validation)} for validation, "
            f"with the classes {classes.listed()}"
        )
        self.model = self.create(classes.names)
        self.network = self.model.network

    def read(self, name: str) -> list[Example]:
        files = Files(self.job.channels, name, "annotation")
        examples = objects.read(files, self.names)
        boxes = sum(not box.is_ignored for example in examples for box in example.boxes)
        if not boxes:
            raise BadData(f"channel {name}: its {len(examples)} images have no boxes")
        left_out = {
            "boxes without an area": sum(example.empty for example in examples),
            "images without annotations": len(
                {*files.images} - {it.source.path for it in examples}
            ),
        }
        notes = "".join(f"; {what} are left out: {it}" for what, it in left_out.items() if it)
        self.job.say(f"channel {name}: {boxes} boxes in {len(examples)} images{notes}")
        return examples

    def create(self, names: list[str]) -> Detector:
        given = self.job.settings
        name = given["pretrained_model"] or BACKBONES[given["base_network"]]
        is_pretrained, side = bool(given["use_pretrained_model"]), given["image_shape"]
        with weights.folder_of(self.job) as folder:
            earlier = folder and "detector" in weights.config(folder) and Detector.load(folder)
            if earlier:
                base, side = earlier.base, side or earlier.side
            else:
                base = weights.create(folder or name, is_pretrained or bool(folder), 0, None)
        if not side:
            some = self.train[:: len(self.train) // 20 + 1]
            usual = statistics.median(max(open_image(it).size) for it in some)
            side = min(512, max(128, 32 * round(usual / 32)))
        start = name if is_pretrained else f"random weights of {name}"
        self.job.say(f"starting from {'the channel model' if folder else start}, at {side}x{side}")
        model = Detector(base, names, side, given["nms_threshold"])
        if earlier:
            state = earlier.network.state_dict()
            if earlier.names != names:
                self.job.say("the model has other classes, so its last layer starts anew")
                state = {key: it for key, it in state.items() if "cls_logits" not in key}
            model.network.load_state_dict(state, strict=False)
        return model

    def load(self, example: Any, dice: random.Random | None) -> tuple[Any, Any]:
        image, side = open_image(example), self.model.side
        if not dice:
            return self.model.input(image), example.boxes
        kept = [box for box in example.boxes if not box.is_ignored]
        boxes = torch.tensor([box.corners for box in kept]).reshape(-1, 4)
        if dice.random() < 0.5:
            image, boxes = ImageOps.mirror(image), boxes[:, [2, 1, 0, 3]]
            boxes[:, ::2] = 1 - boxes[:, ::2]
        # Scales it a little more or less, and takes a square of that; black fills what is missing.
        scaled = round(side * dice.uniform(0.8, 1.25))
        left, top = (round((scaled - side) * dice.random()) for _ in range(2))
        image = pixels.recolour(image.resize((scaled, scaled), pixels.BILINEAR), dice)
        image = image.crop((left, top, left + side, top + side))
        boxes = boxes * scaled - torch.tensor([left, top, left, top])
        visible = boxes.clamp(0, side)
        whole, shown = ((it[:, 2:] - it[:, :2]).prod(1) for it in (boxes, visible))
        is_kept = (shown >= VISIBLE_MIN * whole) & (shown > 0)
        keys = torch.tensor([box.key for box in kept], dtype=torch.int64)
        return self.model.input(image), {"boxes": visible[is_kept], "labels": keys[is_kept]}

    def losses(self, network: Any, inputs: Any, targets: list[Any]) -> dict[str, Any]:
        moved = [{key: it.to(inputs.device) for key, it in one.items()} for one in targets]
        return {"train:loss": sum(network(list(inputs), moved).values())}

    def predict(self, inputs: Any, targets: list[Any]) -> list[Any]:
        threshold = self.job.settings["overlap_threshold"]
        pairs = zip(self.model.detect(inputs), targets, strict=True)
        return [precision.judge(found, boxes, threshold) for found, boxes in pairs]

    def precisions(self, results: list[Any]) -> dict[Any, float]:
        verdicts = (verdict for image in results for verdict in image)
        return precision.by_class(verdicts, (box for it in self.validation for box in it.boxes))

    def measure(self, results: list[Any]) -> dict[str, float]:
        return {"validation:mAP": statistics.fmean(self.precisions(results).values() or [0])}

    def save(self, results: list[Any]) -> list[dict[str, Any]]:
        self.model.save(self.job.model)
        if not results:
            return []
        self.network.eval()
        # Shows as many detections as there are objects, in all validation images together.
        scores = sorted((score for image in results for _, score, _ in image), reverse=True)
        count = sum(not box.is_ignored for it in self.validation for box in it.boxes)
        least = min(scores[:count], default=1.0)
        examples = [example for example in self.validation if example.boxes]
        examples = examples[:: max(1, len(examples) // PICTURES)][:PICTURES]
        pictures = [self.picture(example, least) for example in examples]
        bars = [(self.model.names[key], it) for key, it in sorted(self.precisions(results).items())]
        title = "Average precision of each class on validation"
        return pictures + [{"title": title, "type": "bars", "bars": bars[:BARS_MAX]}] * (
            len(bars) > 1
        )

    def picture(self, example: Example, least: float) -> dict[str, Any]:
        image, names = open_image(example), self.model.names
        found = self.model.detect(self.model.input(image)[None].to(weights.device()))[0]
        boxes = [{"label": names[int(it.key)], "corners": it.corners} for it in example.boxes] + [
            {"label": names[it.key], "corners": it.corners, "score": it.score}
            for it in found
            if it.score >= least
        ]
        return pixels.picture(f"Objects in {example.source.name}", image, boxes)


training.main(__package__, Detection)
