"""Requests predictions from a model's endpoint."""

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

from ..files import InputError, format_value
from . import payloads
from .answers import Prediction, ResponseParser
from .api import ApiError, SageMakerClient
from .capture import CLARIFY_INFERENCE_ID
from .job import Job, Json
from .tables import Cell

CELLS_PER_REQUEST = 100_000
CONTENT_TYPES = ("text/csv", "application/jsonlines", "application/json")
JSON_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?|true|false")


def layout(job: Job) -> Json | None:
    """Returns the input layout of the model that was deployed for this job, if any."""
    if (endpoint := job.get("endpoint_name")) is None:
        return None
    with closing(SageMakerClient(job.settings)) as api:
        return api.layout(endpoint)


def parse_response(body: bytes, content_type: str) -> Any:
    """Parses the model's own response, which an endpoint with an ExplainerConfig wraps."""
    is_one_object = body.startswith(b"{") and b"\n" not in body
    if is_one_object and b'"explanations":{}' in body:
        wrapped = json.loads(body).get("predictions")
        if isinstance(wrapped, dict) and wrapped.keys() == {"content_type", "data"}:
            return payloads.parse(wrapped["data"].encode(), wrapped["content_type"])
    return payloads.parse(body, content_type)


class Predictor:
    def __init__(
        self,
        api: SageMakerClient,
        endpoint: str,
        config: Json,
        names: Sequence[str],
        is_clean: bool = False,
    ) -> None:
        """Creates a client for a model whose input columns are `names`.

        Set `is_clean` if the model's layout has these names and the table reader has already normalized the cells.
        """
        self.api = api
        self.endpoint = endpoint
        self.config = config
        self.names = names
        self.content_type = str(config.get("content_type", CONTENT_TYPES[0])).lower()
        if self.content_type not in CONTENT_TYPES:
            expected = ", ".join(CONTENT_TYPES)
            raise InputError(
                f"content_type is {format_value(self.content_type)}: expected one of {expected}"
            )

        self.headers = {
            "content-type": self.content_type,
            "accept": config.get("accept_type", self.content_type),
            "x-amzn-sagemaker-inference-id": CLARIFY_INFERENCE_ID,
            "x-amzn-sagemaker-enable-explanations": "`false`",
        }
        self.header = [names] if is_clean and self.content_type == "text/csv" else []
        if self.header:
            self.headers["content-type"] = "text/csv; exact=1; header=present"
        for key in ("target_model", "custom_attributes"):
            if key in config:
                self.headers[f"x-amzn-sagemaker-{key.replace('_', '-')}"] = config[key]

        # The number of rows per request.
        self.batch = max(CELLS_PER_REQUEST // len(names), 1)
        if re.search(r"\$record\b", str(config.get("content_template"))):
            self.batch = 1

    def body(self, rows: Sequence[Sequence[Cell]]) -> str:
        if self.content_type == "text/csv":
            stream = io.StringIO()
            csv.writer(stream, lineterminator="\n").writerows([*self.header, *rows])
            return stream.getvalue().removesuffix("\n")

        content_template = self.config.get("content_template")
        content_template = (
            json.dumps(content_template) if isinstance(content_template, dict) else content_template
        )
        if self.content_type == "application/jsonlines":
            return "\n".join(
                self.record(content_template or '{"features":$features}', it) for it in rows
            )

        records = [self.record(self.config.get("record_template", "$features"), it) for it in rows]
        values = {"$records": f"[{','.join(records)}]", "$record": records[0]}
        return re.sub(
            r"\$records?", lambda it: values[it[0]], content_template or '{"instances":$records}'
        )

    def record(self, template: str, row: Sequence[Cell]) -> str:
        values = [it if it and JSON_NUMBER.fullmatch(it) else json.dumps(it) for it in row]

        def expand_placeholder(placeholder: re.Match[str]) -> str:
            if placeholder[1] == "features":
                return f"[{','.join(values)}]"
            if placeholder[1] == "feature_names":
                return json.dumps(self.names)
            if placeholder[1] == "features_kvp":
                pairs = zip(map(json.dumps, self.names), values, strict=True)
                return f"{{{','.join(map(':'.join, pairs))}}}"
            if placeholder[2] not in self.names:
                raise InputError(
                    f"the template has {format_value(placeholder[0])}, which is not a feature"
                )
            return values[self.names.index(placeholder[2])]

        return re.sub(
            r"\$(features_kvp|feature_names|features|\{([^}]*)\})", expand_placeholder, template
        )

    def ask(self, rows: Sequence[Sequence[Cell]]) -> list[Any]:
        """Returns one response per row."""
        responses: list[Any] = []
        while batch := rows[len(responses) : len(responses) + self.batch]:
            try:
                body, content_type = self.api.invoke(
                    self.endpoint, self.headers, self.body(batch).encode()
                )
                responses += payloads.split_responses(
                    parse_response(body, content_type), len(batch)
                )
            except (ApiError, ValueError) as error:
                # Retry with smaller batches: some models accept only small requests or a single row.
                if len(batch) > 1:
                    self.batch = max(len(batch) // 8, 1)
                elif isinstance(error, ApiError):
                    raise
                else:
                    response = format_value(body.decode(errors="replace"), 100)
                    raise InputError(
                        f"cannot use the model's response {response}: {error}"
                    ) from None
        return responses

    def predict(
        self, rows: Sequence[Sequence[Cell]], response_parser: ResponseParser
    ) -> list[Prediction]:
        response_parser.learn(responses := self.ask(rows))
        predictions = []
        for response in responses:
            try:
                predictions.append(response_parser.read(response))
            except ValueError as error:
                raise InputError(
                    f"cannot use the model's response {format_value(response, 100)}: {error}"
                ) from None
        return predictions


@contextmanager
def connect(
    job: Job, config: Json, names: Sequence[str], is_clean: bool = False
) -> Iterator[Predictor]:
    """Connects to the configured endpoint, or deploys the model to a temporary endpoint."""
    # An endpoint takes priority, because a monitor's configuration still names its baseline's model.
    endpoint = job.get("endpoint_name") or config.get("endpoint_name")
    if not endpoint and "model_name" not in config:
        endpoint = job.get("sagemaker_endpoint_name")

    with closing(SageMakerClient(job.settings)) as api:
        if endpoint:
            yield Predictor(api, endpoint, config, names, is_clean)
            return

        if "model_name" not in config:
            raise InputError("the analysis needs a model: set model_name or endpoint_name")
        prefix = config.get("endpoint_name_prefix", "sm-clarify")
        name = job.get("shadow_endpoint_name") or f"{prefix[:50]}-{uuid.uuid4().hex[:12]}"
        predictor = Predictor(api, name, config, names)
        try:
            deploy_temporary_endpoint(api, name, config)
            yield predictor
        finally:
            # Reset the connections, because a signal may have interrupted a request midway.
            api.close()
            for resource_type in ("Endpoint", "EndpointConfig"):
                try:
                    api.call(f"Delete{resource_type}", {f"{resource_type}Name": name})
                except InputError as error:
                    if "Could not find" not in str(error):
                        print(f"warning: {name} could not be deleted: {error}", file=sys.stderr)


def deploy_temporary_endpoint(api: SageMakerClient, name: str, config: Json) -> None:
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
            # An earlier attempt of this job may have created the resource.
            if "already exist" not in str(error):
                raise

    while True:
        endpoint = api.call("DescribeEndpoint", {"EndpointName": name})
        if (status := endpoint["EndpointStatus"]) == "InService":
            return
        if status not in ("Creating", "Updating"):
            reason = endpoint.get("FailureReason", status)
            raise InputError(
                f"the model {format_value(config['model_name'])} did not start: {reason}"
            )
        time.sleep(0.25)
