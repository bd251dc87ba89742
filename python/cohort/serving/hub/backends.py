"""Choose the next tokens of the texts of `engine.py`, for the model in the working folder."""

from __future__ import annotations

import collections
import contextlib
import importlib.util
import os
import queue
import sys
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import torch
import transformers
from transformers import AutoModelForCausalLM, AutoModelForSeq2SeqLM, AutoTokenizer

from ..pipelines import is_trusted

if TYPE_CHECKING:
    from .engine import Text

TYPES = {"f32": "float32", "f16": "float16", "bf16": "bfloat16"}
QUANTISED = {"q8_0": "load_in_8bit", "q4_0": "load_in_4bit"}
LENGTHS = ("max_position_embeddings", "max_seq_len", "seq_length")
# The context of a model that names none, such as T5, BLOOM or Mamba.
WINDOW = 8192
# The texts that transformers writes in turns. Each has a cache of its own.
RUNNING_MAX = 8

# The key of a text, and its next token with its log-probability and the most likely tokens, or an error.
Step = Iterator[tuple[tuple[int, int], Any]]


class Backend:
    settings: tuple[str, ...] = ("max_length",)

    def __init__(self, config: Any) -> None:
        self.tokenizer = AutoTokenizer.from_pretrained(".", trust_remote_code=is_trusted())
        self.generation = transformers.GenerationConfig.from_model_config(config)
        if os.path.exists("generation_config.json"):
            self.generation = transformers.GenerationConfig.from_pretrained(".")
        self.continues, text = not config.is_encoder_decoder, config.get_text_config(decoder=True)
        self.window = next(filter(None, (getattr(text, it, None) for it in LENGTHS)), WINDOW)
        self.prompt_max, self.vocabulary = self.window, text.vocab_size


class Vllm(Backend):
    def __init__(self, config: Any, weights: str) -> None:
        super().__init__(config)
        self.vllm = vllm = importlib.import_module("vllm")
        arguments = vllm.EngineArgs(
            model=os.getcwd(),
            dtype=TYPES.get(weights, "auto"),
            tensor_parallel_size=torch.cuda.device_count(),
            trust_remote_code=is_trusted(),
            generation_config="vllm",
        )
        self.engine = vllm.LLMEngine.from_engine_args(arguments)
        self.window = self.engine.model_config.max_model_len
        self.texts: dict[str, Text] = {}

    def add(self, text: Text) -> None:
        names = ("temperature", "top_p", "min_p", "min_tokens", "logprobs")
        penalties = (f"{name}_penalty" for name in ("repetition", "presence", "frequency"))
        parameters = self.vllm.SamplingParams(
            **{name: text.asked[name] for name in (*names, *penalties) if name in text.asked},
            top_k=min(text.asked["top_k"] or 0, self.vocabulary),
            logit_bias=dict(text.asked["logit_bias"]) or None,
            seed=text.seed % 2**63,
            max_tokens=text.limit,
            stop_token_ids=list(text.ends),
            ignore_eos=True,
            detokenize=False,
            output_kind=self.vllm.sampling_params.RequestOutputKind.DELTA,
        )
        self.engine.add_request(str(text.key), {"prompt_token_ids": text.prompt}, parameters)
        self.texts[str(text.key)] = text

    def remove(self, text: Text) -> None:
        del self.texts[str(text.key)]
        self.engine.abort_request([str(text.key)])

    def step(self) -> Step:
        for output in self.engine.step():
            new = output.outputs[0]
            for at, token in enumerate(new.token_ids):
                if text := self.texts.get(output.request_id):
                    scores = new.logprobs[at].items() if new.logprobs else ()
                    top = sorted(((id, it.logprob) for id, it in scores), key=lambda it: -it[1])
                    yield text.key, (token, dict(top).get(token, 0), top[: text.asked["logprobs"]])
            if output.finished and (text := self.texts.get(output.request_id)):
                yield text.key, RuntimeError(f"vLLM has ended the text: {new.finish_reason}")


