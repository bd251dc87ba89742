"""Object detection with torchvision's FCOS on a timm backbone."""
