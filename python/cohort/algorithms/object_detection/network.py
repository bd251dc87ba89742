"""The detector: FCOS (Tian et al. 2019) on three levels of a backbone."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torchvision.models.detection.anchor_utils import AnchorGenerator
from torchvision.models.detection.fcos import FCOS, FCOSHead
from torchvision.ops import FeaturePyramidNetwork

from ..images import pixels, weights
from ..images.sources import BadData
from .precision import Found

STRIDES = (8, 16, 32)
SCORE_MIN = 0.05
DETECTIONS_MAX = 300
# A backbone with no more channels than this gets a light head.
SMALL_CHANNELS = 512


class Pyramid(torch.nn.Module):  # type: ignore[misc]
    def __init__(self, base: Any) -> None:
        super().__init__()
        self.base, side = base, 128
        black = torch.zeros(1, 3, side, side, device=next(base.parameters()).device)
        try:
            with torch.no_grad():
                maps = self.maps(black, base.eval())
        except (AttributeError, AssertionError, RuntimeError, ValueError):
            maps = []
        places = {round(side / it.shape[-1]): at for at, it in enumerate(maps)}
        if not places.keys() >= set(STRIDES):
            raise BadData(
                f"the model {base.pretrained_cfg['architecture']} has no features at 1/8, 1/16 and "
                "1/32 of any size of image; take one such as resnet50 or convnext_tiny"
            )
        self.places = [places[stride] for stride in STRIDES]
        channels = [maps[at].shape[1] for at in self.places]
        self.out_channels, self.depth = (128, 2) if channels[-1] <= SMALL_CHANNELS else (256, 4)
        self.levels = FeaturePyramidNetwork(channels, self.out_channels)

    @staticmethod
    def maps(images: Any, base: Any) -> Any:
        return base.forward_intermediates(images, intermediates_only=True)

    def forward(self, images: Any) -> Any:
        maps = self.maps(images.contiguous(memory_format=torch.channels_last), self.base)
        return self.levels(OrderedDict((str(at), maps[at]) for at in self.places))


@dataclass
class Detector:
    base: Any
    names: list[str]
    # Images are scaled to a square with this side.
    side: int
    nms_threshold: float

    def __post_init__(self) -> None:
        pyramid = Pyramid(self.base)
        head = FCOSHead(pyramid.out_channels, 1, len(self.names), pyramid.depth)
        # The distances pass a ReLU. Starting from 0, half of them would get no gradient.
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
            score_thresh=SCORE_MIN,
            nms_thresh=self.nms_threshold,
            detections_per_img=DETECTIONS_MAX,
        )

    @classmethod
    def load(cls, folder: Path) -> Detector:
        detector = cls(weights.create(folder, False, 0, None), **weights.config(folder)["detector"])
        detector.network.load_state_dict(weights.read(folder))
        detector.network.to(weights.device()).eval()
        return detector

    def save(self, folder: Path) -> None:
        about = {"names": self.names, "side": self.side, "nms_threshold": self.nms_threshold}
        weights.save(folder, self.network, self.base, {"detector": about}, (self.side, self.side))

    def input(self, image: Any) -> Any:
        return pixels.tensor(image, (self.side, self.side))

    def detect(self, inputs: Any) -> list[list[Found]]:
        """The objects in each image, the most confident first."""
        with torch.no_grad():
            found = self.network(list(inputs))
        parts = [(it["labels"], it["scores"], it["boxes"] / self.side) for it in found]
        rows = [zip(*(part.tolist() for part in one), strict=True) for one in parts]
        return [[Found(key, score, tuple(box)) for key, score, box in one] for one in rows]
