"""Embeddings and reranking. sentence-transformers reads the model's files, so all its modules count."""

from __future__ import annotations

import contextlib
import functools
import sys
from typing import Any

from .. import media
from ..formats import Refused


class Sentences:
    """A model by its folder or name. Each use loads it when it is first needed."""

    def __init__(self, task: str, name: str, options: dict[str, Any]) -> None:
        self.task, self.name, self.options = task, name, options

    def load(self, kind: str) -> Any:
        try:
            import sentence_transformers
        except ImportError:
            raise Refused(400, "add sentence-transformers to the model's requirements") from None
        model = getattr(sentence_transformers, kind)(self.name, **self.options).eval()
        widen(model)
        for part in model.modules():
            if type(part).__name__ in ("BertModel", "RobertaModel", "XLMRobertaModel"):
                fuse(part)
        return model

    @functools.cached_property
    def embedder(self) -> Any:
        return self.load("SentenceTransformer")

    @functools.cached_property
    def ranker(self) -> Any:
        ranker = self.load("CrossEncoder")
        if ranker.num_labels != 1:
            raise Refused(400, f"the model has {ranker.num_labels} classes, expected one score")
        return ranker

    def embed(self, texts: list[str]) -> Any:
        with inputs_for(self.embedder, texts) as inputs:
            return self.embedder.encode(inputs, show_progress_bar=False)

    def count(self, texts: list[str]) -> int:
        """The tokens that the model reads."""
        prompt = self.embedder.prompts.get(self.embedder.default_prompt_name)
        with inputs_for(self.embedder, texts) as inputs:
            features = self.embedder.preprocess(inputs, prompt=prompt)
        mask = features.get("attention_mask")
        return len(features["input_ids"]) if mask is None else int(mask.sum())

    def rank(self, query: str, texts: list[str]) -> list[dict[str, Any]]:
        with inputs_for(self.ranker, [query, *texts]) as inputs:
            found = self.ranker.rank(inputs[0], inputs[1:], show_progress_bar=False)
        return [{"index": it["corpus_id"], "score": it["score"]} for it in found]


def inputs_for(model: Any, texts: list[str]) -> contextlib.AbstractContextManager[Any]:
    """A multimodal model would fetch the texts that are URLs of media files."""
    if set(getattr(model, "modalities", ())) <= {"text", "message"}:
        return contextlib.nullcontext(texts)
    return media.local_copies(texts, needs_suffix=True)


def widen(model: Any) -> None:
    """Most processors have no instructions for numbers of 16 bits, and take many times as long."""
    if model.device.type == "cpu" and not getattr(model, "is_quantized", False):
        model.float()


def fuse(model: Any) -> None:
    """Lets BERT on a processor skip the padding, with matrices that are packed once."""
    import torch
    from torch.nn.functional import scaled_dot_product_attention
    from transformers.modeling_outputs import BaseModelOutputWithPooling

    config, usual, mkldnn = model.config, model.forward, torch.ops.mkldnn
    is_plain = config.hidden_act == "gelu" and not config.is_decoder
    if not is_plain or (model.device.type, model.dtype) != ("cpu", torch.float32):
        return

    def linear(*parts: Any, then: str = "none") -> Any:
        weight = torch.cat([it.weight.detach() for it in parts])
        bias = torch.cat([it.bias.detach() for it in parts])
        packed, exact = mkldnn._reorder_linear_weight(weight, 256), "none" if then == "gelu" else ""
        return lambda rows: mkldnn._linear_pointwise(rows, packed, bias, then, [], exact)

    def forward(
        input_ids: Any, attention_mask: Any, token_type_ids: Any = None, **rest: Any
    ) -> Any:
        if rest.get("output_hidden_states") or config.output_hidden_states:
            return usual(input_ids, attention_mask, token_type_ids, **rest)
        states = model.embeddings(input_ids=input_ids, token_type_ids=token_type_ids)
        (count, length, width), places = states.shape, attention_mask.flatten().nonzero()[:, 0]
        rows, seen = states.view(-1, width)[places], attention_mask.bool()[:, None, None]
        size = width // config.num_attention_heads
        padded = rows.new_zeros(count * length, 3 * width)
        for layer, (split, join, expand, narrow) in zip(model.encoder.layer, matrices, strict=True):
            heads = padded.index_copy_(0, places, split(rows)).view(count, length, 3, -1, size)
            found = scaled_dot_product_attention(*heads.permute(2, 0, 3, 1, 4), seen)
            found = found.transpose(1, 2).reshape(-1, width).index_select(0, places)
            rows = layer.attention.output.LayerNorm(join(found).add_(rows))
            rows = layer.output.LayerNorm(narrow(expand(rows)).add_(rows))
        states.view(-1, width).index_copy_(0, places, rows)
        return BaseModelOutputWithPooling(states, model.pooler and model.pooler(states))

    tokens, mask = torch.arange(5, 21).view(2, 8), torch.tensor([[1] * 8, [1] * 5 + [0] * 3])
    try:
        matrices = [
            (
                linear(it.attention.self.query, it.attention.self.key, it.attention.self.value),
                linear(it.attention.output.dense),
                linear(it.intermediate.dense, then="gelu"),
                linear(it.output.dense),
            )
            for it in model.encoder.layer
        ]
        with torch.no_grad():
            ours, theirs = (it(tokens, mask)[0][mask.bool()] for it in (forward, usual))
        torch.testing.assert_close(ours, theirs, atol=1e-4, rtol=1e-4)
        model.forward = functools.wraps(usual)(forward)
    except (AttributeError, RuntimeError, AssertionError) as error:
        print(f"cluster: the model computes without the fused path: {error}", file=sys.stderr)
