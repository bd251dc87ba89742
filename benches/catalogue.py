#!/usr/bin/env python3
"""Deploys each entry of the catalogue, and compares its answer with that of its library alone.

Usage: benches/catalogue.py CLUSTER --photo JPEG --speech WAV [ID...]
Needs torchvision, timm and sentence-transformers. The speech has one channel of 16 bits at 16 kHz, as
the files of Debian's pocketsphinx-testdata. An entry that must be fine-tuned first learns a few rows.
Models that cannot be downloaded are skipped. Exits with 1 if an answer differs.
"""

import argparse
import json
import math
import os
import subprocess
import sys
import tempfile
import urllib.request
import wave
from pathlib import Path
from typing import Any

import huggingface_hub
import numpy
import sentence_transformers
import torch
import transformers
from PIL import Image

ROWS = "good,I loved it.\nbad,I hated it.\ngood,A fine film.\nbad,A dull film.\n" * 4


def generated(model: str, kind: Any, text: str, **options: Any) -> str:
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    network = kind.from_pretrained(model, dtype=torch.float32)
    tokens = tokenizer(text, return_tensors="pt")
    found = network.generate(**tokens, do_sample=False, **options)
    return str(tokenizer.decode(found[0], skip_special_tokens=True))


def alone(task: str, model: str, body: Any) -> Any:
    """The library's answer to a text, a document or a file, in JumpStart's form."""
    if task in ("text-generation", "text2text-generation"):
        is_causal = task == "text-generation"
        kind = (
            transformers.AutoModelForCausalLM if is_causal else transformers.AutoModelForSeq2SeqLM
        )
        return [{"generated_text": generated(model, kind, body["inputs"], **body["parameters"])}]
    if task == "summarization":
        return {"summary_text": generated(model, transformers.AutoModelForSeq2SeqLM, body)}
    if task == "sentence-similarity":
        return {"embedding": sentence_transformers.SentenceTransformer(model).encode(body).tolist()}
    if task == "text-ranking":
        ranked = sentence_transformers.CrossEncoder(model).rank(body["query"], body["texts"])
        return [{"index": it["corpus_id"], "score": float(it["score"])} for it in ranked]
    if task == "question-answering":
        tokenizer = transformers.AutoTokenizer.from_pretrained(model)
        tokens = tokenizer(*body, return_tensors="pt")
        found = transformers.AutoModelForQuestionAnswering.from_pretrained(model)(**tokens)
        span = slice(found.start_logits.argmax(), found.end_logits.argmax() + 1)
        return {"answer": tokenizer.decode(tokens.input_ids[0, span])}
    pipe = transformers.pipeline(task, model)
    if task == "zero-shot-classification":
        return pipe(**body)
    if task == "token-classification":
        return {"predictions": pipe(body)}
    if task == "automatic-speech-recognition":
        with wave.open(str(body)) as file:
            samples = numpy.frombuffer(file.readframes(file.getnframes()), "<i2") / 32768
        return {"text": pipe(samples.astype("float32"))["text"]}
    if task == "object-detection":
        image = Image.open(body).convert("RGB")
        found = pipe.model(**pipe.image_processor(image, return_tensors="pt"))
        boxes = pipe.image_processor.post_process_object_detection(found, threshold=0)[0]
        best = boxes["scores"].argmax()
        names = {"normalized_boxes": "boxes", "classes": "labels", "scores": "scores"}
        return {ours: [boxes[theirs][best].tolist()] for ours, theirs in names.items()}
    if task == "image-classification":
        tensors = pipe.image_processor(Image.open(body).convert("RGB"), return_tensors="pt")
    else:
        tensors = pipe.tokenizer(body, return_tensors="pt")
    return {"probabilities": pipe.model(**tensors).logits[0].softmax(0).tolist()}


def agrees(found: Any, expected: Any) -> bool:
    if isinstance(expected, dict):
        return all(key in found and agrees(found[key], it) for key, it in expected.items())
    if isinstance(expected, list):
        return len(found) == len(expected) and all(map(agrees, found, expected))
    if isinstance(expected, float | numpy.floating):
        return math.isclose(found, expected, rel_tol=1e-3, abs_tol=1e-5)
    return bool(found == expected)


def check(entry: dict[str, Any], args: argparse.Namespace, folder: Path) -> bool:
    def ask(*words: str) -> Any:
        printed = subprocess.check_output([args.cluster, "--json", *words], cwd=folder, text=True)
        return json.loads(printed.splitlines()[-1])

    task, model, deployed = entry["task"], entry["model"], f"catalogue://{entry['id']}"
    if not entry["deploy"]:
        deployed, model = entry["id"].lower(), str(folder / entry["id"])
        (folder / "data.csv").write_text(ROWS)
        (folder / "job.toml").write_text(ask("catalogue", entry["id"], "--job")["job"])
        ask("submit", "job.toml", "--follow", "--set", f"name={deployed}")
        ask("export", deployed, "--format", "files", "--output", model)
    kind, body = entry["example"]["content_type"], entry["example"]["body"]
    sent = body.encode()
    if body.startswith("@"):
        body = args.speech if kind.startswith("audio/") else args.photo
        sent = body.read_bytes()
    elif kind != "application/x-text":
        body = json.loads(body)
    url = ask("deploy", deployed, "--name", "entry")["url"]
    with urllib.request.urlopen(
        urllib.request.Request(url, sent, {"Content-Type": kind})
    ) as answer:
        found = json.load(answer)
    ask("delete", "endpoint", "entry")
    if task == "object-detection":
        found = {key: values[:1] for key, values in found.items()}
    with torch.no_grad():
        expected = alone(task, model, body)
    if not (is_same := agrees(found, expected)):
        print(f"  library: {expected!s:.300}")
    print(f"{'same' if is_same else 'DIFFERS':8}{entry['id']}: {found!s:.300}", flush=True)
    return is_same


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("ids", nargs="*", help="only these entries")
    for name in ("--photo", "--speech"):
        parser.add_argument(name, type=Path, required=True)
    args, verdicts = parser.parse_intermixed_args(), []
    with tempfile.TemporaryDirectory() as folder:
        start = [args.cluster, "--json", "up", "--port", "0"]
        with subprocess.Popen(start, cwd=folder, stdout=subprocess.PIPE) as up:
            try:
                assert up.stdout and up.stdout.readline()
                listed = subprocess.check_output([args.cluster, "--json", "catalogue"], cwd=folder)
                entries = {it["id"]: it for it in map(json.loads, listed.splitlines())}
                for name in args.ids or entries:
                    try:
                        huggingface_hub.hf_hub_download(entries[name]["model"], "config.json")
                    except OSError as error:
                        print(f"skipped {name}: {type(error).__name__}", flush=True)
                        continue
                    verdicts.append(check(entries[name], args, Path(folder)))
            finally:
                up.terminate()
    print(f"{sum(verdicts)} of {len(verdicts)} entries answer as their library does")
    sys.exit(not verdicts or not all(verdicts))


if __name__ == "__main__":
    main()
