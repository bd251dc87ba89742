"""Serves models saved by Hugging Face's `save_pretrained` or `Trainer.save_model`."""

from __future__ import annotations

import base64
import csv
import io
import json
import os
import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from . import formats, media
from .formats import CSV, JSON, NPY, EncodedResponse, RequestError
from .hub.sentences import SentenceModel, upcast_on_cpu
from .script import Unusable, format_paths

if TYPE_CHECKING:
    import transformers
    from PIL import Image

# Cohort's own serving image. It emulates no AWS image, so its responses need not match one.
COHORT_IMAGE_NAME = "huggingface-hub"
CONFIG_FILES = ("config.json", "adapter_config.json")
WEIGHTS_FILE_PATTERN = re.compile(r"(pytorch_|adapter_)?model\.(safetensors|bin)(\.index\.json)?")
# Matches tokenizer and processor files. Without them, `transformers` may build an empty tokenizer.
PROCESSOR_FILE_PATTERN = re.compile(r"tokenizer|vocab|spiece|sentencepiece|(pre)?processor_config")
SEQUENCE = "text2text-generation"
QA_TASK = "question-answering"
# The sequence-to-sequence tasks, each with the key of its output in the response.
SEQ2SEQ_OUTPUT_KEYS = {
    SEQUENCE: "generated_text",
    "summarization": "summary_text",
    "translation": "translation_text",
}
# Maps the suffix of an architecture's name to its task. The first match wins.
TASKS_BY_SUFFIX = {
    "TapasForQuestionAnswering": "table-question-answering",
    "ForQuestionAnswering": QA_TASK,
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
IMAGE_MEDIA_TYPES = (
    "image/png",
    "image/jpeg",
    "image/tiff",
    "image/bmp",
    "image/gif",
    "image/webp",
)
# Upper limits for request parameters. 128 and 8192 match the limits on `n` and `max_tokens` in the `serve` crate.
WIDTH_LIMITS = dict.fromkeys(("num_beams", "num_beam_groups", "num_return_sequences"), 128)
LENGTH_LIMITS = dict.fromkeys(
    ("max_new_tokens", "min_new_tokens", "prompt_lookup_num_tokens"), 8192
)
LENGTH_LIMITS |= dict.fromkeys(("max_length", "min_length", "max_cache_len"), 131072)
MAX_TOTAL_TOKENS = 2**20
MAX_TEXT_LABEL_PAIRS = 65536
MAX_WORKERS = 64
# The number of tokens to generate if the request sets no length.
DEFAULT_NEW_TOKENS = 256


def find(files: list[Path]) -> Path | None:
    """Returns the folder that has a config and weights, if any. Trainer checkpoints do not count."""
    config_folders = {path.parent for path in files if path.name in CONFIG_FILES}
    weight_folders = [path.parent for path in files if WEIGHTS_FILE_PATTERN.fullmatch(path.name)]
    candidates = [folder for folder in dict.fromkeys(weight_folders) if folder in config_folders]
    model_folders = [
        folder for folder in candidates if not re.fullmatch(r"checkpoint-\d+", folder.name)
    ]

    if candidates and not model_folders:
        raise Unusable(
            f"found only the checkpoints {format_paths(candidates)}; call trainer.save_model"
        )
    if len(model_folders) > 1 and model_folders[0] != Path():
        raise Unusable(
            f"found several models: {format_paths(model_folders)}; keep only one, or write a model_fn"
        )
    return model_folders[0] if model_folders else None


def task_from_architecture(architecture: str) -> str:
    for suffix, task in TASKS_BY_SUFFIX.items():
        if architecture.endswith(suffix):
            return task
    raise Unusable(f"the task of the architecture `{architecture}` is not known; set HF_TASK")


def is_pipeline(model: object) -> bool:
    classes = type(model).__mro__
    modules = ("transformers.pipelines.base", __name__, SentenceModel.__module__)
    return any(base.__module__ in modules for base in classes)


def is_cohort_image() -> bool:
    """Returns whether this is Cohort's own serving image. Extra request limits apply only there, because an
    emulated AWS image must accept every request that the real image accepts.
    """
    return os.environ.get("COHORT_IMAGE", "").startswith(COHORT_IMAGE_NAME)


def trusts_remote_code() -> bool:
    """Returns whether code shipped with a model may run."""
    return os.environ.get("HF_TRUST_REMOTE_CODE", "").lower() in ("1", "true", "yes", "on")


def loading_options(name: str) -> dict[str, Any]:
    options: dict[str, Any] = {"trust_remote_code": trusts_remote_code()}
    if not os.path.isdir(name):
        options["revision"] = os.environ.get("HF_MODEL_REVISION")
        options["token"] = os.environ.get("HF_API_TOKEN")
    return options


def task_from_files(folder: Path, config: dict[str, Any]) -> str | None:
    """Infers the task from the model's files, where they are more specific than its architecture."""
    architecture = (config.get("architectures") or [""])[0]
    if (folder / "modules.json").exists() and not architecture.endswith("Classification"):
        return "sentence-similarity"
    if list(config.get("task_specific_params") or ()) == ["summarization"]:
        return "summarization"
    is_for_images = "patch_size" in config and architecture.endswith("Model")
    return "image-feature-extraction" if is_for_images else None


def check_trained(pipeline: Any) -> None:
    """Rejects a model that has no weights for the task's head, which `transformers` would initialize randomly."""
    is_ranker = isinstance(pipeline, SentenceModel) and pipeline.task == "text-ranking"
    model = getattr(pipeline.ranker if is_ranker else pipeline, "model", None)
    if model is None or getattr(model, "peft_config", None):
        return

    model_class = type(model)
    name = model.name_or_path
    if model_class.__name__ in (model.config.architectures or ()):
        return

    _, loading_info = model_class.from_pretrained(
        name, output_loading_info=True, **loading_options(name)
    )
    if missing := sorted(key for key in loading_info["missing_keys"] if "pooler" not in key):
        problem = f"the model has no weights `{missing[0]}`, so its predictions would be random"
        raise Unusable(f"{problem}: fine-tune it, or specify a task other than {pipeline.task}")


def load_from_hub() -> Any:
    try:
        return load(None)
    except OSError as error:
        if "gated repo" not in str(error):
            raise
        advice = "accept its terms on the hub, and set HF_TOKEN to a token that can read it"
        raise Unusable(f"`{os.environ['HF_MODEL_ID']}` is gated: {advice}") from None


def load(folder: Path | None) -> Any:
    """Loads a pipeline from `folder`, or from HF_MODEL_ID if there is no folder."""
    if uses_cohort_image := is_cohort_image():
        # Spinning OpenMP threads would take CPU time from the threads that forward requests.
        os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    import torch
    import transformers

    device = "cuda:0" if torch.cuda.is_available() else "cpu"
    task = os.environ.get("HF_TASK")
    name = str(folder or os.environ["HF_MODEL_ID"])
    options = loading_options(name)

    if folder and (folder / CONFIG_FILES[0]).exists():
        config = json.loads((folder / CONFIG_FILES[0]).read_bytes())
        architecture = (config.get("architectures") or [""])[0]
        if uses_cohort_image:
            task = task or task_from_files(folder, config)
        if "pretrained_cfg" in config:
            # timm models have no processor files.
            task = task or "image-classification"
        elif not any(PROCESSOR_FILE_PATTERN.match(path.name) for path in folder.iterdir()):
            return TensorPipeline(
                getattr(transformers, architecture).from_pretrained(name).to(device)
            )
        task = task or task_from_architecture(architecture)
    elif folder and not task:
        peft_task = json.loads((folder / CONFIG_FILES[1]).read_bytes()).get("task_type")
        suffixes = {"CAUSAL_LM": "ForCausalLM", "SEQ_CLS": "ForSequenceClassification"}
        task = task_from_architecture(suffixes.get(peft_task, str(peft_task)))

    print(f"cluster: serving the task {task or 'of ' + name}", file=sys.stderr)
    if task in ("sentence-similarity", "text-ranking"):
        sentences = SentenceModel(task, name, options)
        # Access the lazy property to load the model now.
        getattr(sentences, "ranker" if task == "text-ranking" else "embedder")
        return sentences

    # `transformers` 5 has no seq2seq or question answering pipelines, so use our replacements.
    lacks_seq2seq = SEQUENCE not in transformers.pipelines.get_supported_tasks()
    if lacks_seq2seq and (key := SEQ2SEQ_OUTPUT_KEYS.get(str(task).split("_")[0])):
        model = transformers.AutoModelForSeq2SeqLM.from_pretrained(name, **options).to(device)
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, **options)
        pipeline: Any = Seq2SeqPipeline(model, tokenizer, str(task), key)
    elif task == QA_TASK and task not in transformers.pipelines.get_supported_tasks():
        model = transformers.AutoModelForQuestionAnswering.from_pretrained(name, **options)
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, **options)
        pipeline = QuestionAnsweringPipeline(model.to(device), tokenizer)
    else:
        pipeline = transformers.pipeline(task, model=name, device=device, **options)

    if uses_cohort_image:
        upcast_on_cpu(pipeline.model)
    return pipeline


