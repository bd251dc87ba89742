"""The vLLM and transformers backends that generate tokens for `engine.py`.

The model is loaded from the working directory.
"""

from __future__ import annotations

import collections
import contextlib
import importlib.util
import os
import queue
import sys
import threading
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import transformers
from transformers import AutoModelForCausalLM, AutoModelForSeq2SeqLM, AutoTokenizer

from ..pipelines import trusts_remote_code
from . import vllm_settings

if TYPE_CHECKING:
    from .engine import GeneratedSequence

DTYPES = {"f32": "float32", "f16": "float16", "bf16": "bfloat16"}
QUANTIZATION_FLAGS = {"q8_0": "load_in_8bit", "q4_0": "load_in_4bit"}
CONTEXT_LENGTH_KEYS = ("max_position_embeddings", "max_seq_len", "seq_length")
# The context length of a model that declares none, such as T5, BLOOM or Mamba.
DEFAULT_CONTEXT_LENGTH = 8192
# The number of sequences that transformers generates round-robin. Each has its own KV cache.
MAX_RUNNING_SEQUENCES = 8

# Yields each sequence's key with either (token, log-probability, top tokens) or an error.
StepOutput = Iterator[tuple[tuple[int, int], Any]]


class Backend:
    settings: tuple[str, ...] = ("max_length",)
    has_adapters = False

    def __init__(self, config: transformers.PretrainedConfig) -> None:
        self.tokenizer = AutoTokenizer.from_pretrained(".", trust_remote_code=trusts_remote_code())
        self.generation = transformers.GenerationConfig.from_model_config(config)
        if os.path.exists("generation_config.json"):
            self.generation = transformers.GenerationConfig.from_pretrained(".")
        # Whether the output continues the prompt, and so shares its context window.
        self.continues = not config.is_encoder_decoder
        text_config = config.get_text_config(decoder=True)
        self.window = next(
            filter(None, (getattr(text_config, it, None) for it in CONTEXT_LENGTH_KEYS)),
            DEFAULT_CONTEXT_LENGTH,
        )
        if context_limit := vllm_settings.read_count(vllm_settings.MAX_MODEL_LEN_VARIABLE):
            self.window = min(self.window, context_limit)
        self.prompt_max = self.window
        self.vocabulary = text_config.vocab_size


class VllmBackend(Backend):
    def __init__(self, config: transformers.PretrainedConfig, options: dict[str, Any]) -> None:
        super().__init__(config)
        self.vllm = vllm = importlib.import_module("vllm")
        arguments = vllm.EngineArgs(**options, trust_remote_code=trusts_remote_code())
        self.engine = vllm.LLMEngine.from_engine_args(arguments)
        self.window = self.engine.model_config.max_model_len
        self.texts: dict[str, GeneratedSequence] = {}
        self.adapters = self.load_adapters(Path(options["model"]))
        self.has_adapters = bool(self.adapters)

    def load_adapters(self, folder: Path) -> dict[str, Any]:
        """Loads each adapter once, so that a bad one fails the start instead of a batch."""
        adapters = {}
        for adapter_id, path in enumerate(vllm_settings.find_adapters(folder), start=1):
            adapters[path.name] = importlib.import_module("vllm.lora.request").LoRARequest(
                lora_name=path.name, lora_int_id=adapter_id, lora_path=str(path)
            )
            self.engine.add_lora(adapters[path.name])
        return adapters

    def add(self, text: GeneratedSequence) -> None:
        names = ("temperature", "top_p", "min_p", "min_tokens", "logprobs")
        penalties = (f"{name}_penalty" for name in ("repetition", "presence", "frequency"))
        parameters = self.vllm.SamplingParams(
            **{name: text.request[name] for name in (*names, *penalties) if name in text.request},
            top_k=min(text.request["top_k"] or 0, self.vocabulary),
            logit_bias=dict(text.request["logit_bias"]) or None,
            seed=text.seed % 2**63,
            max_tokens=text.limit,
            stop_token_ids=list(text.stop_token_ids),
            ignore_eos=True,
            detokenize=False,
            output_kind=self.vllm.sampling_params.RequestOutputKind.DELTA,
        )

        adapter_name = text.request.get("adapter")
        adapter = self.adapters[adapter_name] if adapter_name else None
        self.engine.add_request(
            str(text.key), {"prompt_token_ids": text.prompt}, parameters, lora_request=adapter
        )
        self.texts[str(text.key)] = text

    def remove(self, text: GeneratedSequence) -> None:
        del self.texts[str(text.key)]
        self.engine.abort_request([str(text.key)])

    def step(self) -> StepOutput:
        for output in self.engine.step():
            completion = output.outputs[0]
            for index, token in enumerate(completion.token_ids):
                if sequence := self.texts.get(output.request_id):
                    scores = completion.logprobs[index].items() if completion.logprobs else ()
                    top = sorted(((id, it.logprob) for id, it in scores), key=lambda it: -it[1])
                    yield (
                        sequence.key,
                        (token, dict(top).get(token, 0), top[: sequence.request["logprobs"]]),
                    )
            if output.finished and (sequence := self.texts.get(output.request_id)):
                yield (
                    sequence.key,
                    RuntimeError(f"vLLM stopped generating: {completion.finish_reason}"),
                )


