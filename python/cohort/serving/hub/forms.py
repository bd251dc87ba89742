"""Handles JumpStart's request and response formats, and OpenAI's embeddings format.

All other requests are handled as in SageMaker's Hugging Face image.
"""

from __future__ import annotations

import ast
import base64
import dataclasses
import io
import os
import re
import shutil
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from .. import formats, pipelines, tables
from ..defaults import HuggingFaceHandlers
from ..formats import JSON, JSON_LINES, EncodedResponse, RequestError
from .sentences import SentenceModel

if TYPE_CHECKING:
    import numpy

TEXT_TYPE = "application/x-text"
TEXT_LIST_TYPE = "application/list-text"
IMAGE_TYPE = "application/x-image"
# The replica assigns this content type to requests at /v1/embeddings.
OPENAI_EMBEDDINGS_TYPE = "application/x-openai-embeddings"
GENERATION_TASKS = ("text-generation", *pipelines.SEQ2SEQ_OUTPUT_KEYS)
TEXT_INPUT_TASKS = ("text-classification", "token-classification", "sentence-similarity")
MAX_TEXTS = 2048
# The parameters of TGI, which serves JumpStart's newer models, that `generate` does not know.
TGI_PARAMETERS = {"seed", "stop", "details", "decoder_input_details"}
VERBOSE_KEYS = ("labels", "predicted_label", "score", "start", "end")


@dataclasses.dataclass
class ParsedRequest:
    """A decoded request. `answer` builds the response, from the embeddings of `texts` if there are any."""

    answer: Callable[..., Any]
    texts: list[str] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class JsonLines:
    """The requests or responses in a JSON Lines body."""

    parts: list[Any]


@dataclasses.dataclass
class VerboseResponse:
    """A response whose verbose keys are included only if the `Accept` header asks for them."""

    document: dict[str, Any]


def validate_texts(key: str, value: Any) -> list[str]:
    texts = value if isinstance(value, list) else [value]
    if not 0 < len(texts) <= MAX_TEXTS or not all(isinstance(text, str) for text in texts):
        raise RequestError(
            400, f"`{key}` is {value!r:.80}, expected a string or 1 to {MAX_TEXTS} strings"
        )
    # JSON can contain a lone surrogate, which tokenizers reject.
    return [text.encode(errors="replace").decode() for text in texts]


def reject_unknown_keys(data: dict[str, Any], *keys: str) -> None:
    if unknown_keys := [
        key for key, value in data.items() if key not in keys and value is not None
    ]:
        raise RequestError(
            400, f"`{unknown_keys[0]:.80}` is not supported, expected {', '.join(keys)}"
        )