class TensorPipeline:
    """Serves a model without a tokenizer: takes tensors and returns logits."""

    def __init__(self, model: transformers.PreTrainedModel) -> None:
        print("cluster: the model has no tokenizer, so its inputs are numbers", file=sys.stderr)
        self.model = model

    def __call__(self, inputs: Any) -> Any:
        import torch

        named_inputs = inputs if isinstance(inputs, dict) else {self.model.main_input_name: inputs}
        try:
            tensors = {name: torch.tensor(rows) for name, rows in named_inputs.items()}
        except (TypeError, ValueError, RuntimeError):
            message = "expected rows of numbers; for text input, save the tokenizer with the model"
            raise RequestError(400, message) from None

        tensors = {
            name: torch.atleast_2d(tensor).to(self.model.device) for name, tensor in tensors.items()
        }
        with torch.no_grad():
            outputs = self.model(**tensors)
        return outputs.get("logits", outputs[0])


class Seq2SeqPipeline:
    """Generates text from text with an encoder-decoder model."""

    def __init__(
        self,
        model: transformers.PreTrainedModel,
        tokenizer: transformers.PreTrainedTokenizerBase,
        task: str,
        key: str,
    ) -> None:
        self.model = model
        self.tokenizer = tokenizer
        self.task = task
        self.key = key

    def __call__(self, inputs: Any, truncation: bool = False, **parameters: Any) -> Any:
        texts = [inputs] if isinstance(inputs, str) else inputs
        tokens = self.tokenizer(texts, padding=True, truncation=truncation, return_tensors="pt")
        if "max_length" not in parameters:
            parameters.setdefault("max_new_tokens", DEFAULT_NEW_TOKENS)
        tokens.pop("token_type_ids", None)

        output_ids = self.model.generate(**tokens.to(self.model.device), **parameters)
        texts = self.tokenizer.batch_decode(output_ids, skip_special_tokens=True)
        return [{self.key: text} for text in texts]


