"""Fixtures for the model monitor tests."""

import csv
import http.server
import itertools
import json
import threading
from pathlib import Path
from urllib.parse import parse_qsl

import pytest

from cohort.monitor import job


class JobResult:
    def __init__(self, folder, code, message):
        self.folder = folder
        self.code = code
        self.message = message

    def __getitem__(self, name):
        assert self.code == 0, self.message
        return json.loads((self.folder / f"{name}.json").read_text(), parse_constant=pytest.fail)

    def violations(self):
        return {
            (violation["name"], violation["check"]) for violation in self["summary"]["violations"]
        }

    def features(self):
        return {feature["name"]: feature for feature in self["statistics"]["features"]}


class MonitorWorkspace:
    """Writes input files and runs monitoring jobs in a temporary folder."""

    def __init__(self, folder):
        self.folder = folder
        self.counter = itertools.count()

    def file(self, content, suffix="txt"):
        path = self.folder / f"{next(self.counter)}.{suffix}"
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return path

    def csv(self, columns):
        path = self.file("", "csv")
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([list(columns), *zip(*columns.values(), strict=True)])
        return path

    def lines(self, documents):
        lines = (
            document if isinstance(document, str) else json.dumps(document)
            for document in documents
        )
        return self.file("\n".join(lines), "jsonl")

    def run(self, program, source, baseline=None, **settings):
        folder = self.folder / f"out{next(self.counter)}"
        settings |= {"dataset_source": source, "output_path": folder}
        if baseline:
            assert baseline.code == 0, baseline.message
            settings |= dict.fromkeys(
                ["baseline_statistics", "baseline_constraints"], baseline.folder
            )

        environment = {
            k: json.dumps(v) if isinstance(v, dict) else str(v) for k, v in settings.items()
        }
        return JobResult(folder, *job.run(program.analyze, environment))

    # Builds a captured request and its response in SageMaker's data capture format.
    @staticmethod
    def request(body, answer="0", id=None, kind="text/csv", encoding="CSV"):
        capture_data = {
            "endpointInput": {"observedContentType": kind, "data": body, "encoding": encoding},
            "endpointOutput": {
                "observedContentType": "text/csv",
                "data": answer,
                "encoding": "CSV",
            },
        }
        return {
            "captureData": capture_data,
            "eventMetadata": {"eventId": f"e{id}", "inferenceId": id},
        }

    @staticmethod
    def label(id, data):
        truth = {"data": str(data), "encoding": "CSV"}
        return {"groundTruthData": truth, "eventMetadata": {"eventId": id}}


@pytest.fixture
def work(tmp_path):
    return MonitorWorkspace(tmp_path)


def list_one_object(bucket, query):
    """Answers ListObjectsV2 with pages of one key."""
    parameters = dict(parse_qsl(query))
    files = Path(bucket, parameters["prefix"]).glob("*")
    keys = sorted(str(file.relative_to(bucket)) for file in files)
    keys = [key for key in keys if key > parameters.get("continuation-token", "")]

    entries = [f"<Contents><Key>{key}</Key></Contents>" for key in keys[:1]]
    if len(keys) > 1:
        entries.append(f"<NextContinuationToken>{keys[0]}</NextContinuationToken>")
    return f"<ListBucketResult>{''.join(entries)}</ListBucketResult>"


@pytest.fixture
def server():
    """A mock SageMaker API with one endpoint, which responds with `server.model(body)`.

    `server.layout` is the endpoint's input layout, and `server.flow(body)` returns its preprocessed features. S3
    buckets map to the top-level folders of the file system.
    """

    class MockSageMakerHandler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            if self.path.endswith("/layout"):
                response = mock_server.layout and json.dumps(mock_server.layout)
            elif "?" in self.path:
                response = list_one_object(*self.path.split("?"))
            else:
                response = (file := Path(self.path)).is_file() and file.read_text()

            self.send_response(200 if response else 404)
            self.end_headers()
            self.wfile.write((response or "").encode())

        def do_POST(self):
            body = self.rfile.read(int(self.headers["content-length"])).decode()
            status = 200
            response = '{"EndpointStatus": "InService"}'
            if operation := self.headers["x-amz-target"]:
                mock_server.calls.append(operation.removeprefix("SageMaker."))
            else:
                try:
                    wants_features = self.headers["x-cohort-probe"] == "features"
                    response = (mock_server.flow if wants_features else mock_server.model)(body)
                except ValueError as error:
                    status, response = 424, str(error)

            self.send_response(status)
            self.end_headers()
            self.wfile.write(response.encode())

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), MockSageMakerHandler) as mock_server:
        mock_server.calls, mock_server.url = [], f"http://127.0.0.1:{mock_server.server_port}"
        mock_server.layout = None
        threading.Thread(target=mock_server.serve_forever, args=[0.01], daemon=True).start()
        yield mock_server
        mock_server.shutdown()
