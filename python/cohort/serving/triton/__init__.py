"""Serves an NVIDIA Triton model repository over the Open Inference Protocol."""
