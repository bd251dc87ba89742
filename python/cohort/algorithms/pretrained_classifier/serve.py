"""It is served as any other model of transformers."""

from __future__ import annotations

from ...serving.defaults import HuggingFace

Served = HuggingFace