class QuestionAnsweringPipeline:
    """Finds the answer to a question in a context."""

    task = QA_TASK

    def __init__(
        self, model: transformers.PreTrainedModel, tokenizer: transformers.PreTrainedTokenizerBase
    ) -> None:
        self.model = model
        self.tokenizer = tokenizer

    def __call__(self, inputs: Any, max_answer_len: int = 15) -> Any:
        import torch

        if isinstance(inputs, list):
            return [self(item, max_answer_len) for item in inputs]
        if not isinstance(inputs, dict) or not inputs.get("question") or not inputs.get("context"):
            raise RequestError(400, 'expected {"inputs": {"question": TEXT, "context": TEXT}}')

        # Split a long context into overlapping windows.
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
        for window, offsets in enumerate(windows["offset_mapping"]):
            names = [name for name in self.tokenizer.model_input_names if name in windows]
            tensors = {name: torch.tensor([windows[name][window]]) for name in names}
            with torch.no_grad():
                outputs = self.model(**{k: v.to(self.model.device) for k, v in tensors.items()})

            # Sequence 0 is the question, and sequence 1 is the context.
            context_positions = [
                position
                for position, sequence_id in enumerate(windows.sequence_ids(window))
                if sequence_id == 1
            ]
            # The first token stands for "no answer in this window".
            starts, ends = (
                logits[0, [0, *context_positions]].softmax(0)[1:] for logits in outputs[:2]
            )
            scores = torch.outer(starts, ends).triu().tril(max_answer_len - 1)
            first, last = divmod(int(scores.argmax()), len(context_positions))
            start = offsets[context_positions[first]][0]
            end = offsets[context_positions[last]][1]
            answers.append((float(scores.max()), start, end))

        score, start, end = max(answers)
        return {"score": score, "start": start, "end": end, "answer": inputs["context"][start:end]}


