"""Embeddings and reranking with sentence-transformers, which applies all modules in the model's files."""

from __future__ import annotations

import contextlib
import functools
import sys
from typing import TYPE_CHECKING, Any

from .. import media
from ..formats import RequestError

if TYPE_CHECKING:
    import torch
    import transformers


class SentenceModel:
    """A model identified by folder or name. Its embedder and ranker are each loaded on first use."""

    def __init__(self, task: str, name: str, options: dict[str, Any]) -> None:
        self.task = task
        self.name = name
        self.options = options

    def load(self, class_name: str) -> Any:
        try:
            import sentence_transformers
        except ImportError:
            raise RequestError(
                400, "add sentence-transformers to the model's requirements"
            ) from None

        model = getattr(sentence_transformers, class_name)(self.name, **self.options).eval()
        upcast_on_cpu(model)
        for module in model.modules():
            if type(module).__name__ in ("BertModel", "RobertaModel", "XLMRobertaModel"):
                fuse_bert(module)
        return model

    @functools.cached_property
    def embedder(self) -> Any:
        return self.load("SentenceTransformer")

    @functools.cached_property
    def ranker(self) -> Any:
        ranker = self.load("CrossEncoder")
        if ranker.num_labels != 1:
            raise RequestError(
                400, f"the model has {ranker.num_labels} classes, expected one score"
            )
        return ranker

    def embed(self, texts: list[str]) -> Any:
        with localize_media(self.embedder, texts) as inputs:
            return self.embedder.encode(inputs, show_progress_bar=False)

    def count(self, texts: list[str]) -> int:
        """Returns the number of input tokens that the model processes."""
        prompt = self.embedder.prompts.get(self.embedder.default_prompt_name)
        with localize_media(self.embedder, texts) as inputs:
            features = self.embedder.preprocess(inputs, prompt=prompt)
        mask = features.get("attention_mask")
        return len(features["input_ids"]) if mask is None else int(mask.sum())

    def rank(self, query: str, texts: list[str]) -> list[dict[str, Any]]:
        with localize_media(self.ranker, [query, *texts]) as inputs:
            ranking = self.ranker.rank(inputs[0], inputs[1:], show_progress_bar=False)
        return [{"index": it["corpus_id"], "score": it["score"]} for it in ranking]


def localize_media(model: object, texts: list[str]) -> contextlib.AbstractContextManager[Any]:
    """Replaces media URLs with local copies, because a multimodal model would fetch them unchecked."""
    if set(getattr(model, "modalities", ())) <= {"text", "message"}:
        return contextlib.nullcontext(texts)
    return media.local_copies(texts, needs_suffix=True)


def upcast_on_cpu(model: torch.nn.Module) -> None:
    """Converts a CPU model to float32. Most CPUs lack 16-bit instructions and would be many times slower."""
    if model.device.type == "cpu" and not getattr(model, "is_quantized", False):
        model.float()


def fuse_bert(model: transformers.PreTrainedModel) -> None:
    """Speeds up BERT on the CPU by skipping padding tokens and prepacking the weight matrices."""
    import torch
    from torch.nn.functional import scaled_dot_product_attention
    from transformers.modeling_outputs import BaseModelOutputWithPooling

    config = model.config
    original_forward = model.forward
    mkldnn = torch.ops.mkldnn
    is_gelu_encoder = config.hidden_act == "gelu" and not config.is_decoder
    if not is_gelu_encoder or (model.device.type, model.dtype) != ("cpu", torch.float32):
        return

    def pack_linear(*layers: Any, activation: str = "none") -> Any:
        weight = torch.cat([it.weight.detach() for it in layers])
        bias = torch.cat([it.bias.detach() for it in layers])
        packed_weight = mkldnn._reorder_linear_weight(weight, 256)
        gelu_algorithm = "none" if activation == "gelu" else ""
        return lambda rows: mkldnn._linear_pointwise(
            rows, packed_weight, bias, activation, [], gelu_algorithm
        )

    def forward(
        input_ids: torch.Tensor,
        attention_mask: torch.Tensor,
        token_type_ids: torch.Tensor | None = None,
        **kwargs: Any,
    ) -> Any:
        if kwargs.get("output_hidden_states") or config.output_hidden_states:
            return original_forward(input_ids, attention_mask, token_type_ids, **kwargs)

        states = model.embeddings(input_ids=input_ids, token_type_ids=token_type_ids)
        (batch_size, length, width), token_indices = (
            states.shape,
            attention_mask.flatten().nonzero()[:, 0],
        )
        rows = states.view(-1, width)[token_indices]
        key_mask = attention_mask.bool()[:, None, None]
        head_size = width // config.num_attention_heads
        padded_qkv = rows.new_zeros(batch_size * length, 3 * width)

        for layer, (qkv_projection, output_projection, up_projection, down_projection) in zip(
            model.encoder.layer, packed_layers, strict=True
        ):
            heads = padded_qkv.index_copy_(0, token_indices, qkv_projection(rows)).view(
                batch_size, length, 3, -1, head_size
            )
            attention = scaled_dot_product_attention(*heads.permute(2, 0, 3, 1, 4), key_mask)
            attention = attention.transpose(1, 2).reshape(-1, width).index_select(0, token_indices)
            rows = layer.attention.output.LayerNorm(output_projection(attention).add_(rows))
            rows = layer.output.LayerNorm(down_projection(up_projection(rows)).add_(rows))

        states.view(-1, width).index_copy_(0, token_indices, rows)
        return BaseModelOutputWithPooling(states, model.pooler and model.pooler(states))

    # A small padded batch, to check the fused path against the original.
    tokens = torch.arange(5, 21).view(2, 8)
    mask = torch.tensor([[1] * 8, [1] * 5 + [0] * 3])
    try:
        packed_layers = [
            (
                pack_linear(
                    layer.attention.self.query, layer.attention.self.key, layer.attention.self.value
                ),
                pack_linear(layer.attention.output.dense),
                pack_linear(layer.intermediate.dense, activation="gelu"),
                pack_linear(layer.output.dense),
            )
            for layer in model.encoder.layer
        ]

        with torch.no_grad():
            fused_output, original_output = (
                implementation(tokens, mask)[0][mask.bool()]
                for implementation in (forward, original_forward)
            )
        torch.testing.assert_close(fused_output, original_output, atol=1e-4, rtol=1e-4)
        model.forward = functools.wraps(original_forward)(forward)
    except (AttributeError, RuntimeError, AssertionError) as error:
        print(f"cluster: the model runs without the fused path: {error}", file=sys.stderr)
