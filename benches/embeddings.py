#!/usr/bin/env python3
"""Embeddings of `cluster serve` beside sentence-transformers behind FastAPI: their difference, and requests per second.

Each request has one sentence of ARCHITECTURE.md. Run it with a Python that has sentence-transformers, fastapi and uvicorn.
"""

import argparse
import concurrent.futures
import json
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import numpy
from serving import free_port

PEER = """
import sys, fastapi, sentence_transformers, uvicorn
app, model = fastapi.FastAPI(), sentence_transformers.SentenceTransformer(sys.argv[1])
@app.post("/v1/embeddings")
def embed(body: dict):
    return fastapi.responses.JSONResponse({"data": [{"embedding": model.encode(body["input"]).tolist()}]})
uvicorn.run(app, port=int(sys.argv[2]), log_level="error")
"""


def embed(port: int, text: str) -> list[float]:
    body, headers = json.dumps({"input": text}).encode(), {"Content-Type": "application/json"}
    request = urllib.request.Request(f"http://127.0.0.1:{port}/v1/embeddings", body, headers)
    return list(json.load(urllib.request.urlopen(request))["data"][0]["embedding"])


def measure(name: str, command: list[str], port: int) -> list[list[float]]:
    with (
        subprocess.Popen(command) as server,
        concurrent.futures.ThreadPoolExecutor(given.clients) as pool,
    ):
        try:
            while pool.submit(embed, port, "ready").exception() and server.poll() is None:
                time.sleep(0.2)
            list(pool.map(embed, [port] * given.clients, texts))
            start = time.monotonic()
            found = list(pool.map(embed, [port] * len(texts), texts))
            print(f"{name}: {len(texts) / (time.monotonic() - start):.1f} requests per second")
            return found
        finally:
            server.terminate()


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("cluster", help="the path of the program")
parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2")
parser.add_argument("--requests", type=int, default=2000)
parser.add_argument("--clients", type=int, default=32)
given, port = parser.parse_args(), free_port()
page = Path(__file__).parents[1].joinpath("ARCHITECTURE.md").read_text()
sentences = [it for it in " ".join(page.split()).split(". ") if "|" not in it and len(it) < 200]
texts = [f"{at} {sentences[at % len(sentences)]}" for at in range(given.requests)]
ours = measure(
    "Cohort", [given.cluster, "serve", f"hf://{given.model}", f"--listen=127.0.0.1:{port}"], port
)
theirs = measure("FastAPI", [sys.executable, "-c", PEER, given.model, str(port)], port)
print(f"largest difference: {abs(numpy.subtract(ours, theirs)).max():.1e}")