def decode(body: bytes, content_type: str) -> Any:
    media_type = formats.media_type(content_type)
    try:
        # `curl -d` sends the form content type by default.
        if media_type in (JSON, "application/x-www-form-urlencoded", ""):
            return json.loads(body)
        if media_type == "text/plain":
            return {"inputs": body.decode()}
        if media_type == CSV:
            rows = list(csv.DictReader(io.StringIO(body.decode("utf-8-sig"))))
            if not rows or not rows[0].keys() & {"inputs", "question", "context"}:
                raise ValueError("expected the header `inputs` or `question,context`, and rows")
            if any(None in row or None in row.values() for row in rows):
                raise ValueError(
                    "a row does not match the header: quote strings that contain commas"
                )
            return {"inputs": [row.get("inputs", row) for row in rows]}
        if media_type.startswith("image/"):
            from PIL import Image

            return {"inputs": Image.open(io.BytesIO(body)).convert("RGB")}
    except (ValueError, OSError, csv.Error) as error:
        raise RequestError(400, f"the body is not valid {media_type or JSON}: {error}") from None

    if media_type.startswith("audio/"):
        return {"inputs": body}
    if media_type == NPY:
        return formats.read_rows(body, NPY)
    raise RequestError(
        415, f"content type {content_type}: expected {JSON}, {CSV}, an image or audio"
    )


def reject_unsafe_input(value: object, opens_files: bool = False) -> None:
    """Rejects a request that would make `transformers` run code or open a file on this host."""
    if isinstance(value, dict):
        for key in value.keys() & {"custom_generate", "trust_remote_code"}:
            raise RequestError(400, f"a request cannot set `{key}`: remove it")
        value = list(value.values())
    if isinstance(value, list):
        for part in value:
            reject_unsafe_input(part, opens_files)
    elif opens_files and isinstance(value, str) and os.path.exists(value.removeprefix("file://")):
        raise RequestError(400, f"found the path {value!r:.80}, expected the content of a file")


