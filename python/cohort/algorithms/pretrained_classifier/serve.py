"""Serves the classifier with the standard handler for Transformers models."""

from __future__ import annotations

from ...serving.defaults import HuggingFaceHandlers

Served = HuggingFaceHandlers
