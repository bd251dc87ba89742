"""Asks a model for its answers."""

import csv
import io
import json
import re
import sys
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any

from ..files import Refusal, shown
from . import payloads
from .answers import Meaning, Prediction
from .api import Api, ApiError
from .capture import OWN_REQUEST
from .job import Job, Json
from .tables import Cell

CELLS_PER_REQUEST = 100_000
CONTENT_TYPES = ("text/csv", "application/jsonlines", "application/json")
JSON_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?|true|false")


def layout(job: Job) -> Json | None:
    """That of the model which was started for this job."""
    if (endpoint := job.get("endpoint_name")) is None:
        return None
    with closing(Api(job.settings)) as api:
        return api.layout(endpoint)


class Predictor:
    def __init__(
        self, api: Api, endpoint: str, config: Json, names: Sequence[str], is_clean: bool = False
    ) -> None:
        """`is_clean`: the model has a layout with these names, and the reader has cleaned the
        cells.
        """
        self.api, self.endpoint, self.config, self.names = api, endpoint, config, names
        self.content_type = str(config.get("content_type", CONTENT_TYPES[0])).lower()
        if self.content_type not in CONTENT_TYPES:
            expected = ", ".join(CONTENT_TYPES)
            raise Refusal(f"content_type is {shown(self.content_type)}: expected one of {expected}")
        self.headers = {
            "content-type": self.content_type,
            "accept": config.get("accept_type", self.content_type),
            "x-amzn-sagemaker-inference-id": OWN_REQUEST,
        }
        self.header = [names] if is_clean and self.content_type == "text/csv" else []
        if self.header:
            self.headers["content-type"] = "text/csv; exact=1; header=present"
        for key in ("target_model", "custom_attributes"):
            if key in config:
                self.headers[f"x-amzn-sagemaker-{key.replace('_', '-')}"] = config[key]
        self.batch = max(CELLS_PER_REQUEST // len(names), 1)
        if re.search(r"\$record\b", str(config.get("content_template"))):
            self.batch = 1

    def body(self, rows: Sequence[Sequence[Cell]]) -> str:
        if self.content_type == "text/csv":
            stream = io.StringIO()
            csv.writer(stream, lineterminator="\n").writerows([*self.header, *rows])
            return stream.getvalue().removesuffix("\n")
        content = self.config.get("content_template")
        content = json.dumps(content) if isinstance(content, dict) else content
        if self.content_type == "application/jsonlines":
            return "\n".join(self.record(content or '{"features":$features}', it) for it in rows)
        records = [self.record(self.config.get("record_template", "$features"), it) for it in rows]
        values = {"$records": f"[{','.join(records)}]", "$record": records[0]}
        return re.sub(r"\$records?", lambda it: values[it[0]], content or '{"instances":$records}')

    def record(self, template: str, row: Sequence[Cell]) -> str:
        values = [it if it and JSON_NUMBER.fullmatch(it) else json.dumps(it) for it in row]

        def filled(found: re.Match[str]) -> str:
            if found[1] == "features":
                return f"[{','.join(values)}]"
            if found[1] == "feature_names":
                return json.dumps(self.names)
            if found[1] == "features_kvp":
                pairs = zip(map(json.dumps, self.names), values, strict=True)
                return f"{{{','.join(map(':'.join, pairs))}}}"
            if found[2] not in self.names:
                raise Refusal(f"the template has {shown(found[0])}, which is not a feature")
            return values[self.names.index(found[2])]

        return re.sub(r"\$(features_kvp|feature_names|features|\{([^}]*)\})", filled, template)

    def ask(self, rows: Sequence[Sequence[Cell]]) -> list[Any]:
        """One answer for each row."""
        found: list[Any] = []
        while part := rows[len(found) : len(found) + self.batch]:
            try:
                body, kind = self.api.invoke(self.endpoint, self.headers, self.body(part).encode())
                found += payloads.answers(payloads.parse(body, kind), len(part))
            except (ApiError, ValueError) as error:
                # Some models take only small requests, or only one row.
                if len(part) > 1:
                    self.batch = max(len(part) // 8, 1)
                elif isinstance(error, ApiError):
                    raise
                else:
                    answer = shown(body.decode(errors="replace"), 100)
                    raise Refusal(f"cannot use the model's answer {answer}: {error}") from None
        return found

    def predict(self, rows: Sequence[Sequence[Cell]], meaning: Meaning) -> list[Prediction]:
        meaning.learn(answers := self.ask(rows))
        found = []
        for answer in answers:
            try:
                found.append(meaning.read(answer))
            except ValueError as error:
                raise Refusal(
                    f"cannot use the model's answer {shown(answer, 100)}: {error}"
                ) from None
        return found


@contextmanager
def connect(
    job: Job, config: Json, names: Sequence[str], is_clean: bool = False
) -> Iterator[Predictor]:
    """The endpoint that the settings name, or a temporary one for the model."""
    # A monitor's configuration still names the model of its baseline.
    endpoint = job.get("endpoint_name") or config.get("endpoint_name")
    if not endpoint and "model_name" not in config:
        endpoint = job.get("sagemaker_endpoint_name")
    with closing(Api(job.settings)) as api:
        if endpoint:
            yield Predictor(api, endpoint, config, names, is_clean)
            return
        if "model_name" not in config:
            raise Refusal("the analysis needs a model: give model_name or endpoint_name")
        prefix = config.get("endpoint_name_prefix", "sm-clarify")
        name = job.get("shadow_endpoint_name") or f"{prefix[:50]}-{uuid.uuid4().hex[:12]}"
        predictor = Predictor(api, name, config, names)
        try:
            deploy(api, name, config)
            yield predictor
        finally:
            # A signal may have interrupted a request.
            api.close()
            for kind in ("Endpoint", "EndpointConfig"):
                try:
                    api.call(f"Delete{kind}", {f"{kind}Name": name})
                except Refusal as error:
                    if "Could not find" not in str(error):
                        print(f"warning: {name} is left: {error}", file=sys.stderr)


def deploy(api: Api, name: str, config: Json) -> None:
    variant = {
        "VariantName": "AllTraffic",
        "ModelName": config["model_name"],
        "InstanceType": config.get("instance_type", "ml.m5.large"),
        # Requests are sent one at a time, so more replicas would be idle.
        "InitialInstanceCount": 1,
    }
    print(f"starting the temporary endpoint {name}", flush=True)
    requests: dict[str, Json] = {
        "CreateEndpointConfig": {"EndpointConfigName": name, "ProductionVariants": [variant]},
        "CreateEndpoint": {"EndpointName": name, "EndpointConfigName": name},
    }
    for operation, request in requests.items():
        try:
            api.call(operation, request)
        except ApiError as error:
            # An earlier attempt of this job made it.
            if "already exist" not in str(error):
                raise
    while True:
        endpoint = api.call("DescribeEndpoint", {"EndpointName": name})
        if (status := endpoint["EndpointStatus"]) == "InService":
            return
        if status not in ("Creating", "Updating"):
            reason = endpoint.get("FailureReason", status)
            raise Refusal(f"the model {shown(config['model_name'])} did not start: {reason}")
        time.sleep(0.25)