def check_request_limits(inputs: Any, parameters: dict[str, Any], model: Any) -> None:
    """Rejects parameters that would let a small request tie up the replica or exhaust its memory."""
    is_batch = isinstance(inputs, list) and not all(
        isinstance(item, dict) and "role" in item for item in inputs
    )
    input_count = len(inputs) if is_batch else 1
    generate_kwargs = parameters.get("generate_kwargs")
    settings = [
        *parameters.items(),
        *(generate_kwargs.items() if isinstance(generate_kwargs, dict) else ()),
    ]

    def checked_maximum(limits: dict[str, int]) -> float:
        values = [(key, value) for key, value in settings if key in limits and value is not None]
        for key, value in values:
            if not isinstance(value, (int, float)) or not value <= limits[key]:
                raise RequestError(
                    400, f"`{key}` is {value!r:.80}, expected a number up to {limits[key]}"
                )
        return max([1, *(value for _, value in values)])

    checked_maximum({"num_workers": MAX_WORKERS})
    labels = parameters.get("candidate_labels") or ()
    if (
        pairs := input_count * len(labels.split(",") if isinstance(labels, str) else labels)
    ) > MAX_TEXT_LABEL_PAIRS:
        problem = f"the number of texts times `candidate_labels` is {pairs}"
        raise RequestError(
            400, f"{problem}, expected at most {MAX_TEXT_LABEL_PAIRS}: split the request"
        )

    # For non-generative models, `max_length` only truncates the input.
    if getattr(getattr(model, "model", None), "can_generate", bool)():
        # A contrastive search follows `top_k` candidates.
        contrastive_limits = (
            {"top_k": WIDTH_LIMITS["num_beams"]} if dict(settings).get("penalty_alpha") else {}
        )
        sequence_count = checked_maximum(WIDTH_LIMITS | contrastive_limits)
        length = checked_maximum(LENGTH_LIMITS)
        # A length of 1 is the result when the request sets no length.
        if sequence_count > 1 and length == 1:
            length = DEFAULT_NEW_TOKENS
        if input_count * sequence_count * length > MAX_TOTAL_TOKENS:
            problem = f"found {input_count} inputs with {sequence_count} sequences of {length} tokens each"
            raise RequestError(
                400, f"{problem}, expected at most {MAX_TOTAL_TOKENS} tokens: split the request"
            )


def predict(data: Any, model: Any) -> Any:
    media_processors = ("image_processor", "video_processor", "feature_extractor", "processor")
    opens_files = any(getattr(model, name, None) is not None for name in media_processors)
    if opens_files and getattr(getattr(data, "dtype", None), "kind", None) in ("U", "O"):
        # The strings in an array can be paths or URLs, too.
        data = data.tolist()

    reject_unsafe_input(data, opens_files)
    if not opens_files:
        return call_pipeline(data, model)

    # Text tasks open files only for the attachments in a conversation.
    takes_text = str(getattr(model, "task", "")).startswith("text-")
    with media.local_copies(data, takes_text=takes_text) as local_data:
        return call_pipeline(local_data, model)


def call_pipeline(data: Any, model: Any) -> Any:
    if not isinstance(data, dict):
        return model(data)

    data = dict(data)
    parameters = data.pop("parameters", None) or {}
    if is_cohort_image():
        check_request_limits(data.get("inputs"), parameters, model)
    return model(data.get("inputs", data), **parameters)


def encode_image(image: Image.Image, media_type: str) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, format=media_type.split("/")[1].upper())
    return buffer.getvalue()


def encode(prediction: Any, accept: str) -> EncodedResponse:
    def to_json_value(value: Any) -> Any:
        if hasattr(value, "getpixel"):
            return base64.b64encode(encode_image(value, IMAGE_MEDIA_TYPES[0])).decode()
        return formats.plain(value)

    image_types = IMAGE_MEDIA_TYPES if hasattr(prediction, "getpixel") else ()
    media_type = formats.negotiate(accept, (JSON, CSV, NPY, *image_types))
    if media_type == JSON:
        options: dict[str, Any] = {"ensure_ascii": False, "allow_nan": False}
        return json.dumps(prediction, separators=(",", ":"), default=to_json_value, **options), JSON
    if media_type in image_types:
        return encode_image(prediction, media_type), media_type

    rows = [prediction] if isinstance(prediction, dict) else prediction
    if media_type == CSV and isinstance(rows, list) and rows and isinstance(rows[0], dict):
        text = io.StringIO()
        writer = csv.DictWriter(text, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)
        return text.getvalue(), CSV
    return formats.write_values(prediction, media_type)
