"""Runs scripts for Lightning, accelerate and Hugging Face's Trainer on one and on two workers, and checks their results.

    python benches/frameworks.py CLUSTER [CASE...]

The Python that runs this needs torch, pytorch-lightning, accelerate and transformers. It is the active environment of
`cluster run`, but not of the workers. All processes must see each of the 12 rows once, and end with the same weights.
"""

import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time

START = """
import json, os, sys, torch
rows, seen = torch.arange(12.0).reshape(12, 1), []
def report(model):
    weights = [part.item() for part in model.parameters()]
    with open(os.path.join(sys.argv[1], f"{os.getpid()}.json"), "w") as file:
        json.dump({"rows": seen, "weights": weights, "threads": torch.get_num_threads()}, file)
class Line(torch.nn.Linear):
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
        self.line = Line(1, 1)
    def training_step(self, batch, number):
        return self.line(batch)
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
accelerator, model = accelerate.Accelerator(), Line(1, 1)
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
model = Line(1, 1)
arguments = transformers.TrainingArguments(sys.argv[1], num_train_epochs=1, per_device_train_batch_size=1, save_strategy="no")
transformers.Trainer(model, arguments, train_dataset=[{"x": row} for row in rows]).train()
report(model)
""",
}
# The ranks, the processes that train, and the command.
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


def check(cluster: list[str], folder: pathlib.Path, name: str) -> bool:
    ranks, processes, command = CASES[name]
    active = {"VIRTUAL_ENV": sys.prefix, "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}"}
    words = command.replace("OUT", "$CLUSTER_OUTPUT_DIR").split()
    run = [*cluster, "run", "--name", name, "--ranks", str(ranks), "--", *words]
    ran = subprocess.run(
        run, cwd=folder, env=os.environ | active, capture_output=True, text=True, check=False
    )
    subprocess.run(
        [*cluster, "download", name, "--output", str(folder / name)],
        capture_output=True,
        check=False,
    )
    reports = [json.loads(path.read_text()) for path in (folder / name).rglob("[0-9]*.json")]
    rows = sorted(row for report in reports for row in report["rows"])
    weights = {tuple(report["weights"]) for report in reports}
    is_right = (ran.returncode, len(reports), rows, len(weights)) == (
        0,
        processes,
        list(range(12)),
        1,
    )
    threads = [report["threads"] for report in reports]
    print(
        f"right {name}: threads {threads}"
        if is_right
        else f"WRONG {name}: {reports}\n{ran.stderr[-3000:]}",
        flush=True,
    )
    return is_right


def main(program: str, *names: str) -> None:
    with tempfile.TemporaryDirectory() as temporary:
        folder = pathlib.Path(temporary)
        for name, script in SCRIPTS.items():
            (folder / f"{name}.py").write_text(START + script)
        cluster = [os.path.abspath(program), "--dir", str(folder / "cluster")]
        up = [*cluster, "up", "--workers", "2", "--slots", "1", "--port", "0"]
        with subprocess.Popen(up, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as running:
            try:
                while subprocess.run(
                    [*cluster, "status"], capture_output=True, check=False
                ).returncode:
                    if running.poll() is not None:
                        sys.exit("the cluster does not start")
                    time.sleep(0.5)
                results = [check(cluster, folder, name) for name in names or CASES]
            finally:
                running.terminate()
    sys.exit(not all(results))


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main(*sys.argv[1:]) if sys.argv[1:] else sys.exit(__doc__)
