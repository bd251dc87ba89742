"""Runs Lightning, accelerate and Hugging Face Trainer scripts on one and two workers, and checks the results.

Usage: python benches/compatibility/frameworks.py CLUSTER [CASE...]
CLUSTER is the path of the `cluster` binary.

Run it from a virtual environment with torch, pytorch-lightning, accelerate and transformers. The script activates
that environment for `cluster run`, but not for the workers. Together, the training processes must see each of the
12 rows exactly once, and they must finish with the same weights.
"""

import json
import os
import pathlib
import subprocess
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster

SCRIPT_PRELUDE = """
import json, os, sys, torch
rows, seen = torch.arange(12.0).reshape(12, 1), []
def report(model):
    weights = [part.item() for part in model.parameters()]
    with open(os.path.join(sys.argv[1], f"{os.getpid()}.json"), "w") as file:
        json.dump({"rows": seen, "weights": weights, "threads": torch.get_num_threads()}, file)
class RecordingLinear(torch.nn.Linear):
    def forward(self, x, labels=None):
        seen.extend(x.flatten().tolist())
        return {"loss": super().forward(x).sum()}
"""
SCRIPTS = {
    "lit": """
import pytorch_lightning as lightning
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.linear = RecordingLinear(1, 1)
    def training_step(self, batch, batch_index):
        return self.linear(batch)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)
devices = int(sys.argv[2] if sys.argv[2:] else os.environ["LOCAL_WORLD_SIZE"])
model, nodes = Model(), int(os.environ["GROUP_WORLD_SIZE"])
trainer = lightning.Trainer(strategy="ddp", num_nodes=nodes, devices=devices, max_epochs=1, barebones=True)
trainer.fit(model, torch.utils.data.DataLoader(rows))
report(model)
""",
    "accelerated": """
import accelerate
accelerator, model = accelerate.Accelerator(), RecordingLinear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model, optimizer, loader = accelerator.prepare(model, optimizer, torch.utils.data.DataLoader(rows))
for batch in loader:
    accelerator.backward(model(batch)["loss"])
    optimizer.step()
report(model)
accelerator.end_training()
""",
    "trainer": """
import transformers
model = RecordingLinear(1, 1)
arguments = transformers.TrainingArguments(sys.argv[1], num_train_epochs=1, per_device_train_batch_size=1, save_strategy="no")
transformers.Trainer(model, arguments, train_dataset=[{"x": row} for row in rows]).train()
report(model)
""",
}
# Each case is (`--ranks`, expected training processes, command). The two counts differ when the
# framework starts more processes itself.
CASES = {
    "lightning-own-processes": (1, 2, "python lit.py OUT 2"),
    "lightning-two-workers": (2, 2, "python lit.py OUT"),
    "accelerate-one-worker": (1, 1, "python accelerated.py OUT"),
    "accelerate-two-workers": (2, 2, "python accelerated.py OUT"),
    "accelerate-launch-one-worker": (1, 1, "accelerate launch accelerated.py OUT"),
    "accelerate-launch-two-workers": (2, 2, "accelerate launch accelerated.py OUT"),
    "trainer-one-worker": (1, 1, "python trainer.py OUT"),
    "trainer-two-workers": (2, 2, "python trainer.py OUT"),
}


def check_case(cluster: Cluster, name: str) -> bool:
    ranks, processes, command = CASES[name]
    venv_vars = {"VIRTUAL_ENV": sys.prefix, "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}"}
    args = command.replace("OUT", "$CLUSTER_OUTPUT_DIR").split()
    run_args = ["run", "--name", name, "--ranks", str(ranks), "--", *args]
    result = cluster.try_run(*run_args, env=cluster.env | venv_vars)

    output_dir = cluster.folder / name
    cluster.try_run("download", name, "--output", str(output_dir))

    reports = [json.loads(path.read_text()) for path in output_dir.rglob("[0-9]*.json")]
    rows = sorted(row for report in reports for row in report["rows"])
    weights = {tuple(report["weights"]) for report in reports}
    # Expect exit code 0, a report from each process, each row once, and a single set of weights.
    is_correct = (result.returncode, len(reports), rows, len(weights)) == (
        0,
        processes,
        list(range(12)),
        1,
    )

    threads = [report["threads"] for report in reports]
    print(
        f"right {name}: threads {threads}"
        if is_correct
        else f"WRONG {name}: {reports}\n{result.stderr[-3000:]}",
        flush=True,
    )
    return is_correct


def main(binary: str, *names: str) -> None:
    with tempfile.TemporaryDirectory() as temp_dir:
        folder = pathlib.Path(temp_dir)
        for name, script in SCRIPTS.items():
            (folder / f"{name}.py").write_text(SCRIPT_PRELUDE + script)

        cluster = Cluster(binary, folder, "--dir", str(folder / "cluster"))
        with cluster.up("--workers=2", "--slots=1", stderr=subprocess.DEVNULL):
            results = [check_case(cluster, name) for name in names or CASES]
    sys.exit(not all(results))


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main(*sys.argv[1:]) if sys.argv[1:] else sys.exit(__doc__)
