"""Serves a model repository of NVIDIA's Triton, with the Open Inference Protocol."""
