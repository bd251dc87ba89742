"""Trains."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from typing import Any

import numpy
import torch
from PIL import Image, ImageOps
from torch.nn import functional

from .. import pictures
from ..images import pixels, training, weights
from ..images.sources import BadData
from ..job import Job
from . import masks
from .masks import IGNORED, Example
from .network import STRIDE, Segmenter, resized

PICTURES = 2
NEAREST = Image.Resampling.NEAREST


class Segmentation(training.Task):
    objective = "validation:mIOU"

    def __init__(self, job: Job) -> None:
        self.job, given, names = job, job.settings, dict[int, str]()
        if given["lr_scheduler"] != "step" and given["lr_scheduler_step"]:
            job.say("hyperparameter `lr_scheduler_step` has no effect unless lr_scheduler is step")
            given["lr_scheduler_step"] = ""
        elif given["lr_scheduler"] == "step" and not given["lr_scheduler_step"]:
            raise BadData("lr_scheduler is step, which needs lr_scheduler_step, such as 10,20")
        # What the other algorithms for images let their users choose.
        given |= {"freeze_layer_pattern": "", "precision_dtype": "float32", "eps": 1e-8}
        given |= {"beta_1": 0.9, "beta_2": 0.999, "gamma": given["gamma1"]}
        self.train, self.validation = training.split(job, lambda it: masks.read(job, it, names))
        found: set[int] = set()
        for example in (*self.train, *self.validation):
            found |= {*numpy.bincount(example.classes().ravel())[:IGNORED].nonzero()[0].tolist()}
            if max(found, default=0) >= (count := given["num_classes"] or IGNORED):
                expected = f"0 to {count - 1} (num_classes), or {IGNORED} to ignore a pixel"
                raise BadData(
                    f"{example.mask.name} has the class {max(found)}, expected {expected}"
                )
        if len(found) < 2:
            advice = (
                f"the value {IGNORED} is ignored, unless the channel label_map gives it a class"
            )
            raise BadData(f"the masks have {len(found)} class, expected at least 2; {advice}")
        self.count = given["num_classes"] or max(found | names.keys()) + 1
        self.names = [names.get(at, str(at)) for at in range(self.count)]
        job.say(
            f"{len(self.train)} images for training and {len(self.validation)} for validation, "
            f"with {self.count} classes"
        )
        name = given["backbone"].replace("-", "") + ".a1_in1k"
        with weights.folder_of(job) as folder:
            earlier = folder and "segmenter" in weights.config(folder) and Segmenter.load(folder)
            is_pretrained = given["use_pretrained_model"] or bool(folder)
            if earlier:
                base = earlier.base
            else:
                base = weights.create(folder or name, is_pretrained, 0, None, output_stride=STRIDE)
        start = name if is_pretrained else f"random weights of {name}"
        job.say(f"starting from {'the channel model' if folder else start}")
        self.network = Segmenter(base, self.names, given["algorithm"], given["base_size"])
        if earlier and earlier.about | {"side": given["base_size"]} == self.network.about:
            self.network.head = earlier.head
        elif earlier:
            job.say("the model has other classes or another algorithm, so its head starts anew")

    def load(self, example: Any, dice: random.Random | None) -> tuple[Any, Any]:
        mask = Image.fromarray(example.classes())
        image = pixels.decode(example.image.read(), example.image.name, mask.size)
        if not dice:
            return image, torch.tensor(numpy.asarray(mask.resize(image.size, NEAREST)))
        size, side = self.network.size(image, dice.uniform(0.5, 2)), self.job.settings["crop_size"]
        image, mask = image.resize(size, pixels.BILINEAR), mask.resize(size, NEAREST)
        if dice.random() < 0.5:
            image, mask = ImageOps.mirror(image), ImageOps.mirror(mask)
        left, top = (round((it - side) * dice.random()) for it in size)
        target = Image.new("L", (side, side), IGNORED)
        target.paste(mask, (-left, -top))
        image = image.crop((left, top, left + side, top + side))
        return self.network.input(image), torch.tensor(numpy.asarray(target))

    def batch(self, inputs: Sequence[Any], device: Any) -> Any:
        """Validation sees each image in its own shape, as an endpoint does."""
        return super().batch(inputs, device) if torch.is_tensor(inputs[0]) else inputs

    def losses(self, network: Any, inputs: Any, targets: list[Any]) -> dict[str, Any]:
        target = torch.stack(targets).to(inputs.device, torch.int64)
        logits = resized(network(inputs), inputs.shape[2:])
        total = functional.cross_entropy(logits, target, ignore_index=IGNORED, reduction="sum")
        return {"train:loss": total / (target != IGNORED).sum().clamp(min=1)}

    def predict(self, inputs: Any, targets: list[Any]) -> list[Any]:
        """For each class, the pixels that have it in both masks, in the true, and in the predicted."""
        found = []
        for image, target in zip(inputs, targets, strict=True):
            is_known = target != IGNORED
            said, true = self.network.logits(image).max(0).indices.cpu()[is_known], target[is_known]
            parts = true[said == true], true, said
            found.append(numpy.stack([it.bincount(minlength=self.count).numpy() for it in parts]))
        return found

    def overlaps(self, results: list[Any]) -> list[tuple[str, float]]:
        counts = zip(self.names, *numpy.sum(results, 0).tolist(), strict=True)
        return [(it, both / (true + said - both)) for it, both, true, said in counts if true + said]

    def measure(self, results: list[Any]) -> dict[str, float]:
        both, true, _ = numpy.sum(results, (0, 2)).tolist()
        if not true:
            raise BadData(f"all pixels of the masks for validation have the value {IGNORED}")
        mean = float(numpy.mean([it for _, it in self.overlaps(results)]))
        return {"validation:mIOU": mean, "validation:pixel_accuracy": both / true}

    def save(self, results: list[Any]) -> list[dict[str, Any]]:
        self.network.eval().save(self.job.model)
        if not results:
            return []
        # Those with the most pixels outside of their largest class.
        order = numpy.argsort([it[1].max() - it[1].sum() for it in results])[:PICTURES]
        drawn = [one for at in order for one in self.draw(self.validation[at])]
        title = "Intersection over union of each class on validation"
        return [*drawn, pictures.bars(title, self.overlaps(results))]

    def draw(self, example: Example) -> Iterator[dict[str, Any]]:
        image, target = self.load(example, None)
        said = self.network.logits(image).argmax(0).byte().cpu()
        for title, mask in ("Annotation of", target), ("Prediction for", said):
            # Steps of the golden ratio give neighbouring classes different hues.
            hsv = torch.stack([mask * 157 + 120, mask | 255, mask | 255], 2).numpy()
            tint = Image.frombytes("HSV", image.size, hsv.tobytes()).convert("RGB")
            cover = Image.fromarray(((mask % IGNORED > 0).byte() * 128).numpy())
            shown = Image.composite(tint, image, cover)
            yield pixels.picture(f"{title} {example.image.name}", shown, [])


training.main(__package__, Segmentation)