class TransformersBackend(Backend):
    """Runs `generate` on one thread per sequence, pausing after each token.

    Only `generate` can manage the caches of all architectures.
    """

    settings = (*Backend.settings, "typical_p", "watermark", "no_repeat_ngram_size")

    def __init__(self, config: transformers.PretrainedConfig, weight_format: str) -> None:
        super().__init__(config)
        has_gpu = torch.cuda.is_available()
        options = {"dtype": DTYPES.get(weight_format, "auto" if has_gpu else "float32")}
        if weight_format in QUANTIZATION_FLAGS:
            quantization_options = {QUANTIZATION_FLAGS[weight_format]: True}
            options["quantization_config"] = transformers.BitsAndBytesConfig(**quantization_options)

        model_class = AutoModelForCausalLM if self.continues else AutoModelForSeq2SeqLM
        self.model, loading_info = model_class.from_pretrained(
            ".",
            device_map="auto" if has_gpu else "cpu",
            trust_remote_code=trusts_remote_code(),
            output_loading_info=True,
            **options,
        )
        if missing_keys := sorted(loading_info["missing_keys"]):
            raise ValueError(
                f"the files are missing `{missing_keys[0]}`: expected a complete language model"
            )

        # Keep only the token ids. Other defaults, such as beam search, would conflict with the requests.
        token_settings = {
            name: it for name, it in vars(self.generation).items() if name.endswith("token_id")
        }
        token_settings |= {"eos_token_id": None, "forced_eos_token_id": None}
        self.model.generation_config = transformers.GenerationConfig(**token_settings)

        self.resume_queues: dict[GeneratedSequence, queue.SimpleQueue[bool] | None] = {}
        self.token_queue: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def add(self, text: GeneratedSequence) -> None:
        if text.request.get("watermark", False) not in (True, False):
            raise ValueError("`watermark` must be true or false")
        if text.request.get("typical_p", 1) < 1 and not text.request["temperature"]:
            raise ValueError("`typical_p` needs sampling: set `do_sample` or `temperature`")
        self.resume_queues[text] = None

    def remove(self, text: GeneratedSequence) -> None:
        if resume_queue := self.resume_queues.pop(text):
            resume_queue.put(False)

    def step(self) -> StepOutput:
        for sequence, resume_queue in list(self.resume_queues.items())[:MAX_RUNNING_SEQUENCES]:
            if resume_queue:
                resume_queue.put(True)
            else:
                resume_queue = self.resume_queues[sequence] = queue.SimpleQueue()
                threading.Thread(
                    target=self.write, args=(sequence, resume_queue), daemon=True
                ).start()
            yield sequence.key, self.token_queue.get()

    def write(self, text: GeneratedSequence, turn: queue.SimpleQueue[bool]) -> None:
        request = text.request
        device = self.model.device
        counts: collections.Counter[int] = collections.Counter()
        presence_penalty = request.get("presence_penalty", 0)
        frequency_penalty = request.get("frequency_penalty", 0)
        rng = torch.Generator(device).manual_seed(text.seed)

        def sample_token(tokens: torch.Tensor, logits: torch.Tensor) -> Any:
            logprobs = logits[0].log_softmax(0)
            if logprobs.isnan().any():
                raise ArithmeticError("numeric overflow: use bfloat16 or float32")

            for token, bias in request["logit_bias"]:
                logits[0, token] += bias
            for token, count in counts.items() if presence_penalty or frequency_penalty else ():
                logits[0, token] -= presence_penalty + count * frequency_penalty
            if counts.total() < request["min_tokens"]:
                logits[0, list(text.stop_token_ids)] = -torch.inf
            for processor in processors:
                logits = processor(tokens, logits)

            token = int(logits.argmax())
            if request["temperature"]:
                token = int(logits.softmax(1).multinomial(1, generator=rng))
            counts[token] += 1

            top = logprobs.topk(request["logprobs"] or 0)
            top_logprobs = [(index, float(logprobs[index])) for index in top.indices.tolist()]
            self.token_queue.put((token, float(logprobs[token]), top_logprobs))

            if not turn.get():
                raise GeneratorExit
            # Return one-hot scores, which make `generate` pick the sampled token.
            return (torch.arange(logits.shape[1], device=logits.device) == token).float()[None]

        with contextlib.suppress(GeneratorExit):
            try:
                processors = self.build_logits_processors(request)
                prompt = torch.tensor([text.prompt], device=device)
                options = {"attention_mask": torch.ones_like(prompt), "max_new_tokens": text.limit}
                self.model.generate(prompt, logits_processor=[sample_token], **options)
                raise RuntimeError("it has ended generation early")
            except Exception as error:  # noqa: BLE001
                self.token_queue.put(error)

    def build_logits_processors(self, request: dict[str, Any]) -> list[Any]:
        """Returns the logits processors for a request, in the order that `generate` uses."""
        # Greedy decoding uses only the first two processors.
        steps = [
            ("repetition_penalty", 1, float, transformers.RepetitionPenaltyLogitsProcessor),
            ("no_repeat_ngram_size", 0, int, transformers.NoRepeatNGramLogitsProcessor),
            ("temperature", 1, float, transformers.TemperatureLogitsWarper),
            ("top_k", None, int, transformers.TopKLogitsWarper),
            ("top_p", 1, float, transformers.TopPLogitsWarper),
            ("min_p", 0, float, transformers.MinPLogitsWarper),
            ("typical_p", 1, float, transformers.TypicalLogitsWarper),
        ][: None if request["temperature"] else 2]

        processors = [
            processor_class(convert(request[name]))
            for name, neutral_value, convert, processor_class in steps
            if request.get(name, neutral_value) != neutral_value
        ]
        if request.get("watermark"):
            # As in TGI, the watermark is applied first and favours half of the tokens.
            watermark = transformers.WatermarkLogitsProcessor(
                self.vocabulary, self.model.device, 0.5
            )
            processors.insert(0, watermark)
        return processors


