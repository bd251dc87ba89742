"""The requests and answers of JumpStart, and OpenAI's for embeddings. Others are those of Hugging Face's image."""

from __future__ import annotations

import base64
import dataclasses
import io
import re
import shutil
from collections.abc import Callable
from typing import Any

from .. import formats, pipelines
from ..defaults import HuggingFace
from ..formats import JSON, Answer, Refused
from .sentences import Sentences

TEXT, TEXTS, IMAGE = "application/x-text", "application/list-text", "application/x-image"
# The replica gives the requests at /v1/embeddings this type.
OPENAI = "application/x-openai-embeddings"
EMBEDDING = ("sentence-similarity", "feature-extraction")
TEXTS_MAX = 2048


@dataclasses.dataclass
class Asked:
    """A request that has been read. `answer` gets the embeddings of its `texts`, if it has any."""

    answer: Callable[..., Any]
    texts: list[str] = dataclasses.field(default_factory=list)
    prompt: str = ""


@dataclasses.dataclass
class Found:
    document: Any
    # The keys that only `;verbose` adds.
    verbose: dict[str, Any] = dataclasses.field(default_factory=dict)


def texts_of(key: str, value: Any) -> list[str]:
    texts = value if isinstance(value, list) else [value]
    if not 0 < len(texts) <= TEXTS_MAX or not all(isinstance(text, str) for text in texts):
        raise Refused(400, f"`{key}` is {value!r:.80}, expected a text or 1 to {TEXTS_MAX} texts")
    # JSON can have half of a character, which no tokenizer takes.
    return [text.encode(errors="replace").decode() for text in texts]


def only(data: dict[str, Any], *keys: str) -> None:
    if unknown := [key for key, value in data.items() if key not in keys and value is not None]:
        raise Refused(400, f"`{unknown[0]:.80}` is not supported, expected {', '.join(keys)}")


