"""Semantic segmentation: FCN, PSPNet or DeepLabV3 on a backbone of timm."""

from .. import wait_passively

wait_passively()
