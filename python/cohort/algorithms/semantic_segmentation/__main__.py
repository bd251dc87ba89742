"""The semantic segmentation training entry point."""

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
from ..images.sources import DataError
from ..job import Job
from . import masks
from .masks import IGNORE_INDEX, Example
from .network import OUTPUT_STRIDE, Segmenter, resize_bilinear

PREVIEW_COUNT = 2
# Up to this size, a crop's feature maps are narrower than the dilated kernels. PyTorch's backward pass on a CPU then
# has no channels-last kernel, and would convert the largest weights twice in each step.
MAX_CONTIGUOUS_CROP_SIZE = 64
NEAREST = Image.Resampling.NEAREST


class SegmentationTask(training.Task):
    objective = "validation:mIOU"

    def __init__(self, job: Job) -> None:
        self.job = job
        settings = job.settings
        names = dict[int, str]()
        if settings["lr_scheduler"] != "step" and settings["lr_scheduler_step"]:
            job.log(
                "warning: hyperparameter `lr_scheduler_step` has no effect unless lr_scheduler is step"
            )
            settings["lr_scheduler_step"] = ""
        elif settings["lr_scheduler"] == "step" and not settings["lr_scheduler_step"]:
            raise DataError("lr_scheduler is step, which needs lr_scheduler_step, such as 10,20")

        # Hard-code the settings that the shared training loop needs but this algorithm does not expose.
        settings |= {"freeze_layer_pattern": "", "precision_dtype": "float32", "eps": 1e-8}
        settings |= {"beta_1": 0.9, "beta_2": 0.999, "gamma": settings["gamma1"]}

        if weights.device().type == "cpu" and settings["crop_size"] <= MAX_CONTIGUOUS_CROP_SIZE:
            self.memory_format = torch.contiguous_format

        self.train, self.validation = training.split(job, lambda it: masks.read(job, it, names))
        seen_classes: set[int] = set()
        for example in (*self.train, *self.validation):
            seen_classes |= {
                *numpy.bincount(example.classes().ravel())[:IGNORE_INDEX].nonzero()[0].tolist()
            }
            if max(seen_classes, default=0) >= (
                class_limit := settings["num_classes"] or IGNORE_INDEX
            ):
                expected = (
                    f"0 to {class_limit - 1} (num_classes), or {IGNORE_INDEX} to ignore a pixel"
                )
                raise DataError(
                    f"{example.mask.name} has the class {max(seen_classes)}, expected {expected}"
                )
        if len(seen_classes) < 2:
            advice = f"the value {IGNORE_INDEX} is ignored, unless the `label_map` channel maps it to a class"
            raise DataError(
                f"the masks have {len(seen_classes)} class, expected at least 2; {advice}"
            )

        self.class_count = settings["num_classes"] or max(seen_classes | names.keys()) + 1
        self.names = [names.get(index, str(index)) for index in range(self.class_count)]
        job.log(
            f"{len(self.train)} images for training and {len(self.validation)} for validation, "
            f"with {self.class_count} classes"
        )

        backbone_name = settings["backbone"].replace("-", "") + ".a1_in1k"
        with weights.open_initial_model(job) as folder:
            previous_model = (
                folder and "segmenter" in weights.read_config(folder) and Segmenter.load(folder)
            )
            is_pretrained = settings["use_pretrained_model"] or bool(folder)
            if previous_model:
                backbone = previous_model.base
            else:
                # Zero classes omit the classifier head, and None skips the input size check.
                backbone = weights.create_network(
                    folder or backbone_name, is_pretrained, 0, None, output_stride=OUTPUT_STRIDE
                )
        initial_weights = backbone_name if is_pretrained else f"random weights of {backbone_name}"
        job.log(f"starting from {'the channel model' if folder else initial_weights}")

        self.network = Segmenter(backbone, self.names, settings["algorithm"], settings["base_size"])
        if (
            previous_model
            and previous_model.about | {"side": settings["base_size"]} == self.network.about
        ):
            self.network.head = previous_model.head
        elif previous_model:
            job.log(
                "the model has different classes or a different algorithm, so its head is reinitialised"
            )

    def load(self, example: Example, rng: random.Random | None) -> tuple[Any, Any]:
        mask = Image.fromarray(example.classes())
        image = pixels.decode(example.image.read(), example.image.name, mask.size)
        if not rng:
            return image, torch.tensor(numpy.asarray(mask.resize(image.size, NEAREST)))

        size = self.network.size(image, rng.uniform(0.5, 2))
        side = self.job.settings["crop_size"]
        image = image.resize(size, pixels.BILINEAR)
        mask = mask.resize(size, NEAREST)
        if rng.random() < 0.5:
            image = ImageOps.mirror(image)
            mask = ImageOps.mirror(mask)

        left, top = (round((it - side) * rng.random()) for it in size)
        target = Image.new("L", (side, side), IGNORE_INDEX)
        target.paste(mask, (-left, -top))
        image = image.crop((left, top, left + side, top + side))
        return self.network.input(image), torch.tensor(numpy.asarray(target))

    def batch(self, inputs: Sequence[Any], device: torch.device) -> Any:
        """Stacks training crops. Validation images keep their own sizes, as they do in serving."""
        return super().batch(inputs, device) if torch.is_tensor(inputs[0]) else inputs

    def losses(
        self, network: torch.nn.Module, inputs: torch.Tensor, targets: list[Any]
    ) -> dict[str, Any]:
        target = torch.stack(targets).to(inputs.device, torch.int64)
        logits = resize_bilinear(network(inputs), inputs.shape[2:])
        loss_sum = functional.cross_entropy(
            logits, target, ignore_index=IGNORE_INDEX, reduction="sum"
        )
        return {"train:loss": loss_sum / (target != IGNORE_INDEX).sum().clamp(min=1)}

    def predict(self, inputs: Any, targets: list[Any]) -> list[Any]:
        """Returns each image's per-class pixel counts: correct, ground truth and predicted."""
        pixel_counts = []
        for logits, target in zip(self.network.logits_of_each(inputs), targets, strict=True):
            is_known = target != IGNORE_INDEX
            predicted = logits.max(0).indices.cpu()[is_known]
            actual = target[is_known]
            parts = actual[predicted == actual], actual, predicted
            pixel_counts.append(
                numpy.stack([it.bincount(minlength=self.class_count).numpy() for it in parts])
            )
        return pixel_counts

    def overlaps(self, results: list[Any]) -> list[tuple[str, float]]:
        counts = zip(self.names, *numpy.sum(results, 0).tolist(), strict=True)
        return [
            (name, correct / (actual + predicted - correct))
            for name, correct, actual, predicted in counts
            if actual + predicted
        ]

    def measure(self, results: list[Any]) -> dict[str, float]:
        correct, actual, _ = numpy.sum(results, (0, 2)).tolist()
        if not actual:
            raise DataError(f"all pixels of the validation masks have the value {IGNORE_INDEX}")
        mean_iou = float(numpy.mean([it for _, it in self.overlaps(results)]))
        return {"validation:mIOU": mean_iou, "validation:pixel_accuracy": correct / actual}

    def save(self, results: list[Any]) -> list[dict[str, Any]]:
        self.network.eval().save(self.job.model)
        if not results:
            return []

        # Preview the images with the most pixels outside their dominant class.
        order = numpy.argsort([it[1].max() - it[1].sum() for it in results])[:PREVIEW_COUNT]
        previews = [preview for index in order for preview in self.draw(self.validation[index])]
        title = "Validation intersection over union by class"
        return [*previews, pictures.bar_chart(title, self.overlaps(results))]

    def draw(self, example: Example) -> Iterator[dict[str, Any]]:
        image, target = self.load(example, None)
        predicted = self.network.logits(image).argmax(0).byte().cpu()
        for title, mask in ("Annotation of", target), ("Prediction for", predicted):
            # A hue step of 157/256, roughly the golden ratio, gives neighbouring classes distinct colours.
            # Saturation and brightness are at their maximum.
            hsv = torch.stack([mask * 157 + 120, mask | 255, mask | 255], 2).numpy()
            tint = Image.frombytes("HSV", image.size, hsv.tobytes()).convert("RGB")
            # Leave class 0 and ignored pixels untinted.
            alpha = Image.fromarray(((mask % IGNORE_INDEX > 0).byte() * 128).numpy())
            overlay = Image.composite(tint, image, alpha)
            yield pixels.build_preview(f"{title} {example.image.name}", overlay, [])


training.main(__package__, SegmentationTask)
