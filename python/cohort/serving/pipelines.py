"""Serves what Hugging Face's `save_pretrained` and `Trainer.save_model` write."""

from __future__ import annotations

import base64
import csv
import io
import json
import os
import re
import sys
from pathlib import Path
from typing import Any

from . import formats, media
from .formats import CSV, JSON, NPY, Answer, Refused
from .hub.sentences import Sentences, widen
from .script import Unusable, listed

# Stands for no image of AWS, so its answers need not be those of one.
IMAGE = "huggingface-hub"
CONFIGS = ("config.json", "adapter_config.json")
WEIGHTS = re.compile(r"(pytorch_|adapter_)?model\.(safetensors|bin)(\.index\.json)?")
# Files of tokenizers and other processors. Without them, the library may make an empty tokenizer.
PROCESSOR = re.compile(r"tokenizer|vocab|spiece|sentencepiece|(pre)?processor_config")
SEQUENCE, ANSWERING = "text2text-generation", "question-answering"
# The tasks that write a text for a text, and its key in the answer.
REWRITTEN = {
    SEQUENCE: "generated_text",
    "summarization": "summary_text",
    "translation": "translation_text",
}
# By the end of the name of the architecture.
TASKS = {
    "TapasForQuestionAnswering": "table-question-answering",
    "ForQuestionAnswering": ANSWERING,
    "ForSequenceClassification": "text-classification",
    "ForTokenClassification": "token-classification",
    "ForMaskedLM": "fill-mask",
    "ForCausalLM": "text-generation",
    "LMHeadModel": "text-generation",
    "WhisperForConditionalGeneration": "automatic-speech-recognition",
    "ForCTC": "automatic-speech-recognition",
    "ForConditionalGeneration": SEQUENCE,
    "MTModel": SEQUENCE,
    "EncoderDecoderModel": SEQUENCE,
    "ForImageClassification": "image-classification",
    "ForAudioClassification": "audio-classification",
    "ForObjectDetection": "object-detection",
    "Model": "feature-extraction",
}
IMAGES = ("image/png", "image/jpeg", "image/tiff", "image/bmp", "image/gif", "image/webp")
# The largest values of a request's settings. The first ones are those of `n` and `max_tokens` in `serve`.
WIDTHS = dict.fromkeys(("num_beams", "num_beam_groups", "num_return_sequences"), 128)
LENGTHS = dict.fromkeys(("max_new_tokens", "min_new_tokens", "prompt_lookup_num_tokens"), 8192)
LENGTHS |= dict.fromkeys(("max_length", "min_length", "max_cache_len"), 131072)
TOKENS_MAX, PAIRS_MAX, WORKERS_MAX = 2**20, 65536, 64
# What a model writes if the request names no length.
NEW_TOKENS = 256


def find(files: list[Path]) -> Path | None:
    """The folder with a configuration and weights, if there is one. Checkpoints are no model."""
    configured = {path.parent for path in files if path.name in CONFIGS}
    weighted = [path.parent for path in files if WEIGHTS.fullmatch(path.name)]
    found = [folder for folder in dict.fromkeys(weighted) if folder in configured]
    final = [folder for folder in found if not re.fullmatch(r"checkpoint-\d+", folder.name)]
    if found and not final:
        raise Unusable(f"found only the checkpoints {listed(found)}; call trainer.save_model")
    if len(final) > 1 and final[0] != Path():
        raise Unusable(f"found several models: {listed(final)}; leave one, or write a model_fn")
    return final[0] if final else None


def task_of(architecture: str) -> str:
    for ending, task in TASKS.items():
        if architecture.endswith(ending):
            return task
    raise Unusable(f"the task of the architecture `{architecture}` is not known; set HF_TASK")


def is_pipeline(model: Any) -> bool:
    kinds = type(model).__mro__
    modules = ("transformers.pipelines.base", __name__, Sentences.__module__)
    return any(kind.__module__ in modules for kind in kinds)


def is_own_image() -> bool:
    """What stands for AWS's image must take all that it takes."""
    return os.environ.get("COHORT_IMAGE", "").startswith(IMAGE)


def is_trusted() -> bool:
    """Whether the code that comes with a model may run."""
    return os.environ.get("HF_TRUST_REMOTE_CODE", "").lower() in ("1", "true", "yes", "on")


def options_of(name: str) -> dict[str, Any]:
    options: dict[str, Any] = {"trust_remote_code": is_trusted()}
    if not os.path.isdir(name):
        options["revision"] = os.environ.get("HF_MODEL_REVISION")
        options["token"] = os.environ.get("HF_API_TOKEN")
    return options


