"""Implements JumpStart's language model fine-tuning with the `transformer` algorithm."""
