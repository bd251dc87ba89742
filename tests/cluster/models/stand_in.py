"""Mimics the requests of MLflow's `log_model`, and prints the model IDs.

Usage: stand_in.py RUN_NAME MODEL_NAME=PREDICTION...

The models need no packages. A name that starts with `old` is logged in the style of MLflow 2.
"""

import json
import os
import sys
import urllib.request
from typing import Any

INFERENCE_SCRIPT = """
print("loading")
def model_fn(folder): return {!r}
def transform_fn(model, body, content_type, accept): return model, "text/plain"
"""


def call_api(method: str, path: str, body: Any) -> Any:
    request = urllib.request.Request(
        f"{os.environ['MLFLOW_TRACKING_URI']}/api/2.0/{path}",
        (body if isinstance(body, str) else json.dumps(body)).encode(),
        {"Authorization": f"Bearer {os.environ['MLFLOW_TRACKING_TOKEN']}"},
        method=method,
    )
    request.add_header("Content-Type", "application/json")
    with urllib.request.urlopen(request) as response:
        return json.load(response)


new_run = call_api("POST", "mlflow/runs/create", {"experiment_id": "0", "run_name": sys.argv[1]})
run_id = new_run["run"]["info"]["run_id"]

for model_name, prediction in (argument.split("=") for argument in sys.argv[2:]):
    if model_name.startswith("old"):
        folder = f"0/{run_id}/artifacts/{model_name}"
        model_metadata = {
            "artifact_path": model_name,
            "run_id": run_id,
            "flavors": {},
            "utc_time_created": "",
        }
        call_api(
            "POST",
            "mlflow/runs/log-model",
            {"run_id": run_id, "model_json": json.dumps(model_metadata)},
        )
    else:
        create_request = {"experiment_id": "0", "name": model_name, "source_run_id": run_id}
        # The model `alone` is logged without a run, as if before `start_run`.
        if has_no_run := model_name == "alone":
            del create_request["source_run_id"]
        model_id = call_api("POST", "mlflow/logged-models", create_request)["model"]["info"][
            "model_id"
        ]
        folder = f"0/models/{model_id}/artifacts"
        outputs = [{"model_id": model_id, "step": 0}]
        if not has_no_run:
            call_api("POST", "mlflow/runs/outputs", {"run_id": run_id, "models": outputs})
        call_api("PATCH", f"mlflow/logged-models/{model_id}", {"status": "LOGGED_MODEL_READY"})
        print(model_id)

    files = {
        "MLmodel": "{}",
        "requirements.txt": "\n",
        "inference.py": INFERENCE_SCRIPT.format(prediction),
    }
    for name, text in files.items():
        call_api("PUT", f"mlflow-artifacts/artifacts/{folder}/{name}", text)

call_api("POST", "mlflow/runs/update", {"run_id": run_id, "status": "FINISHED"})