def task_in(folder: Path, config: dict[str, Any]) -> str | None:
    """What a model's files say more exactly than its architecture."""
    architecture = (config.get("architectures") or [""])[0]
    if (folder / "modules.json").exists() and not architecture.endswith("Classification"):
        return "sentence-similarity"
    if list(config.get("task_specific_params") or ()) == ["summarization"]:
        return "summarization"
    is_for_images = "patch_size" in config and architecture.endswith("Model")
    return "image-feature-extraction" if is_for_images else None


def check_trained(pipeline: Any) -> None:
    """The library gives random weights to the layers of a task that a model has not learnt."""
    is_ranker = isinstance(pipeline, Sentences) and pipeline.task == "text-ranking"
    model = getattr(pipeline.ranker if is_ranker else pipeline, "model", None)
    if model is None or getattr(model, "peft_config", None):
        return
    kind, name = type(model), model.name_or_path
    if kind.__name__ in (model.config.architectures or ()):
        return
    _, loaded = kind.from_pretrained(name, output_loading_info=True, **options_of(name))
    if missing := sorted(it for it in loaded["missing_keys"] if "pooler" not in it):
        found = f"the model has no weights `{missing[0]}`, so its answers would be random"
        raise Unusable(f"{found}: fine-tune it, or name another task than {pipeline.task}")


def load_published() -> Any:
    try:
        return load(None)
    except OSError as error:
        if "gated repo" not in str(error):
            raise
        advice = "accept its terms on the hub, and set HF_TOKEN to a token that may read it"
        raise Unusable(f"`{os.environ['HF_MODEL_ID']}` is gated: {advice}") from None


def load(folder: Path | None) -> Any:
    """A pipeline for the folder, or for HF_MODEL_ID."""
    if is_ours := is_own_image():
        # Threads that spin would take the processors from those that pass the requests on.
        os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    import torch
    import transformers

    device = "cuda:0" if torch.cuda.is_available() else "cpu"
    task = os.environ.get("HF_TASK")
    name = str(folder or os.environ["HF_MODEL_ID"])
    options = options_of(name)
    if folder and (folder / CONFIGS[0]).exists():
        config = json.loads((folder / CONFIGS[0]).read_bytes())
        architecture = (config.get("architectures") or [""])[0]
        if is_ours:
            task = task or task_in(folder, config)
        if "pretrained_cfg" in config:
            # A model of timm has no files for its processor.
            task = task or "image-classification"
        elif not any(PROCESSOR.match(path.name) for path in folder.iterdir()):
            return Bare(getattr(transformers, architecture).from_pretrained(name).to(device))
        task = task or task_of(architecture)
    elif folder and not task:
        kind = json.loads((folder / CONFIGS[1]).read_bytes()).get("task_type")
        kinds = {"CAUSAL_LM": "ForCausalLM", "SEQ_CLS": "ForSequenceClassification"}
        task = task_of(kinds.get(kind, str(kind)))
    print(f"cluster: serving the task {task or 'of ' + name}", file=sys.stderr)
    if task in ("sentence-similarity", "text-ranking"):
        sentences = Sentences(task, name, options)
        getattr(sentences, "ranker" if task == "text-ranking" else "embedder")
        return sentences
    # Version 5 has no pipelines for these.
    is_gone = SEQUENCE not in transformers.pipelines.get_supported_tasks()
    if is_gone and (key := REWRITTEN.get(str(task).split("_")[0])):
        model = transformers.AutoModelForSeq2SeqLM.from_pretrained(name, **options).to(device)
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, **options)
        pipeline: Any = Rewriter(model, tokenizer, str(task), key)
    elif task == ANSWERING and task not in transformers.pipelines.get_supported_tasks():
        model = transformers.AutoModelForQuestionAnswering.from_pretrained(name, **options)
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, **options)
        pipeline = Answerer(model.to(device), tokenizer)
    else:
        pipeline = transformers.pipeline(task, model=name, device=device, **options)
    if is_ours:
        widen(pipeline.model)
    return pipeline


