#!/usr/bin/env python3
"""Requests per second to a scikit-learn model: an endpoint of the cluster beside FastAPI, Flask, mosec and SageMaker's
inference toolkit. Each server has one process for the model, and answers the same requests. The cluster serves the model twice: with
a script that calls `predict`, as the peers do, and with its default handler, which asks the trees directly.

Needs wrk, and Python with the packages of PACKAGES. To include SageMaker's
toolkit, install the packages of SAGEMAKER_PACKAGES in the same Python, and Java.
"""

import argparse
import importlib.metadata
import importlib.util
import json
import os
import pathlib
import re
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request

import results

PACKAGES = ["fastapi", "uvicorn[standard]", "flask", "gunicorn", "gevent", "mosec", "scikit-learn", "joblib"]
SAGEMAKER_PACKAGES = ["sagemaker-inference", "multi-model-server", "setuptools<81"]
BODY = "5.1,3.5,1.4,0.2"
TRAIN = """
import joblib, os
from sklearn.datasets import load_iris
from sklearn.ensemble import RandomForestClassifier
inputs, labels = load_iris(return_X_y=True)
forest = RandomForestClassifier(10, random_state=0).fit(inputs, labels)
joblib.dump(forest, os.path.join(os.environ.get("CLUSTER_MODEL_DIR", "."), "model.joblib"))
"""
PREDICT = """
max_batch_size = 256
def predict_fn(rows, model): return model.predict(rows)
"""
TARGETS = {("predict", "mosec"): 1.1}
FASTAPI = """
import fastapi, joblib, numpy
app, model = fastapi.FastAPI(), joblib.load("model.joblib")
@app.post("/invocations")
async def invocations(request: fastapi.Request):
    rows = [[float(cell) for cell in line.split(",")] for line in (await request.body()).decode().splitlines()]
    return model.predict(numpy.array(rows)).tolist()
"""
FLASK = """
import flask, joblib, numpy
app, model = flask.Flask("model"), joblib.load("model.joblib")
@app.post("/invocations")
def invocations():
    rows = [[float(cell) for cell in line.split(",")] for line in flask.request.get_data(as_text=True).splitlines()]
    return flask.jsonify(model.predict(numpy.array(rows)).tolist())
"""
MOSEC = """
import joblib, json, mosec, numpy
class Model(mosec.Worker):
    def __init__(self): self.model = joblib.load("model.joblib")
    def deserialize(self, data): return [float(cell) for cell in data.decode().split(",")]
    def serialize(self, data): return json.dumps(data).encode()
    def forward(self, data): return self.model.predict(numpy.array(data)).tolist()
if __name__ == "__main__":
    server = mosec.Server()
    server.append_worker(Model, num=1, max_batch_size=256, max_wait_time=1)
    server.run()
"""
SAGEMAKER = """
import joblib, json, numpy, os
def model_fn(model_dir): return joblib.load(os.path.join(model_dir, "model.joblib"))
def input_fn(body, content_type):
    return numpy.array([[float(cell) for cell in line.split(",")] for line in body.splitlines()])
def predict_fn(rows, model): return model.predict(rows)
def output_fn(labels, accept): return json.dumps(labels.tolist())
"""
SAGEMAKER_SERVER = """
import os, signal, sys
folder = os.getcwd()
os.environ |= {"SAGEMAKER_BASE_DIR": folder, "SAGEMAKER_BIND_TO_PORT": sys.argv[1], "SAGEMAKER_MODEL_SERVER_WORKERS": "1"}
os.environ |= {"TEMP": folder, "TMPDIR": folder, "PATH": os.path.dirname(sys.executable) + ":" + os.environ["PATH"]}
from sagemaker_inference import model_server
model_server.MMS_CONFIG_FILE = "server.properties"  # The default is in /etc.
os.setpgrp()
model_server.start_model_server()
os.killpg(0, signal.SIGKILL)  # The toolkit does not stop the process of the model.
"""
# How each peer is started, and its path.
PEERS = {
    "FastAPI": ("-m uvicorn --port {port} --log-level error fast:app", "invocations"),
    # As in SageMaker's image for scikit-learn.
    "Flask": ("-m gunicorn -k gevent -b 127.0.0.1:{port} flask_app:app", "invocations"),
    "mosec": ("mosec_server.py --address 127.0.0.1 --port {port}", "inference"),
    "SageMaker": ("sagemaker_server.py {port}", "invocations"),
}
# Replicas write what they have captured within this time.
CAPTURE_SECONDS = 6
WRK = f'wrk.method = "POST"; wrk.body = "{BODY}"; wrk.headers["Content-Type"] = "text/csv"\n'


def wait(url):
    for _ in range(600):
        try:
            request = urllib.request.Request(url, BODY.encode(), {"Content-Type": "text/csv"})
            return urllib.request.urlopen(request, timeout=5).read()
        except OSError:
            time.sleep(0.1)
    sys.exit(f"{url} does not answer")


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        return taken.getsockname()[1]


