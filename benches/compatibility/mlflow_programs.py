#!/usr/bin/env python3
"""Runs unmodified MLflow client programs, both outside the cluster and as jobs, and checks what they logged.

Usage: benches/compatibility/mlflow_programs.py CLUSTER [autolog] [lightning] [trainer]

Needs mlflow-skinny (2 or 3). In addition, `autolog` needs scikit-learn, pandas and skops, `lightning` needs
lightning, and `trainer` needs transformers and accelerate.
"""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster

AUTOLOG_SCRIPT = """
import mlflow
from sklearn.datasets import load_iris
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV

mlflow.sklearn.autolog()
x, y = load_iris(return_X_y=True, as_frame=True)
search = GridSearchCV(LogisticRegression(max_iter=500), {"C": [0.001, 1, 10]}, cv=2).fit(x, y)
run = mlflow.last_active_run().info.run_id
model = mlflow.pyfunc.load_model(f"runs:/{run}/best_estimator")
assert list(model.predict(x)) == list(search.predict(x))
"""
LIGHTNING_SCRIPT = """
import lightning, torch
from lightning.pytorch.loggers import MLFlowLogger

class Line(lightning.LightningModule):
    def __init__(self, rate=0.1):
        super().__init__()
        self.save_hyperparameters()
        self.layer = torch.nn.Linear(1, 1)
    def training_step(self, x, _):
        loss = (self.layer(x) - 2 * x).square().mean()
        self.log("loss", loss)
        return loss
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.hparams.rate)

data = torch.utils.data.DataLoader(torch.randn(32, 1), batch_size=8)
logger = MLFlowLogger(log_model=True)
lightning.Trainer(max_epochs=2, log_every_n_steps=1, logger=logger).fit(Line(), data)
"""
TRAINER_SCRIPT = """
import os, torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

os.environ["HF_MLFLOW_LOG_ARTIFACTS"] = "1"
model = GPT2LMHeadModel(GPT2Config(vocab_size=16, n_positions=8, n_embd=8, n_layer=1, n_head=1))
data = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(16, (64, 8))]
arguments = TrainingArguments("out", max_steps=8, logging_steps=1, report_to="mlflow")
Trainer(model, arguments, train_dataset=data).train()
"""
# Each entry is the script and what it must log: a parameter, a metric, that metric's point count, the number of
# nested runs, and an artifact's suffix.
PROGRAMS = {
    "autolog": (AUTOLOG_SCRIPT, "best_C", "best_cv_score", 1, 3, "cv_results.csv"),
    "lightning": (LIGHTNING_SCRIPT, "rate", "loss", 8, 0, ".ckpt"),
    "trainer": (TRAINER_SCRIPT, "n_embd", "loss", 8, 0, "model.safetensors"),
}


def check_logged_run(name: str, job: str | None, folder: Path) -> str:
    """Checks the newest top-level run. MLflow is imported here because its environment variables must be set first."""
    import mlflow

    _, parameter, metric, point_count, child_count, artifact_suffix = PROGRAMS[name]
    client = mlflow.MlflowClient()
    runs = client.search_runs(
        [experiment.experiment_id for experiment in client.search_experiments()]
    )
    run = next(run for run in runs if "mlflow.parentRunId" not in run.data.tags)
    run_id = run.info.run_id

    if job:
        assert run_id == job, run.info
        assert client.get_experiment(run.info.experiment_id).name == "jobs", run.info
    assert run.info.status == "FINISHED" and parameter in run.data.params, run
    assert len(client.get_metric_history(run_id, metric)) == point_count
    assert (
        sum(other_run.data.tags.get("mlflow.parentRunId") == run_id for other_run in runs)
        == child_count
    )

    download_dir = Path(client.download_artifacts(run_id, "", tempfile.mkdtemp(dir=folder)))
    for output in run.outputs.model_outputs if hasattr(run, "outputs") else []:
        mlflow.artifacts.download_artifacts(
            f"models:/{output.model_id}", dst_path=str(download_dir)
        )
    names = [file.name for file in download_dir.rglob("*") if file.is_file()]
    assert any(file.endswith(artifact_suffix) for file in names), names

    return (
        f"MLflow {mlflow.__version__}, {len(run.data.params)} parameters, "
        f"{len(run.data.metrics)} metrics, {len(names)} artifacts"
    )


def main() -> None:
    binary, *selected_programs = sys.argv[1:]
    with tempfile.TemporaryDirectory() as temp_dir:
        folder = Path(temp_dir)
        cluster = Cluster(binary, folder, "--dir", str(folder / "cluster"))
        with cluster.up():
            variables = cluster.run_json("env")
            os.environ.update(variables, HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
            os.environ["MLFLOW_ENABLE_ARTIFACTS_PROGRESS_BAR"] = "false"

            for name in selected_programs or PROGRAMS:
                for job in (None, name):
                    work_dir = Path(tempfile.mkdtemp(dir=folder))
                    (work_dir / "train.py").write_text(PROGRAMS[name][0])
                    run_arguments = [
                        "run",
                        "--name",
                        name,
                        "--experiment",
                        "jobs",
                        "-e",
                        "HF_HUB_OFFLINE=1",
                    ]
                    command = [
                        *([*cluster.base_command, *run_arguments, "--"] if job else []),
                        sys.executable,
                        "train.py",
                    ]

                    started_at = time.monotonic()
                    result = subprocess.run(
                        command, cwd=work_dir, capture_output=True, text=True, check=False
                    )
                    output = result.stdout + result.stderr
                    # Autologging only warns if a request fails.
                    assert result.returncode == 0 and "unexpected error" not in output, output

                    location = "in a job" if job else "outside"
                    seconds = time.monotonic() - started_at
                    print(
                        f"{name}, {location}: {seconds:.0f} s, {check_logged_run(name, job, folder)}",
                        flush=True,
                    )


if __name__ == "__main__":
    main()
