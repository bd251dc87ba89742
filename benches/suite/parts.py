"""The measurements. Their sizes let all of them end within an hour on two cores."""

import re
import shlex
from dataclasses import dataclass


@dataclass(frozen=True)
class Part:
    name: str
    # The environment whose Python runs the script.
    python: str
    # A script of `benches` with its arguments. `{cluster}` is the program, `{kept}` a folder that
    # belongs to the results, and any other name in braces a folder of the cache.
    command: str
    # The further arguments of a real run, and those of a trial.
    real: str
    trial: str

    def words(self, is_trial: bool) -> list[str]:
        text = f"{self.command} {self.trial if is_trial else self.real}"
        return shlex.split(text.replace("{data}", "{trial-data}") if is_trial else text)

    def needs(self, is_trial: bool) -> list[str]:
        names = re.findall(r"\{(.*?)\}", " ".join(self.words(is_trial)))
        return [self.python, *(it for it in names if it not in ("cluster", "kept"))]


def pytorch(name: str, script: str, real: str, trial: str) -> Part:
    file, _, options = script.partition(" ")
    return Part(name, "pytorch", f"{file} {{cluster}} {{pytorch}} {options}", real, trial)


def algorithm(name: str, script: str, python: str = "tables", rounds: int = 3) -> Part:
    file, _, options = script.partition(" ")
    command = f"algorithms/{file} {{cluster}} --data {{data}} {options}"
    return Part(name, python, command, f"--rounds {rounds}", "--rounds 1")


ONCE = "--rounds 1 --steps 1"
# In the order of the document.
PARTS = [
    pytorch("gpt", "train.py --only gpt", "--steps 5", f"{ONCE} --shapes 1x2"),
    pytorch("digits", "train.py --only digits", "--rounds 5", f"{ONCE} --shapes 1x2"),
    pytorch("fashion", "train.py --only fashion", "", f"{ONCE} --shapes 2x1"),
    pytorch("sharded", "plans.py --only 'zero 3'", "--steps 4", ONCE),
    Part(
        "llama",
        "tables",
        "llama.py speed {cluster} {llama}/bin {gguf}/f32.gguf {gguf}/Q4_0.gguf {gguf}/Q4_K_M.gguf",
        "--rounds 3",
        "--quick",
    ),
    Part("lora", "pytorch", "lora.py {cluster}", "--steps 5", "--rounds 1 --steps 2"),
    pytorch("collectives", "collective.py --ops all_reduce,barrier", "", "--rounds 1 --ranks 2"),
    pytorch(
        "recovery", "recovery.py --peer-faults 1", "--faults 4", "--rounds 1 --faults 1 --batch 1"
    ),
    pytorch(
        "restarts",
        "own_recovery.py stall --only warm,run,spare --peer-faults 1",
        "--rounds 3 --faults 2",
        "--only warm,spare --rounds 1 --faults 1",
    ),
    pytorch("cost", "own_recovery.py cost", "--rounds 9", "--rounds 1 --batch 1"),
    pytorch(
        "goodput",
        "own_recovery.py goodput --only spare,torchft",
        "--faults 3",
        "--faults 1 --batch 1",
    ),
    pytorch("saves", "checkpoint.py --program", "--rounds 5", "--rounds 1"),
    pytorch("checkpoints", "checkpoint.py --alone", "", "--rounds 1"),
    Part(
        "serving",
        "tables",
        "serving.py {cluster}",
        "5 --seconds 3 --peers mosec FastAPI",
        "1 --seconds 1 --peers mosec FastAPI",
    ),
    Part("serverless", "tables", "cold_start.py {cluster}", "--rounds 5", "--rounds 1"),
    Part("transform", "tables", "transform.py --only-speed {cluster}", "500000 3", "4000 1"),
    Part(
        "automl",
        "automl",
        "automl.py {cluster} {automl-data} --keep {kept} --cores 1",
        "--seconds 30",
        "--seconds 20 --only attrition",
    ),
    algorithm("linear", "linear_learner.py"),
    algorithm("geometry", "geometry.py --peers faiss"),
    algorithm("factorization", "factorization_machines.py"),
    algorithm("forest", "randomcutforest.py", rounds=9),
    algorithm("text", "blazingtext.py --only debian-sections reviews"),
    algorithm("deepar", "deepar.py --only flights", "pytorch"),
    Part(
        "tuning",
        "pytorch",
        "tuning.py {cluster} --cache {pytorch}/searches",
        "--seeds 7",
        "--seeds 1 --trials 11 --functions mixed hartmann6",
    ),
    Part(
        "flows",
        "tables",
        "flows.py {data}/flights-3m.parquet {data}/airports.csv --only speed",
        "",
        "--rounds 1",
    ),
    Part(
        "drift",
        "evidently",
        "monitor_drift.py {data}/flights-3m.parquet --only speed",
        "",
        "--turns 1",
    ),
    pytorch("images", "data.py", "--rounds 3 --images 30000", "--rounds 1 --images 100"),
    Part(
        "features",
        "feast",
        "features.py {cluster} reads",
        "",
        "--records 100 --seconds 1 --rounds 1",
    ),
    Part(
        "joins",
        "feast",
        "feature_joins.py {cluster}",
        "",
        "--events 2000 --rows 200 --ids 50 --rounds 1",
    ),
    Part(
        "tracking",
        "mlflow",
        "tracking.py {cluster} --mlflow {mlflow}/bin/mlflow",
        "--runs 1000 --seconds 2",
        "--runs 10 --seconds 0.1 --rounds 1",
    ),
    Part("placements", "tables", "placements.py", "3", "1"),
    Part("steps", "tables", "pipeline.py {cluster}", "200", "3"),
    Part("trials", "tables", "trials.py {cluster}", "200 bayesian", "3 bayesian"),
    Part(
        "history",
        "tables",
        "history.py {cluster}",
        "--jobs 200000",
        "--jobs 1000 --repeats 1 --rounds 1",
    ),
    Part(
        "console",
        "tables",
        "console.py {cluster} --log-megabytes 1",
        "--rounds 5",
        "--rounds 1 --runs 500",
    ),
]