class Bare:
    """A model without a tokenizer. It takes tensors and answers with its logits."""

    def __init__(self, model: Any) -> None:
        print("cluster: the model has no tokenizer, so its inputs are numbers", file=sys.stderr)
        self.model = model

    def __call__(self, inputs: Any) -> Any:
        import torch

        named = inputs if isinstance(inputs, dict) else {self.model.main_input_name: inputs}
        try:
            tensors = {name: torch.tensor(rows) for name, rows in named.items()}
        except (TypeError, ValueError, RuntimeError):
            text = "expected rows of numbers; for texts, save the tokenizer with the model"
            raise Refused(400, text) from None
        tensors = {
            name: torch.atleast_2d(one).to(self.model.device) for name, one in tensors.items()
        }
        with torch.no_grad():
            found = self.model(**tensors)
        return found.get("logits", found[0])


class Rewriter:
    """Writes a text for a text, with an encoder and a decoder."""

    def __init__(self, model: Any, tokenizer: Any, task: str, key: str) -> None:
        self.model, self.tokenizer, self.task, self.key = model, tokenizer, task, key

    def __call__(self, inputs: Any, truncation: bool = False, **parameters: Any) -> Any:
        texts = [inputs] if isinstance(inputs, str) else inputs
        tokens = self.tokenizer(texts, padding=True, truncation=truncation, return_tensors="pt")
        if "max_length" not in parameters:
            parameters.setdefault("max_new_tokens", NEW_TOKENS)
        tokens.pop("token_type_ids", None)
        found = self.model.generate(**tokens.to(self.model.device), **parameters)
        texts = self.tokenizer.batch_decode(found, skip_special_tokens=True)
        return [{self.key: text} for text in texts]


class Answerer:
    """Finds the answer to a question in a context."""

    task = ANSWERING

    def __init__(self, model: Any, tokenizer: Any) -> None:
        self.model, self.tokenizer = model, tokenizer

    def __call__(self, inputs: Any, max_answer_len: int = 15) -> Any:
        import torch

        if isinstance(inputs, list):
            return [self(one, max_answer_len) for one in inputs]
        if not isinstance(inputs, dict) or not inputs.get("question") or not inputs.get("context"):
            raise Refused(400, 'expected {"inputs": {"question": TEXT, "context": TEXT}}')
        # A long context is read in windows that overlap.
        length = min(self.tokenizer.model_max_length, 384)
        windows = self.tokenizer(
            inputs["question"],
            inputs["context"],
            truncation="only_second",
            max_length=length,
            stride=length // 3,
            return_overflowing_tokens=True,
            return_offsets_mapping=True,
        )
        answers = []
        for number, offsets in enumerate(windows["offset_mapping"]):
            names = [name for name in self.tokenizer.model_input_names if name in windows]
            tensors = {name: torch.tensor([windows[name][number]]) for name in names}
            with torch.no_grad():
                found = self.model(**{k: v.to(self.model.device) for k, v in tensors.items()})
            places = [at for at, part in enumerate(windows.sequence_ids(number)) if part == 1]
            # The first token stands for "no answer in this window".
            starts, ends = (logits[0, [0, *places]].softmax(0)[1:] for logits in found[:2])
            scores = torch.outer(starts, ends).triu().tril(max_answer_len - 1)
            first, last = divmod(int(scores.argmax()), len(places))
            start, end = offsets[places[first]][0], offsets[places[last]][1]
            answers.append((float(scores.max()), start, end))
        score, start, end = max(answers)
        return {"score": score, "start": start, "end": end, "answer": inputs["context"][start:end]}


def decode(body: bytes, content_type: str) -> Any:
    kind = formats.media_type(content_type)
    try:
        # `curl -d` sends the second type.
        if kind in (JSON, "application/x-www-form-urlencoded", ""):
            return json.loads(body)
        if kind == "text/plain":
            return {"inputs": body.decode()}
        if kind == CSV:
            rows = list(csv.DictReader(io.StringIO(body.decode("utf-8-sig"))))
            if not rows or not rows[0].keys() & {"inputs", "question", "context"}:
                raise ValueError("expected the header `inputs` or `question,context`, and rows")
            if any(None in row or None in row.values() for row in rows):
                raise ValueError(
                    "a row does not fit the header: put quotes around texts with commas"
                )
            return {"inputs": [row.get("inputs", row) for row in rows]}
        if kind.startswith("image/"):
            from PIL import Image

            return {"inputs": Image.open(io.BytesIO(body)).convert("RGB")}
    except (ValueError, OSError, csv.Error) as error:
        raise Refused(400, f"the body is no {kind or JSON}: {error}") from None
    if kind.startswith("audio/"):
        return {"inputs": body}
    if kind == NPY:
        return formats.read_rows(body, NPY)
    raise Refused(415, f"content type {content_type}: expected {JSON}, {CSV}, an image or audio")