class Forms(HuggingFace):
    """For a model whose script, if it has one, leaves the requests alone."""

    def __init__(self, model: Any) -> None:
        self.model, self.task = model, getattr(model, "task", "")
        self.embeds = self.answers_each_row = self.task in EMBEDDING
        self.sentences = model
        if not isinstance(model, Sentences):
            name = model.model.name_or_path
            self.sentences = Sentences(self.task, name, pipelines.options_of(name))

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        kind = formats.media_type(content_type)
        if kind == OPENAI and self.embeds:
            return self.openai(pipelines.decode(body, JSON))
        if kind == IMAGE:
            image = pipelines.decode(body, "image/*")["inputs"]
            return Asked(lambda: self.look(image))
        if kind.startswith("audio/") and not shutil.which("ffmpeg"):
            return Asked(lambda: self.listen(body, {}))
        if kind in (TEXT, TEXTS):
            value = pipelines.decode(body, "text/plain")["inputs"]
            # JumpStart's models for embeddings take a list of texts with either type.
            if kind == TEXTS or (
                self.embeds and re.fullmatch(r'\s*\[\s*".*"\s*]\s*', value, re.DOTALL)
            ):
                value = pipelines.decode(body, JSON)
            texts = texts_of("the body", value)
            return (
                self.embeddings({"text_inputs": value})
                if self.embeds
                else Asked(lambda: self.read(texts))
            )
        data = pipelines.decode(body, JSON if kind == formats.JSON_LINES else content_type)
        keys = data.keys() if isinstance(data, dict) else set()
        if model is self.sentences and self.embeds and not keys & {"text_inputs", "mode"}:
            data = data if keys else {"inputs": data}
            only(data, "inputs", "prompt_name")
            return self.embed("inputs", data, lambda rows: rows.tolist())
        if self.task == "text-ranking" or (self.task == "text-classification" and "query" in keys):
            return Asked(lambda: self.rank(data if keys else {}))
        if self.embeds and keys & {"text_inputs", "mode"}:
            return self.embeddings(data)
        if "text_inputs" in keys and "inputs" not in keys:
            return Asked(lambda: self.write(data))
        if "audio_input" in keys:
            return Asked(lambda: self.listen(data.pop("audio_input"), data))
        if "sequences" in keys and self.task == "zero-shot-classification":
            data["multi_label"] = data.pop("multi_class", data.get("multi_label", False))
            only(data, "sequences", "candidate_labels", "multi_label", "hypothesis_template")
            return Asked(lambda: model(**data))
        return data

    def predict(self, data: Any, model: Any) -> Any:
        if not isinstance(data, Asked):
            return super().predict(data, model)
        rows = [self.sentences.embed(data.texts, data.prompt)] if data.texts else []
        try:
            found = data.answer(*rows)
        except ValueError as error:
            raise Refused(400, str(error)) from None
        return found if isinstance(found, Found) else Found(found)

    def together(self, parts: list[Any]) -> list[Any] | None:
        if not all(
            isinstance(it, Asked) and it.texts and it.prompt == parts[0].prompt for it in parts
        ):
            return None
        rows = self.sentences.embed([text for it in parts for text in it.texts], parts[0].prompt)
        found = []
        for part in parts:
            found.append(Found(part.answer(rows[: len(part.texts)])))
            rows = rows[len(part.texts) :]
        return found

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        if not isinstance(prediction, Found):
            return super().encode(prediction, accept, model)
        kind, document = formats.negotiate(accept, (JSON, formats.JSON_LINES)), prediction.document
        if (most := re.search(r"n_predictions=(\d+)", accept)) and "normalized_boxes" in document:
            document = {key: values[: int(most[1])] for key, values in document.items()}
        if prediction.verbose and "verbose" in accept:
            document = document | prediction.verbose
        return pipelines.encode(document, JSON)[0], kind

    def expect(self, what: str, *tasks: str) -> None:
        if not self.task.startswith(tasks):
            raise Refused(415, f"a model for {self.task or 'numbers'} does not take {what}")

    def embed(self, key: str, data: dict[str, Any], answer: Callable[[Any], Any]) -> Asked:
        return Asked(
            answer, texts_of(key, data.get(key)), self.sentences.prompt(data.get("prompt_name"))
        )

    def embeddings(self, data: dict[str, Any]) -> Asked:
        if data.get("mode", "embedding") != "embedding":
            raise Refused(400, f"`mode` is {data['mode']!r:.80}, expected embedding")
        only(data, "text_inputs", "mode", "id", "prompt_name")
        named = {"id": data["id"]} if "id" in data else {}
        at = slice(None) if isinstance(data.get("text_inputs"), list) else 0
        return self.embed(
            "text_inputs", data, lambda rows: named | {"embedding": rows[at].tolist()}
        )

    def openai(self, data: Any) -> Asked:
        data = data if isinstance(data, dict) else {}
        only(data, "input", "model", "encoding_format", "dimensions", "user", "prompt_name")
        if re.match(r"\[+\d", str(data.get("input"))) and isinstance(data["input"], list):
            advice = "send texts; with LangChain, set check_embedding_ctx_length=False"
            raise Refused(400, f"`input` has tokens, which may be those of another model: {advice}")
        if (form := data.get("encoding_format") or "float") not in ("float", "base64"):
            raise Refused(400, f"`encoding_format` is {form!r:.80}, expected float or base64")

        def answer(rows: Any) -> Any:
            if data.get("dimensions") not in (None, width := rows.shape[1]):
                raise Refused(400, f"`dimensions` must be {width} for this model: leave it out")
            packed = [base64.b64encode(it.astype("<f4").tobytes()).decode() for it in rows]
            vectors = enumerate(packed if form == "base64" else rows.tolist())
            count = self.sentences.count(asked.texts, asked.prompt)
            return {
                "object": "list",
                "data": [
                    {"object": "embedding", "index": at, "embedding": it} for at, it in vectors
                ],
                "model": data.get("model") or "default",
                "usage": {"prompt_tokens": count, "total_tokens": count},
            }

        asked = self.embed("input", data, answer)
        return asked

    def rank(self, data: dict[str, Any]) -> Any:
        key = "documents" if "documents" in data else "texts"
        only(data, "query", key, "top_n", "model")
        if not isinstance(data.get("query"), str):
            raise Refused(400, 'expected {"query": TEXT, "texts": [TEXT, …]}')
        if (most := data.get("top_n")) is not None and (not isinstance(most, int) or most < 1):
            raise Refused(400, f"`top_n` is {most!r:.80}, expected a whole number from 1")
        found = self.sentences.rank(data["query"], texts_of(key, data.get(key)))[:most]
        if key == "texts":
            return [{"index": at, "score": score} for at, score in found]
        return {"results": [{"index": at, "relevance_score": score} for at, score in found]}

    def classes(self, data: Any) -> Found:
        labels = [label for _, label in sorted(self.model.model.config.id2label.items())]
        # The pipeline names the classes, and two of them can have one name.
        logits = self.model.forward(self.model.preprocess(data))["logits"][0].float()
        is_each = (
            len(labels) == 1 or self.model.model.config.problem_type == "multi_label_classification"
        )
        if self.model.model.config.problem_type != "regression":
            logits = logits.sigmoid() if is_each else logits.softmax(0)
        verbose = {"labels": labels, "predicted_label": labels[int(logits.argmax())]}
        return Found({"probabilities": logits.tolist()}, verbose)

    def read(self, texts: list[str]) -> Any:
        """The answer to a text, or to a pair."""
        if self.task == pipelines.ANSWERING and len(texts) == 2:
            found = self.model({"question": texts[0], "context": texts[1]})
            return Found({"answer": found.pop("answer")}, found)
        is_pair = len(texts) == 2 and self.task == "text-classification"
        if self.task == pipelines.ANSWERING or (len(texts) > 1 and not is_pair):
            expected = "[QUESTION, CONTEXT]" if self.task == pipelines.ANSWERING else "one text"
            raise Refused(400, f"found {len(texts)} texts, expected {expected}")
        self.expect(
            TEXT,
            "text-classification",
            "token-classification",
            "text-generation",
            *pipelines.REWRITTEN,
        )
        count, most = (
            len(self.model.tokenizer(*texts).input_ids),
            self.model.tokenizer.model_max_length,
        )
        if count > most:
            raise Refused(400, f"the text has {count} tokens, expected at most {most}: divide it")
        if self.task == "text-classification":
            return self.classes({"text": texts[0], "text_pair": texts[1]} if is_pair else texts[0])
        if self.task == "token-classification":
            return {"predictions": self.model(texts[0])}
        return self.generate(texts[0], {})[0]

    def generate(self, text: str, parameters: dict[str, Any]) -> Any:
        if isinstance(self.model, pipelines.Rewriter):
            # T5 has its task from a prefix.
            tasks = getattr(self.model.model.config, "task_specific_params", None) or {}
            parameters = tasks.get(self.task, {}) | parameters
            text = parameters.pop("prefix", "") + text
        elif "max_length" in parameters:
            parameters.setdefault("max_new_tokens", None)
        return self.model(text, **parameters)

    def write(self, data: dict[str, Any]) -> Any:
        import transformers

        self.expect("`text_inputs`", "text-generation", *pipelines.REWRITTEN)
        given = data.pop("text_inputs")
        if (seed := data.pop("seed", None)) is not None:
            transformers.set_seed(seed)
        found = [self.generate(text, dict(data)) for text in texts_of("text_inputs", given)]
        if isinstance(given, list):
            return found
        return {f"{key}s": [one[key] for one in found[0]] for key in found[0][0]}

    def look(self, image: Any) -> Any:
        self.expect(IMAGE, "image-classification", "object-detection", "image-feature-extraction")
        if self.task == "image-classification":
            return self.classes(image)
        if self.task == "image-feature-extraction":
            return {
                "embedding": self.model(image, pool=True, return_tensors=True).flatten().tolist()
            }
        names = self.model.model.config.id2label
        labels = [names.get(at, "N/A") for at in range(max(names) + 1)]
        found = sorted(self.model(image), key=lambda it: -it["score"])
        sides = {
            "xmin": image.width,
            "ymin": image.height,
            "xmax": image.width,
            "ymax": image.height,
        }
        boxes = [
            [min(max(it["box"][key] / size, 0), 1) for key, size in sides.items()] for it in found
        ]
        classes, scores = [labels.index(it["label"]) for it in found], [it["score"] for it in found]
        return Found(
            {"normalized_boxes": boxes, "classes": classes, "scores": scores}, {"labels": labels}
        )

    def listen(self, sound: Any, parameters: dict[str, Any]) -> Any:
        self.expect("sound", "automatic-speech-recognition", "audio-classification")
        try:
            sound = sound if isinstance(sound, bytes) else bytes.fromhex(sound)
        except (TypeError, ValueError):
            raise Refused(400, "`audio_input` must be a file as hexadecimal digits") from None
        extractor, options = self.model.feature_extractor, dict[str, Any]()
        if not shutil.which("ffmpeg"):
            sound = samples_of(sound, extractor.sampling_rate)
            # Whisper needs them for more than 30 seconds.
            if len(sound) > getattr(extractor, "n_samples", len(sound)):
                options["return_timestamps"] = True
        return self.model(sound, **options, **{"generate_kwargs": parameters} if parameters else {})


def samples_of(sound: bytes, rate: int) -> Any:
    """The samples of a WAV file in one channel, at this rate."""
    import numpy
    from scipy.io import wavfile
    from scipy.signal import resample_poly

    try:
        own, samples = wavfile.read(io.BytesIO(sound))
        if not samples.size or not 1000 <= own <= 384000:
            raise ValueError(f"found {samples.size} samples at {own} Hz")
    except Exception as error:  # noqa: BLE001
        raise Refused(400, f"expected a WAV file, as the host has no ffmpeg: {error}") from None
    if samples.dtype.kind != "f":
        half = 2 ** (8 * samples.itemsize - 1)
        samples = samples / half - (samples.dtype.kind == "u")
    return resample_poly(samples.reshape(len(samples), -1).mean(1), rate, own).astype(numpy.float32)
