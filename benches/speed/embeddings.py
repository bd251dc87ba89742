#!/usr/bin/env python3
"""Compares `cluster serve` with sentence-transformers behind FastAPI, on embedding values and throughput.

Each request holds one sentence from ARCHITECTURE.md. Requires sentence-transformers, fastapi, uvicorn and psutil.
"""

import argparse
import concurrent.futures
import json
import sys
import time
import urllib.request
from pathlib import Path
from typing import Any

import numpy
import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import free_ports

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
BASELINE_SERVER = """
import sys, fastapi, sentence_transformers, uvicorn
app, model = fastapi.FastAPI(), sentence_transformers.SentenceTransformer(sys.argv[1])
@app.post("/v1/embeddings")
def embed(body: dict):
    return fastapi.responses.JSONResponse({"data": [{"embedding": model.encode(body["input"]).tolist()}]})
uvicorn.run(app, port=int(sys.argv[2]), log_level="error")
"""


def embed(text: str) -> list[float]:
    body = json.dumps({"input": text}).encode()
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(f"http://127.0.0.1:{port}/v1/embeddings", body, headers)
    return list(json.load(urllib.request.urlopen(request))["data"][0]["embedding"])


def measure(name: str, command: list[str]) -> list[list[float]]:
    server = psutil.Popen(command)

    def wall_and_cpu_seconds() -> Any:
        cpu_seconds = sum(
            sum(it.cpu_times()[:2]) for it in (server, *server.children(recursive=True))
        )
        return numpy.array([time.monotonic(), cpu_seconds])

    try:
        while pool.submit(embed, "ready").exception() and server.poll() is None:
            time.sleep(0.2)

        # Warm up, and batch an empty and an overlong input together with normal ones.
        embeddings = list(pool.map(embed, [*texts[:30], "", document, *texts[:30]]))

        start = wall_and_cpu_seconds()
        embeddings += pool.map(embed, texts)
        wall_seconds, cpu_seconds = (wall_and_cpu_seconds() - start) / len(texts)
        print(
            f"{name}: {1 / wall_seconds:.1f} requests per second, {cpu_seconds * 1e3:.1f} ms of processor each"
        )
        return embeddings
    finally:
        server.terminate()
        server.wait()


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("cluster", help="the path of the program")
parser.add_argument("--requests", type=int, default=2000)
parser.add_argument("--clients", type=int, default=32)
args = parser.parse_args()
port = free_ports(1)[0]

document = Path(__file__).parents[2].joinpath("ARCHITECTURE.md").read_text()
sentences = [it for it in " ".join(document.split()).split(". ") if "|" not in it and len(it) < 200]
texts = [f"{index} {sentences[index % len(sentences)]}" for index in range(args.requests)]

pool = concurrent.futures.ThreadPoolExecutor(args.clients)
cohort_embeddings = measure(
    "Cohort", [args.cluster, "serve", f"hf://{MODEL}", f"--listen=127.0.0.1:{port}"]
)
baseline_embeddings = measure("FastAPI", [sys.executable, "-c", BASELINE_SERVER, MODEL, str(port)])
print(
    f"largest difference: {abs(numpy.subtract(cohort_embeddings, baseline_embeddings)).max():.1e}"
)
