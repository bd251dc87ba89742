#!/usr/bin/env python3
"""Embeddings of `cluster serve` beside sentence-transformers behind FastAPI: their difference, and requests per second.

Each request has one sentence of ARCHITECTURE.md. Needs sentence-transformers, fastapi, uvicorn and psutil.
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
from serving import free_port

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
PEER = """
import sys, fastapi, sentence_transformers, uvicorn
app, model = fastapi.FastAPI(), sentence_transformers.SentenceTransformer(sys.argv[1])
@app.post("/v1/embeddings")
def embed(body: dict):
    return fastapi.responses.JSONResponse({"data": [{"embedding": model.encode(body["input"]).tolist()}]})
uvicorn.run(app, port=int(sys.argv[2]), log_level="error")
"""


def embed(text: str) -> list[float]:
    body, headers = json.dumps({"input": text}).encode(), {"Content-Type": "application/json"}
    request = urllib.request.Request(f"http://127.0.0.1:{port}/v1/embeddings", body, headers)
    return list(json.load(urllib.request.urlopen(request))["data"][0]["embedding"])


def measure(name: str, command: list[str]) -> list[list[float]]:
    server = psutil.Popen(command)

    def clocks() -> Any:
        used = sum(sum(it.cpu_times()[:2]) for it in (server, *server.children(recursive=True)))
        return numpy.array([time.monotonic(), used])

    try:
        while pool.submit(embed, "ready").exception() and server.poll() is None:
            time.sleep(0.2)
        # Texts that are empty or too long meet the others in a batch. This is also the warm-up.
        found = list(pool.map(embed, [*texts[:30], "", page, *texts[:30]]))
        start = clocks()
        found += pool.map(embed, texts)
        waited, used = (clocks() - start) / len(texts)
        print(
            f"{name}: {1 / waited:.1f} requests per second, {used * 1e3:.1f} ms of processor each"
        )
        return found
    finally:
        server.terminate()
        server.wait()


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("cluster", help="the path of the program")
parser.add_argument("--requests", type=int, default=2000)
parser.add_argument("--clients", type=int, default=32)
given, port = parser.parse_args(), free_port()
page = Path(__file__).parents[1].joinpath("ARCHITECTURE.md").read_text()
sentences = [it for it in " ".join(page.split()).split(". ") if "|" not in it and len(it) < 200]
texts = [f"{at} {sentences[at % len(sentences)]}" for at in range(given.requests)]
pool = concurrent.futures.ThreadPoolExecutor(given.clients)
ours = measure("Cohort", [given.cluster, "serve", f"hf://{MODEL}", f"--listen=127.0.0.1:{port}"])
theirs = measure("FastAPI", [sys.executable, "-c", PEER, MODEL, str(port)])
print(f"largest difference: {abs(numpy.subtract(ours, theirs)).max():.1e}")
