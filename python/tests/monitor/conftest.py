import csv
import http.server
import itertools
import json
import threading
from pathlib import Path

import pytest

from cohort.monitor import job


class Result:
    def __init__(self, folder, code, message):
        self.folder, self.code, self.message = folder, code, message

    def __getitem__(self, name):
        assert self.code == 0, self.message
        return json.loads((self.folder / f"{name}.json").read_text(), parse_constant=pytest.fail)

    def violations(self):
        return {(it["name"], it["check"]) for it in self["summary"]["violations"]}

    def features(self):
        return {it["name"]: it for it in self["statistics"]["features"]}


class Work:
    """Writes input files, and runs jobs."""

    def __init__(self, folder):
        self.folder, self.numbers = folder, itertools.count()

    def file(self, content, suffix="txt"):
        path = self.folder / f"{next(self.numbers)}.{suffix}"
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return path

    def csv(self, columns):
        path = self.file("", "csv")
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([list(columns), *zip(*columns.values(), strict=True)])
        return path

    def lines(self, documents):
        lines = (it if isinstance(it, str) else json.dumps(it) for it in documents)
        return self.file("\n".join(lines), "jsonl")

    def run(self, program, source, baseline=None, **settings):
        folder = self.folder / f"out{next(self.numbers)}"
        settings |= {"dataset_source": source, "output_path": folder}
        if baseline:
            assert baseline.code == 0, baseline.message
            settings |= dict.fromkeys(
                ["baseline_statistics", "baseline_constraints"], baseline.folder
            )
        texts = {k: json.dumps(v) if isinstance(v, dict) else str(v) for k, v in settings.items()}
        return Result(folder, *job.run(program.analyze, texts))

    @staticmethod
    def request(body, answer="0", id=None, kind="text/csv", encoding="CSV"):
        parts = {
            "endpointInput": {"observedContentType": kind, "data": body, "encoding": encoding},
            "endpointOutput": {
                "observedContentType": "text/csv",
                "data": answer,
                "encoding": "CSV",
            },
        }
        return {"captureData": parts, "eventMetadata": {"eventId": f"e{id}", "inferenceId": id}}

    @staticmethod
    def label(id, data):
        truth = {"data": str(data), "encoding": "CSV"}
        return {"groundTruthData": truth, "eventMetadata": {"eventId": id}}


@pytest.fixture
def work(tmp_path):
    return Work(tmp_path)


@pytest.fixture
def server():
    """SageMaker's API, with an endpoint that answers `server.model(body)`.

    It has `server.layout`, and `server.flow(body)` gives its features. Its buckets are the folders
    below `/`.
    """

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            if self.path.endswith("/layout"):
                answer = found.layout and json.dumps(found.layout)
            else:
                answer = (file := Path(self.path)).exists() and file.read_text()
            self.send_response(200 if answer else 404)
            self.end_headers()
            self.wfile.write((answer or "").encode())

        def do_POST(self):
            body = self.rfile.read(int(self.headers["content-length"])).decode()
            status, answer = 200, '{"EndpointStatus": "InService"}'
            if operation := self.headers["x-amz-target"]:
                found.calls.append(operation.removeprefix("SageMaker."))
            else:
                try:
                    wants_features = self.headers["x-cohort-probe"] == "features"
                    answer = (found.flow if wants_features else found.model)(body)
                except ValueError as error:
                    status, answer = 424, str(error)
            self.send_response(status)
            self.end_headers()
            self.wfile.write(answer.encode())

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as found:
        found.calls, found.url = [], f"http://127.0.0.1:{found.server_port}"
        found.layout = None
        threading.Thread(target=found.serve_forever, args=[0.01], daemon=True).start()
        yield found
        found.shutdown()
