"""Semantic segmentation with FCN, PSPNet or DeepLabV3 on a timm backbone."""

from .. import disable_openmp_spinning, pause_garbage_collection

disable_openmp_spinning()
pause_garbage_collection()
