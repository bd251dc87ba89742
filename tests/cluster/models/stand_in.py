"""Sends the requests of MLflow's `log_model` for each argument TITLE=ANSWER, and prints the ids.

The models need no packages. A title that begins with `old` is logged as by MLflow 2.
"""

import json
import os
import sys
import urllib.request
from typing import Any

SERVE = """
print("loading")
def model_fn(folder): return {!r}
def transform_fn(model, body, content_type, accept): return model, "text/plain"
"""


def call(method: str, path: str, body: Any) -> Any:
    request = urllib.request.Request(
        f"{os.environ['MLFLOW_TRACKING_URI']}/api/2.0/{path}",
        (body if isinstance(body, str) else json.dumps(body)).encode(),
        {"Authorization": f"Bearer {os.environ['MLFLOW_TRACKING_TOKEN']}"},
        method=method,
    )
    request.add_header("Content-Type", "application/json")
    with urllib.request.urlopen(request) as answer:
        return json.load(answer)


created = call("POST", "mlflow/runs/create", {"experiment_id": "0", "run_name": sys.argv[1]})
run = created["run"]["info"]["run_id"]
for title, answer in (argument.split("=") for argument in sys.argv[2:]):
    if title.startswith("old"):
        folder = f"0/{run}/artifacts/{title}"
        facts = {"artifact_path": title, "run_id": run, "flavors": {}, "utc_time_created": ""}
        call("POST", "mlflow/runs/log-model", {"run_id": run, "model_json": json.dumps(facts)})
    else:
        asked = {"experiment_id": "0", "name": title, "source_run_id": run}
        # As before `start_run`.
        if is_alone := title == "alone":
            del asked["source_run_id"]
        model = call("POST", "mlflow/logged-models", asked)["model"]["info"]["model_id"]
        folder = f"0/models/{model}/artifacts"
        made = [{"model_id": model, "step": 0}]
        if not is_alone:
            call("POST", "mlflow/runs/outputs", {"run_id": run, "models": made})
        call("PATCH", f"mlflow/logged-models/{model}", {"status": "LOGGED_MODEL_READY"})
        print(model)
    files = {"MLmodel": "{}", "requirements.txt": "\n", "inference.py": SERVE.format(answer)}
    for name, text in files.items():
        call("PUT", f"mlflow-artifacts/artifacts/{folder}/{name}", text)
call("POST", "mlflow/runs/update", {"run_id": run, "status": "FINISHED"})
