"""Semantic segmentation: FCN, PSPNet or DeepLabV3 on a backbone of timm."""