class HubHandlers(HuggingFaceHandlers):
    """The handlers for a hub model whose script, if any, does not handle requests itself."""

    def __init__(self, model: Any) -> None:
        self.model = model
        self.task = getattr(model, "task", "")
        self.embeds = self.task in ("sentence-similarity", "feature-extraction")
        self.answers_each_row = self.embeds
        is_sentence_model = isinstance(model, SentenceModel)
        name = "" if is_sentence_model else model.model.name_or_path
        self.sentences = (
            model if is_sentence_model else SentenceModel("", name, pipelines.loading_options(name))
        )

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        media_type = formats.media_type(content_type)
        if media_type == JSON_LINES:
            return JsonLines(
                [self.decode(it, JSON, model) for it in body.splitlines() if it.strip()]
            )
        if media_type == IMAGE_TYPE:
            return ParsedRequest(
                lambda: self.predict_image(pipelines.decode(body, "image/*")["inputs"])
            )
        if media_type.startswith("audio/"):
            return ParsedRequest(lambda: self.listen(body, {}))

        if media_type in (TEXT_TYPE, TEXT_LIST_TYPE):
            value = pipelines.decode(body, "text/plain")["inputs"].removeprefix("\ufeff")
            # JumpStart's embedding models accept a list of strings with either content type.
            if media_type == TEXT_LIST_TYPE or (
                self.embeds and re.fullmatch(r'(?s)\s*\[\s*".*"\s*]\s*', value)
            ):
                value = pipelines.decode(body, JSON)
            elif self.task not in GENERATION_TASKS and "\n" in value.strip():
                tables.notes.append(
                    "all lines are treated as one text; for several texts, send JSON"
                )
            if self.embeds:
                return self.embeddings({"text_inputs": value})
            return ParsedRequest(lambda: self.predict_text(validate_texts("the body", value)))

        data = pipelines.decode(
            body, JSON if media_type == OPENAI_EMBEDDINGS_TYPE else content_type
        )
        payload = data if isinstance(data, dict) else {}
        pipelines.reject_unsafe_input(payload)
        if media_type == OPENAI_EMBEDDINGS_TYPE:
            return self.parse_openai_request(payload)

        # `cluster predict --text` sends its input as `prompt`.
        if (
            isinstance(payload.get("prompt"), str)
            and "inputs" not in payload
            and self.task in TEXT_INPUT_TASKS
        ):
            reject_unknown_keys(payload, "prompt", "temperature")
            return self.decode(
                validate_texts("prompt", payload["prompt"])[0].encode(), TEXT_TYPE, model
            )
        if self.embeds and ("text_inputs" in payload or "mode" in payload):
            return self.embeddings(payload)
        if self.task == "sentence-similarity":
            reject_unknown_keys(payload, "inputs")
            return ParsedRequest(
                lambda rows: rows, validate_texts("inputs", payload.get("inputs", data))
            )

        if self.task == "text-ranking" or (
            self.task == "text-classification" and "query" in payload
        ):
            return ParsedRequest(lambda: self.rank(payload))
        if "text_inputs" in payload and "inputs" not in payload:
            return ParsedRequest(lambda: self.predict_generation(payload))
        if self.has_tgi_parameters(payload):
            return ParsedRequest(lambda: self.predict_tgi(payload["inputs"], payload["parameters"]))
        if "audio_input" in payload:
            return ParsedRequest(lambda: self.listen(payload.pop("audio_input"), payload))
        if "sequences" in payload and self.task == "zero-shot-classification":
            payload["multi_label"] = payload.pop("multi_class", payload.get("multi_label", False))
            reject_unknown_keys(
                payload, "sequences", "candidate_labels", "multi_label", "hypothesis_template"
            )
            pipelines.check_request_limits(payload["sequences"], payload, model)
            for text in validate_texts("sequences", payload["sequences"]):
                self.check_length(text)
            return ParsedRequest(lambda: model(**payload))
        return data

    def predict(self, data: Any, model: Any) -> Any:
        if isinstance(data, JsonLines):
            single_predictions = (self.predict(it, model) for it in data.parts)
            return JsonLines(self.predict_batch(data.parts) or list(single_predictions))
        if not isinstance(data, ParsedRequest):
            return super().predict(data, model)
        try:
            return data.answer(self.sentences.embed(data.texts)) if data.texts else data.answer()
        except ValueError as error:
            raise RequestError(400, str(error)) from None

    def predict_batch(self, parts: list[Any]) -> list[Any] | None:
        if not parts or not all(isinstance(it, ParsedRequest) and it.texts for it in parts):
            return None
        rows = self.sentences.embed([text for it in parts for text in it.texts])
        responses = []
        for part in parts:
            responses.append(part.answer(rows[: len(part.texts)]))
            rows = rows[len(part.texts) :]
        return responses

    def encode(self, prediction: Any, accept: str, model: object) -> EncodedResponse:
        if isinstance(prediction, JsonLines):
            # JumpStart's batch transforms ask for CSV, but expect JSON Lines.
            lines = (self.encode(it, JSON, model)[0] for it in prediction.parts)
            return "".join(f"{it!s}\n" for it in lines), JSON_LINES

        if isinstance(prediction, VerboseResponse):
            fields = prediction.document.items()
            prediction = {
                key: it for key, it in fields if "verbose" in accept or key not in VERBOSE_KEYS
            }
            if (
                limit_match := re.search(r"n_predictions=(\d+)", accept)
            ) and "scores" in prediction:
                prediction |= {
                    key: it[: int(limit_match[1])] for key, it in fields if key != "labels"
                }
        return super().encode(prediction, accept, model)

    def expect(self, input_description: str, *tasks: str) -> None:
        if not self.task.startswith(tasks):
            raise RequestError(
                415, f"a model for {self.task or 'numbers'} does not accept {input_description}"
            )

    def embeddings(self, data: dict[str, Any]) -> ParsedRequest:
        if data.get("mode", "embedding") != "embedding":
            raise RequestError(400, f"`mode` is {data['mode']!r:.80}, expected embedding")
        reject_unknown_keys(data, "text_inputs", "mode", "id")
        id_field = {"id": data["id"]} if "id" in data else {}
        inputs = data.get("text_inputs")
        row_selector = slice(None) if isinstance(inputs, list) else 0
        texts = validate_texts("text_inputs", inputs)
        return ParsedRequest(
            lambda rows: id_field | {"embedding": rows[row_selector].tolist()}, texts
        )

    def parse_openai_request(self, data: dict[str, Any]) -> ParsedRequest:
        reject_unknown_keys(data, "input", "model", "encoding_format", "dimensions", "user")
        if isinstance(inputs := data.get("input"), list) and re.match(r"\[+\d", str(inputs[:1])):
            advice = "send strings; with LangChain, set check_embedding_ctx_length=False"
            raise RequestError(
                400, f"`input` contains token ids, which may be from a different model: {advice}"
            )
        if (encoding := data.get("encoding_format") or "float") not in ("float", "base64"):
            raise RequestError(
                400, f"`encoding_format` is {encoding!r:.80}, expected float or base64"
            )

        texts = validate_texts("input", inputs)
        name = data.get("model") or "default"

        def build_response(rows: numpy.ndarray) -> Any:
            if data.get("dimensions") not in (None, width := rows.shape[1]):
                raise RequestError(400, f"`dimensions` must be {width} for this model: omit it")
            base64_rows = (base64.b64encode(it.astype("<f4").tobytes()).decode() for it in rows)
            vectors = enumerate(base64_rows if encoding == "base64" else rows.tolist())
            items = [
                {"object": "embedding", "index": index, "embedding": it} for index, it in vectors
            ]
            usage = dict.fromkeys(("prompt_tokens", "total_tokens"), self.sentences.count(texts))
            return {"object": "list", "data": items, "model": name, "usage": usage}

        return ParsedRequest(build_response, texts)

    def rank(self, data: dict[str, Any]) -> Any:
        reject_unknown_keys(data, "query", "texts")
        if not isinstance(data.get("query"), str):
            raise RequestError(400, 'expected {"query": TEXT, "texts": [TEXT, …]}')
        return self.sentences.rank(data["query"], validate_texts("texts", data.get("texts")))

    def classify(self, data: Any) -> VerboseResponse:
        config = self.model.model.config
        labels = [label for _, label in sorted(config.id2label.items())]
        # Use the raw logits, because the pipeline identifies classes by name and names can repeat.
        logits = self.model.forward(self.model.preprocess(data))["logits"][0].float()
        is_multi_label = len(labels) == 1 or config.problem_type == "multi_label_classification"
        if config.problem_type != "regression":
            logits = logits.sigmoid() if is_multi_label else logits.softmax(0)
        top_label = labels[int(logits.argmax())]
        return VerboseResponse(
            {"probabilities": logits.tolist(), "labels": labels, "predicted_label": top_label}
        )

    def predict_text(self, texts: list[str]) -> Any:
        """Returns the prediction for one string or a pair of strings."""
        if self.task == pipelines.QA_TASK:
            if len(texts) != 2:
                raise RequestError(400, f"found {len(texts)} texts, expected [QUESTION, CONTEXT]")
            return VerboseResponse(self.model({"question": texts[0], "context": texts[1]}))

        self.expect(TEXT_TYPE, "text-classification", "token-classification", *GENERATION_TASKS)
        if len(texts) > 1 + (self.task == "text-classification"):
            raise RequestError(
                400, f"found {len(texts)} texts, expected one, or a pair to classify"
            )
        self.check_length(*texts)

        if self.task == "text-classification":
            return self.classify({"text": texts[0], "text_pair": [*texts, None][1]})
        if self.task == "token-classification":
            return {"predictions": self.model(texts[0])}
        return self.generate(texts[0], {})[0]

    def check_length(self, *texts: str) -> None:
        tokenizer = self.model.tokenizer
        if (count := len(tokenizer(*texts).input_ids)) > (max_tokens := tokenizer.model_max_length):
            raise RequestError(
                400, f"the text has {count} tokens, expected at most {max_tokens}: split it"
            )

    def generate(self, text: str, parameters: dict[str, Any]) -> Any:
        self.check_length(text)
        # JumpStart's batch transforms pass their settings in HYPER_PARAMS.
        parameters = ast.literal_eval(os.environ.get("HYPER_PARAMS", "{}")) | parameters
        if isinstance(self.model, pipelines.Seq2SeqPipeline):
            # T5 selects its task by a prompt prefix.
            tasks = getattr(self.model.model.config, "task_specific_params", None) or {}
            parameters = tasks.get(self.task, {}) | parameters
            text = parameters.pop("prefix", "") + text
        elif "max_length" in parameters:
            parameters.setdefault("max_new_tokens", None)
        return self.model(text, **parameters)

    def predict_generation(self, data: dict[str, Any]) -> Any:
        self.expect("`text_inputs`", *GENERATION_TASKS)
        inputs = data.pop("text_inputs")
        id_field = {"id": data.pop("id")} if "id" in data else {}
        pipelines.check_request_limits(inputs, data, self.model)
        if (seed := data.pop("seed", None)) is not None:
            import transformers

            transformers.set_seed(seed)

        generations = [self.generate(text, data) for text in validate_texts("text_inputs", inputs)]
        if isinstance(inputs, list):
            return generations
        return id_field | {
            f"{key}s": [generation[key] for generation in generations[0]]
            for key in generations[0][0]
        }

    def has_tgi_parameters(self, data: dict[str, Any]) -> bool:
        """Returns whether a request is in TGI's format, and the pipeline cannot take it as it is."""
        parameters = data.get("parameters")
        if not isinstance(data.get("inputs"), str) or not isinstance(parameters, dict):
            return False
        if self.task == pipelines.SEQUENCE and "return_full_text" in parameters:
            return True
        is_generative = self.task in ("text-generation", pipelines.SEQUENCE)
        return is_generative and not TGI_PARAMETERS.isdisjoint(parameters)

    def predict_tgi(self, prompt: str, parameters: dict[str, Any]) -> Any:
        import transformers

        pipelines.check_request_limits(prompt, parameters, self.model)
        for name in ("details", "decoder_input_details"):
            if parameters.pop(name, False):
                raise RequestError(400, f"`{name}` is not available for this model: remove it")

        if stop := parameters.pop("stop", None):
            parameters["stop_strings"] = validate_texts("stop", stop)
            parameters["tokenizer"] = self.model.tokenizer
        if (seed := parameters.pop("seed", None)) is not None:
            if not isinstance(seed, int):
                raise RequestError(400, f"`seed` is {seed!r:.80}, expected an integer")
            # TGI takes 64 bits, but NumPy only 32.
            transformers.set_seed(seed % 2**32)

        # The output of an encoder-decoder model does not begin with the prompt.
        adds_prompt = self.task == pipelines.SEQUENCE and parameters.pop("return_full_text", False)
        prefix = prompt if adds_prompt else ""
        generations = self.generate(validate_texts("inputs", prompt)[0], parameters)
        return [{"generated_text": prefix + it["generated_text"]} for it in generations]

    def predict_image(self, image: Any) -> Any:
        from PIL import ImageOps

        self.expect(
            IMAGE_TYPE, "image-classification", "object-detection", "image-feature-extraction"
        )
        if self.task == "image-classification":
            return self.classify(image)
        if self.task == "image-feature-extraction":
            return {"embedding": self.model(image, pool=True)[0]}

        names = self.model.model.config.id2label
        labels = [names.get(index, "N/A") for index in range(max(names) + 1)]
        # The pipeline applies the EXIF rotation, and its boxes refer to the rotated image.
        image = ImageOps.exif_transpose(image)
        detections = sorted(self.model(image), key=lambda it: -it["score"])

        box_scales = list(zip(("xmin", "ymin", "xmax", "ymax"), image.size * 2, strict=True))
        boxes = [
            [min(max(it["box"][key] / size, 0), 1) for key, size in box_scales] for it in detections
        ]
        classes = [labels.index(it["label"]) for it in detections]
        scores = [it["score"] for it in detections]
        response = {"normalized_boxes": boxes, "classes": classes, "scores": scores}
        return VerboseResponse(response | {"labels": labels})

    def listen(self, audio: bytes | str, parameters: dict[str, Any]) -> Any:
        self.expect("sound", "automatic-speech-recognition", "audio-classification")
        pipelines.check_request_limits(audio, parameters, self.model)
        try:
            audio = audio if isinstance(audio, bytes) else bytes.fromhex(audio)
        except (TypeError, ValueError):
            raise RequestError(400, "`audio_input` must be a hex-encoded file") from None

        extractor = self.model.feature_extractor
        samples = decode_audio(audio, extractor.sampling_rate)
        options: dict[str, Any] = {"generate_kwargs": parameters} if parameters else {}
        # Whisper needs timestamps for audio longer than 30 seconds.
        if len(samples) > getattr(extractor, "n_samples", len(samples)):
            options["return_timestamps"] = True
        return self.model(samples, **options)


def decode_audio(audio: bytes, rate: int) -> Any:
    """Decodes an audio file to mono samples at the sampling rate `rate`."""
    from transformers.pipelines.audio_utils import ffmpeg_read

    if shutil.which("ffmpeg"):
        return ffmpeg_read(audio, rate)
    from scipy.io import wavfile
    from scipy.signal import resample_poly

    try:
        source_rate, samples = wavfile.read(io.BytesIO(audio))
        if not samples.size or not 1000 <= source_rate <= 384000:
            raise ValueError(f"found {samples.size} samples at {source_rate} Hz")
    except Exception as error:  # noqa: BLE001
        raise RequestError(
            400, f"expected a WAV file, as the host has no ffmpeg: {error}"
        ) from None

    if samples.dtype.kind != "f":
        full_scale = 2 ** (8 * samples.itemsize - 1)
        samples = samples / full_scale - (samples.dtype.kind == "u")
    return resample_poly(samples.reshape(len(samples), -1).mean(1), rate, source_rate).astype(
        "float32"
    )