def guard(value: Any, opens_files: bool = False) -> None:
    """Refuses a request that would make the library run code, or open a file of this host."""
    if isinstance(value, dict):
        for key in value.keys() & {"custom_generate", "trust_remote_code"}:
            raise Refused(400, f"a request cannot set `{key}`: leave it out")
        value = list(value.values())
    if isinstance(value, list):
        for part in value:
            guard(part, opens_files)
    elif opens_files and isinstance(value, str) and os.path.exists(value.removeprefix("file://")):
        raise Refused(400, f"found the path {value!r:.80}, expected the content of a file")


def limit(inputs: Any, parameters: dict[str, Any], model: Any) -> None:
    """Refuses settings with which a short request would keep the replica busy, or fill its memory."""
    is_many = isinstance(inputs, list) and not all(
        isinstance(it, dict) and "role" in it for it in inputs
    )
    count, nested = len(inputs) if is_many else 1, parameters.get("generate_kwargs")
    given = [*parameters.items(), *(nested.items() if isinstance(nested, dict) else ())]

    def largest(limits: dict[str, int]) -> float:
        found = [(key, it) for key, it in given if key in limits and it is not None]
        for key, it in found:
            if not isinstance(it, (int, float)) or not it <= limits[key]:
                raise Refused(400, f"`{key}` is {it!r:.80}, expected a number up to {limits[key]}")
        return max([1, *(it for _, it in found)])

    largest({"num_workers": WORKERS_MAX})
    labels = parameters.get("candidate_labels") or ()
    if (pairs := count * len(labels.split(",") if isinstance(labels, str) else labels)) > PAIRS_MAX:
        found = f"texts times `candidate_labels` are {pairs}"
        raise Refused(400, f"{found}, expected at most {PAIRS_MAX}: divide the request")
    # For other models, `max_length` only cuts the texts.
    if getattr(getattr(model, "model", None), "can_generate", bool)():
        # A contrastive search follows `top_k` candidates.
        contrasts = {"top_k": WIDTHS["num_beams"]} if dict(given).get("penalty_alpha") else {}
        width, length = largest(WIDTHS | contrasts), largest(LENGTHS)
        if width > 1 and length == 1:
            length = NEW_TOKENS
        if count * width * length > TOKENS_MAX:
            found = f"found {count} inputs with {width} sequences of {length} tokens each"
            raise Refused(400, f"{found}, expected at most {TOKENS_MAX} tokens: divide the request")


def predict(data: Any, model: Any) -> Any:
    readers = ("image_processor", "video_processor", "feature_extractor", "processor")
    opens_files = any(getattr(model, name, None) is not None for name in readers)
    if opens_files and getattr(getattr(data, "dtype", None), "kind", None) in ("U", "O"):
        # The strings in an array can be paths or URLs, too.
        data = data.tolist()
    guard(data, opens_files)
    if not opens_files:
        return call(data, model)

    # These tasks open only the attachments of a conversation.
    takes_text = str(getattr(model, "task", "")).startswith("text-")
    with media.local_copies(data, takes_text=takes_text) as local:
        return call(local, model)


def call(data: Any, model: Any) -> Any:
    if not isinstance(data, dict):
        return model(data)
    data = dict(data)
    parameters = data.pop("parameters", None) or {}
    if is_own_image():
        limit(data.get("inputs"), parameters, model)
    return model(data.get("inputs", data), **parameters)


def write_image(image: Any, kind: str) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, format=kind.split("/")[1].upper())
    return buffer.getvalue()


def encode(prediction: Any, accept: str) -> Answer:
    def plain(value: Any) -> Any:
        if hasattr(value, "getpixel"):
            return base64.b64encode(write_image(value, IMAGES[0])).decode()
        return formats.plain(value)

    images = IMAGES if hasattr(prediction, "getpixel") else ()
    kind = formats.negotiate(accept, (JSON, CSV, NPY, *images))
    if kind == JSON:
        options: dict[str, Any] = {"ensure_ascii": False, "allow_nan": False}
        return json.dumps(prediction, separators=(",", ":"), default=plain, **options), JSON
    if kind in images:
        return write_image(prediction, kind), kind
    rows = [prediction] if isinstance(prediction, dict) else prediction
    if kind == CSV and isinstance(rows, list) and rows and isinstance(rows[0], dict):
        text = io.StringIO()
        writer = csv.DictWriter(text, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)
        return text.getvalue(), CSV
    return formats.write_values(prediction, kind)