class Transformers(Backend):
    """Only `generate` knows the caches of all architectures. So each text runs it on a thread, one token at a time."""

    settings = (*Backend.settings, "typical_p", "watermark", "no_repeat_ngram_size")

    def __init__(self, config: Any, weights: str) -> None:
        super().__init__(config)
        has_gpu = torch.cuda.is_available()
        options = {"dtype": TYPES.get(weights, "auto" if has_gpu else "float32")}
        if weights in QUANTISED:
            bits = {QUANTISED[weights]: True}
            options["quantization_config"] = transformers.BitsAndBytesConfig(**bits)
        kind = AutoModelForCausalLM if self.continues else AutoModelForSeq2SeqLM
        self.model, found = kind.from_pretrained(
            ".",
            device_map="auto" if has_gpu else "cpu",
            trust_remote_code=is_trusted(),
            output_loading_info=True,
            **options,
        )
        if missing := sorted(found["missing_keys"]):
            raise ValueError(f"the files lack `{missing[0]}`: expected a whole language model")
        # The model's other wishes, such as a beam search, would not fit the requests.
        kept = {name: it for name, it in vars(self.generation).items() if name.endswith("token_id")}
        kept |= {"eos_token_id": None, "forced_eos_token_id": None}
        self.model.generation_config = transformers.GenerationConfig(**kept)
        self.turns: dict[Text, queue.SimpleQueue[bool] | None] = {}
        self.chosen: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def add(self, text: Text) -> None:
        if text.asked.get("watermark", False) not in (True, False):
            raise ValueError("`watermark` must be true or false")
        if text.asked.get("typical_p", 1) < 1 and not text.asked["temperature"]:
            raise ValueError("`typical_p` needs sampling: set `do_sample` or `temperature`")
        self.turns[text] = None

    def remove(self, text: Text) -> None:
        if turn := self.turns.pop(text):
            turn.put(False)

    def step(self) -> Step:
        for text, turn in list(self.turns.items())[:RUNNING_MAX]:
            if turn:
                turn.put(True)
            else:
                turn = self.turns[text] = queue.SimpleQueue()
                threading.Thread(target=self.write, args=(text, turn), daemon=True).start()
            yield text.key, self.chosen.get()

    def write(self, text: Text, turn: queue.SimpleQueue[bool]) -> None:
        asked, device = text.asked, self.model.device
        counts: collections.Counter[int] = collections.Counter()
        once, each = asked.get("presence_penalty", 0), asked.get("frequency_penalty", 0)
        random = torch.Generator(device).manual_seed(text.seed)

        def choose(tokens: Any, logits: Any) -> Any:
            logprobs = logits[0].log_softmax(0)
            if logprobs.isnan().any():
                raise ArithmeticError("its numbers have overflowed: use bfloat16 or float32")
            for token, bias in asked["logit_bias"]:
                logits[0, token] += bias
            for token, count in counts.items() if once or each else ():
                logits[0, token] -= once + count * each
            if counts.total() < asked["min_tokens"]:
                logits[0, list(text.ends)] = -torch.inf
            for processor in processors:
                logits = processor(tokens, logits)
            token = int(logits.argmax())
            if asked["temperature"]:
                token = int(logits.softmax(1).multinomial(1, generator=random))
            counts[token] += 1
            top = logprobs.topk(asked["logprobs"] or 0)
            best = [(at, float(logprobs[at])) for at in top.indices.tolist()]
            self.chosen.put((token, float(logprobs[token]), best))
            if not turn.get():
                raise GeneratorExit
            return (torch.arange(logits.shape[1], device=logits.device) == token).float()[None]

        with contextlib.suppress(GeneratorExit):
            try:
                processors = self.processors(asked)
                prompt = torch.tensor([text.prompt], device=device)
                options = {"attention_mask": torch.ones_like(prompt), "max_new_tokens": text.limit}
                self.model.generate(prompt, logits_processor=[choose], **options)
                raise RuntimeError("it has ended the text early")
            except Exception as error:  # noqa: BLE001
                self.chosen.put(error)

    def processors(self, asked: dict[str, Any]) -> list[Any]:
        """In the order of `generate`."""
        steps = [
            ("repetition_penalty", 1, float, transformers.RepetitionPenaltyLogitsProcessor),
            ("no_repeat_ngram_size", 0, int, transformers.NoRepeatNGramLogitsProcessor),
            ("temperature", 1, float, transformers.TemperatureLogitsWarper),
            ("top_k", None, int, transformers.TopKLogitsWarper),
            ("top_p", 1, float, transformers.TopPLogitsWarper),
            ("min_p", 0, float, transformers.MinPLogitsWarper),
            ("typical_p", 1, float, transformers.TypicalLogitsWarper),
        ][: None if asked["temperature"] else 2]
        made = [kind(to(asked[it])) for it, idle, to, kind in steps if asked.get(it, idle) != idle]
        if asked.get("watermark"):
            # As in TGI, it comes first, and favours half of the tokens.
            mark = transformers.WatermarkLogitsProcessor(self.vocabulary, self.model.device, 0.5)
            made.insert(0, mark)
        return made


def load() -> Backend:
    config = transformers.AutoConfig.from_pretrained(".", trust_remote_code=is_trusted())
    weights = os.environ.get("COHORT_WEIGHTS", "")
    architecture = (config.architectures or [config.model_type])[0]
    if not torch.cuda.is_available() or not importlib.util.find_spec("vllm"):
        why = "there is no GPU with vLLM"
    elif architecture not in importlib.import_module("vllm").ModelRegistry.get_supported_archs():
        why = "vLLM lacks the architecture"
    elif weights in QUANTISED:
        why = "vLLM does not quantise while it loads"
    else:
        print(f"cluster: the engine for {architecture} is vLLM", file=sys.stderr)
        return Vllm(config, weights)
    print(f"cluster: the engine for {architecture} is transformers, as {why}", file=sys.stderr)
    return Transformers(config, weights)
