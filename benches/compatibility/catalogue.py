#!/usr/bin/env python3
"""Deploys each model in the catalogue, and compares its response with calling its library directly.

Usage: benches/compatibility/catalogue.py CLUSTER --photo JPEG --speech WAV [ID...]

Requires torchvision, timm and sentence-transformers. The audio must be 16-bit mono at 16 kHz, like the files in
Debian's pocketsphinx-testdata. A model that needs fine-tuning is first trained on a few rows. Models that cannot be
downloaded are skipped. Exits with 1 if a response differs.
"""

import argparse
import json
import math
import os
import sys
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any

import huggingface_hub
import numpy
import sentence_transformers
import torch
import transformers
from PIL import Image
from scipy.io import wavfile

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster

FINE_TUNING_ROWS = "good,I loved it.\nbad,I hated it.\ngood,A fine film.\nbad,A dull film.\n" * 4


def generate_text(model: str, is_causal: bool, text: str, **options: Any) -> str:
    model_class = (
        transformers.AutoModelForCausalLM if is_causal else transformers.AutoModelForSeq2SeqLM
    )
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    tokens = tokenizer(text, return_tensors="pt")
    output_ids = model_class.from_pretrained(model, dtype=torch.float32).generate(
        **tokens, **options
    )
    # A causal model's output starts with the prompt, which is skipped.
    new_ids = output_ids[0, is_causal * len(tokens.input_ids[0]) :]
    return str(tokenizer.decode(new_ids, skip_special_tokens=True))


def reference_prediction(task: str, model: str, body: Any) -> Any:
    """Returns the library's prediction for a string, JSON document or file, in the endpoint's response format."""
    if task.endswith("-generation"):
        is_causal = task == "text-generation"
        return {"text": generate_text(model, is_causal, body["inputs"], **body["parameters"])}
    if task == "summarization":
        return {"summary_text": generate_text(model, False, body)}
    if task == "translation":
        return {"translation_text": generate_text(model, False, body)}
    if task.startswith("translation_"):
        settings = transformers.AutoConfig.from_pretrained(model).task_specific_params[task]
        prompt = settings.pop("prefix") + body
        return {"translation_text": generate_text(model, False, prompt, **settings)}
    if task == "sentence-similarity":
        return {"embedding": sentence_transformers.SentenceTransformer(model).encode(body).tolist()}
    if task == "text-ranking":
        ranked = sentence_transformers.CrossEncoder(model).rank(body["query"], body["texts"])
        return [{"index": it["corpus_id"], "score": float(it["score"])} for it in ranked]

    if task == "question-answering":
        tokenizer = transformers.AutoTokenizer.from_pretrained(model)
        tokens = tokenizer(*body, return_tensors="pt")
        outputs = transformers.AutoModelForQuestionAnswering.from_pretrained(model)(**tokens)
        span = slice(outputs.start_logits.argmax(), outputs.end_logits.argmax() + 1)
        return {"answer": tokenizer.decode(tokens.input_ids[0, span])}

    pipe = transformers.pipeline(task, model, dtype=torch.float32)
    if task == "zero-shot-classification":
        return pipe(**body)
    if task == "token-classification":
        return {"predictions": pipe(body)}
    if task == "automatic-speech-recognition":
        return {"text": pipe((wavfile.read(body)[1] / 32768).astype("float32"))["text"]}
    if task == "object-detection":
        outputs = sorted(pipe(body), key=lambda it: -it["score"])
        # (width, height, width, height): one divisor for each box coordinate.
        sizes = Image.open(body).size * 2
        boxes = [(numpy.array([*it["box"].values()]) / sizes).clip(0, 1).tolist() for it in outputs]
        classes = [pipe.model.config.label2id[it["label"]] for it in outputs]
        return {"normalized_boxes": boxes, "classes": classes}
    return {"probabilities": pipe.model(**pipe.preprocess(body)).logits[0].softmax(0).tolist()}


def responses_match(actual: Any, expected: Any) -> bool:
    if isinstance(expected, dict):
        return all(
            key in actual and responses_match(actual[key], it) for key, it in expected.items()
        )
    if isinstance(expected, list):
        return len(actual) == len(expected) and all(map(responses_match, actual, expected))
    if isinstance(expected, float | numpy.floating):
        return math.isclose(actual, expected, rel_tol=1e-3, abs_tol=1e-5)
    return bool(actual == expected)


def check_entry(entry: dict[str, Any], args: argparse.Namespace, cluster: Cluster) -> bool:
    folder = cluster.folder
    task = entry["task"]
    model = entry["model"]
    model_ref = f"catalogue://{entry['id']}"
    name = "at-" + entry["id"].lower()[-50:].strip("-")
    # This model must be fine-tuned before it can be deployed.
    if not entry["deploy"]:
        model_ref = entry["id"].lower()
        model = str(folder / entry["id"])
        (folder / "data.csv").write_text(FINE_TUNING_ROWS)
        (folder / "job.toml").write_text(cluster.run_json("catalogue", entry["id"], "--job")["job"])
        cluster.run_json("submit", "job.toml", "--follow", "--set", f"name={model_ref}")
        cluster.run_json("export", model_ref, "--format", "files", "--output", model)

    content_type = entry["example"]["content_type"]
    body = entry["example"]["body"]
    payload = body.encode()
    # A body that starts with `@` stands for a file.
    if body.startswith("@"):
        body = args.speech if content_type.startswith("audio/") else args.photo
        payload = Path(body).read_bytes()
    elif content_type != "application/x-text":
        body = json.loads(body)

    if cluster.try_run("--json", "deploy", model_ref, "--name", name, stderr=None).returncode:
        # `deploy` times out after two minutes, but a large model can take longer to load.
        while '"is_changing":true' in cluster.run("--json", "endpoints"):
            time.sleep(2)

    url = f"{cluster.run_json('env')['AWS_ENDPOINT_URL']}/endpoints/{name}/invocations"
    request = urllib.request.Request(url, payload, {"Content-Type": content_type})
    actual = json.load(urllib.request.urlopen(request))
    cluster.run_json("stop", name)

    with torch.no_grad():
        expected = reference_prediction(task, model, body)
    if not (is_same := responses_match(actual, expected)):
        print(f"  library: {expected!s:.300}")
    print(f"{'same' if is_same else 'DIFFERS':8}{entry['id']}: {actual!s:.300}", flush=True)
    return is_same


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("ids", nargs="*", help="only these entries")
    for name in ("--photo", "--speech"):
        parser.add_argument(name, required=True)
    args = parser.parse_intermixed_args()
    outcomes = []

    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(args.cluster, Path(folder))
        with cluster.up():
            entries = {it["id"]: it for it in cluster.run_json_lines("catalogue")}
            for name in args.ids or entries:
                try:
                    huggingface_hub.hf_hub_download(entries[name]["model"], "config.json")
                except OSError as error:
                    print(f"skipped {name}: {type(error).__name__}", flush=True)
                    continue
                outcomes.append(False)
                try:
                    outcomes[-1] = check_entry(entries[name], args, cluster)
                except (OSError, AssertionError) as error:
                    print(f"FAILS   {name}: {error}", flush=True)

    print(f"{sum(outcomes)} of {len(outcomes)} entries answer as their library does")
    sys.exit(not outcomes or not all(outcomes))


if __name__ == "__main__":
    main()
