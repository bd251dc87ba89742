"""An FCOS detector (Tian et al. 2019) on three feature levels of a backbone."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torchvision.models.detection.anchor_utils import AnchorGenerator
from torchvision.models.detection.fcos import FCOS, FCOSHead
from torchvision.ops import FeaturePyramidNetwork

from ..images import pixels, weights
from ..images.sources import DataError
from .precision import Detection

if TYPE_CHECKING:
    from PIL import Image

STRIDES = (8, 16, 32)
MIN_SCORE = 0.05
MAX_DETECTIONS = 300
# A backbone with no more channels than this gets a light head.
SMALL_BACKBONE_CHANNELS = 512


class FeaturePyramidBackbone(torch.nn.Module):  # type: ignore[misc]
    def __init__(self, base: torch.nn.Module) -> None:
        super().__init__()
        self.base = base
        side = 128
        dummy_image = torch.zeros(1, 3, side, side, device=next(base.parameters()).device)
        try:
            with torch.no_grad():
                maps = self.maps(dummy_image, base.eval())
        except (AttributeError, AssertionError, RuntimeError, ValueError):
            maps = []

        index_by_stride = {round(side / it.shape[-1]): index for index, it in enumerate(maps)}
        if not index_by_stride.keys() >= set(STRIDES):
            raise DataError(
                f"the model {base.pretrained_cfg['architecture']} has no features at 1/8, 1/16 and "
                "1/32 of an arbitrary image size; use a model such as resnet50 or convnext_tiny"
            )
        # The indices of the backbone's feature maps that have the required strides.
        self.places = [index_by_stride[stride] for stride in STRIDES]
        channels = [maps[index].shape[1] for index in self.places]
        # `depth` is the number of convolutions in the detection head.
        self.out_channels, self.depth = (
            (128, 2) if channels[-1] <= SMALL_BACKBONE_CHANNELS else (256, 4)
        )
        self.levels = FeaturePyramidNetwork(channels, self.out_channels)

    @staticmethod
    def maps(images: torch.Tensor, base: torch.nn.Module) -> Any:
        return base.forward_intermediates(images, intermediates_only=True)

    def forward(self, images: torch.Tensor) -> Any:
        maps = self.maps(images.contiguous(memory_format=torch.channels_last), self.base)
        return self.levels(OrderedDict((str(index), maps[index]) for index in self.places))


@dataclass
class Detector:
    # The timm backbone.
    base: Any
    # The class names.
    names: list[str]
    # Images are scaled to a square with this side.
    side: int
    nms_threshold: float

    def __post_init__(self) -> None:
        pyramid = FeaturePyramidBackbone(self.base)
        head = FCOSHead(pyramid.out_channels, 1, len(self.names), pyramid.depth)
        # Box distances pass through a ReLU, so with a zero bias half of them would get no gradient.
        torch.nn.init.constant_(head.regression_head.bbox_reg.bias, 1.0)

        self.network = FCOS(
            pyramid,
            len(self.names),
            min_size=self.side,
            max_size=self.side,
            image_mean=list(self.base.pretrained_cfg["mean"]),
            image_std=list(self.base.pretrained_cfg["std"]),
            anchor_generator=AnchorGenerator([(it,) for it in STRIDES], [(1.0,)] * len(STRIDES)),
            head=head,
            score_thresh=MIN_SCORE,
            nms_thresh=self.nms_threshold,
            detections_per_img=MAX_DETECTIONS,
        )

    @classmethod
    def load(cls, folder: Path) -> Detector:
        detector = cls(
            weights.create_network(folder, False, 0, None),
            **weights.read_config(folder)["detector"],
        )
        detector.network.load_state_dict(weights.read(folder))
        detector.network.to(weights.device()).eval()
        return detector

    def save(self, folder: Path) -> None:
        config = {"names": self.names, "side": self.side, "nms_threshold": self.nms_threshold}
        weights.save(folder, self.network, self.base, {"detector": config}, (self.side, self.side))

    def input(self, image: Image.Image) -> Any:
        return pixels.resize_to_tensor(image, (self.side, self.side))

    def detect(self, inputs: torch.Tensor) -> list[list[Detection]]:
        """Returns each image's detections, most confident first."""
        with torch.no_grad():
            outputs = self.network(list(inputs))
        parts = [(it["labels"], it["scores"], it["boxes"] / self.side) for it in outputs]
        rows = [
            zip(*(part.tolist() for part in image_results), strict=True) for image_results in parts
        ]
        return [
            [Detection(key, score, tuple(box)) for key, score, box in image_results]
            for image_results in rows
        ]