def reason_against_vllm(architecture: str, weight_format: str) -> str | None:
    """Returns why vLLM cannot serve the model on this host, or `None` if it may."""
    if not torch.cuda.is_available() or not importlib.util.find_spec("vllm"):
        return "there is no GPU with vLLM"
    if weight_format in QUANTIZATION_FLAGS:
        return "vLLM does not quantise at load time"

    vllm_settings.configure_environment()
    try:
        architectures = importlib.import_module("vllm").ModelRegistry.get_supported_archs()
    except Exception as error:  # noqa: BLE001
        return f"vLLM cannot be imported: {error}"

    if architecture not in architectures:
        return "vLLM does not support the architecture"
    return vllm_settings.missing_build_tool()


def load() -> Backend:
    config = transformers.AutoConfig.from_pretrained(".", trust_remote_code=trusts_remote_code())
    weight_format = os.environ.get("COHORT_WEIGHTS", "")
    architecture = (config.architectures or [config.model_type])[0]

    reason = reason_against_vllm(architecture, weight_format)
    if reason is None:
        gpus = map(torch.cuda.get_device_properties, range(torch.cuda.device_count()))
        options = vllm_settings.engine_arguments(
            Path.cwd(),
            config.get_text_config(decoder=True),
            DTYPES.get(weight_format, "auto"),
            [gpu.total_memory for gpu in gpus],
        )
        try:
            backend = VllmBackend(config, options)
        except Exception as error:  # noqa: BLE001
            traceback.print_exc()
            reason = f"vLLM failed to start: {error}"
        else:
            print(
                f"cluster: the engine for {architecture} is vLLM, with tensor parallelism "
                f"{options['tensor_parallel_size']} and a context of {backend.window} tokens",
                file=sys.stderr,
            )
            return backend

    # transformers would answer without the adapters.
    if vllm_settings.is_required() or vllm_settings.find_adapters(Path.cwd()):
        raise RuntimeError(f"it needs vLLM, but {reason}")
    print(
        f"cluster: the engine for {architecture} is transformers, because {reason}", file=sys.stderr
    )
    return TransformersBackend(config, weight_format)