def measure(url, connections, seconds):
    """Requests per second, the 99th percentile of the latency in milliseconds, and the number of requests."""
    command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "--latency", "-s", "post.lua", url]
    told = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    if "Non-2xx" in told or "Socket errors" in told:
        sys.exit(told)
    value, unit = re.search(r"99%\s+([\d.]+)(us|ms|s)", told).groups()
    latency = float(value) * {"us": 0.001, "ms": 1, "s": 1000}[unit]
    return float(re.search(r"Requests/sec:\s+([\d.]+)", told)[1]), latency, int(re.search(r"(\d+) requests in", told)[1])


def options():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", help="the path of the program")
    parser.add_argument("rounds", type=int, nargs="?", default=5)
    parser.add_argument("connections", type=int, nargs="?", default=32)
    parser.add_argument("--seconds", type=int, default=5, help="of each turn")
    parser.add_argument("--peers", nargs="*", choices=PEERS, help="default: all, and with --capture none")
    parser.add_argument("--capture", action="store_true", help="also measure an endpoint that captures every request")
    found = parser.parse_args()
    if found.peers is None:
        found.peers = [] if found.capture else list(PEERS)
    if "SageMaker" in found.peers and not (importlib.util.find_spec("sagemaker_inference") and shutil.which("java")):
        print("SageMaker's toolkit is left out: sagemaker-inference or Java is not installed")
        found.peers.remove("SageMaker")
    return found


def main(given):
    cluster = str(pathlib.Path(given.cluster).resolve())
    with tempfile.TemporaryDirectory() as folder:
        files = {"train.py": TRAIN, "fast.py": FASTAPI, "flask_app.py": FLASK, "mosec_server.py": MOSEC, "post.lua": WRK}
        files |= {"sagemaker_server.py": SAGEMAKER_SERVER, "model/code/inference.py": SAGEMAKER, "predict.py": PREDICT}
        # All servers compute with the same versions.
        pins = [f"{name}=={importlib.metadata.version(name)}\n" for name in ("scikit-learn", "joblib", "numpy")]
        files["requirements.txt"] = "".join(pins)
        pathlib.Path(folder, "model/code").mkdir(parents=True)
        for name, text in files.items():
            pathlib.Path(folder, name).write_text(text)
        os.chdir(folder)
        subprocess.run([sys.executable, "train.py"], check=True)
        shutil.copy("model.joblib", "model")
        ask = lambda *words: subprocess.run([cluster, *words], capture_output=True, text=True, check=True).stdout
        deploy = lambda *words: json.loads(ask("--json", "deploy", *words))["url"]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        running = [subprocess.Popen([cluster, "up", "--port", "0", "--slots", "3"], **quiet)]
        try:
            while subprocess.run([cluster, "workers"], **quiet).returncode and running[0].poll() is None:
                time.sleep(0.2)
            train = lambda name, line: ask("run", "--name", name, "--requirements", "requirements.txt", "--", "sh", "-c", line)
            train("forest", "python train.py")
            train("predict", 'python train.py && cp predict.py "$CLUSTER_MODEL_DIR/inference.py"')
            urls = {"default handler": deploy("forest"), "predict": deploy("predict")}
            if given.capture:
                urls["capture"] = deploy("forest", "--name", "captured", "--capture", "100")
            for name in given.peers:
                (words, path), port = PEERS[name], free_port()
                running.append(subprocess.Popen([sys.executable, *words.format(port=port).split()], **quiet))
                urls[name] = f"http://127.0.0.1:{port}/{path}"
            answers = {wait(url).replace(b" ", b"").strip(b"[]") for url in urls.values()}
            if len(answers) != 1:
                sys.exit(f"the answers differ: {answers}")
            found = {name: [] for name in urls}
            for number in range(given.rounds + 1):
                # Whoever comes second could gain or lose by that.
                for name in list(urls)[:: -1 if number % 2 else 1]:
                    found[name].append(measure(urls[name], given.connections, given.seconds))
                    if name == "capture":
                        # Its last file must not be written in the turn of another.
                        time.sleep(CAPTURE_SECONDS)
            if given.capture:
                kept = [path for path in pathlib.Path().rglob("*.jsonl") if "captured" in path.parts]
                lines = sum(path.read_bytes().count(b"\n") for path in kept)
                print(f"captured {lines} requests; wrk has counted {sum(count for *_, count in found['capture'])}")
        finally:
            for process in running:
                process.terminate()
            for process in running:
                process.wait()
    # Java compiles while it runs: the first round does not count.
    found = {name: rounds[1:] for name, rounds in found.items()}
    pairs = [(own, peer) for peer in given.peers for own in ("predict", "default handler")]
    for own, peer in pairs + [("capture", "default handler")] * given.capture:
        rates = ([rate for rate, *_ in found[name]] for name in (own, peer))
        latencies = (statistics.median(latency for _, latency, _ in found[name]) for name in (own, peer))
        results.ratio("through `predict`" if own == "predict" else own, *rates, "requests/s", peer=peer,
                      target=TARGETS.get((own, peer)), note="{:.1f}/{:.1f} ms".format(*latencies))
    results.finish()


if __name__ == "__main__":
    main(options())
