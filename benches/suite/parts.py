"""Lists the suite's parts, each of which is one benchmark."""

import re
import shlex
from dataclasses import dataclass


@dataclass(frozen=True)
class Part:
    name: str
    # The environment whose Python runs the script.
    python: str
    # A script in `benches` with its arguments. `{cluster}` is the binary, `{kept}` a folder that is retained with
    # the results, and any other placeholder a folder in the cache.
    command: str
    # Extra arguments for a full run and for a quick `--trial` run.
    real: str
    trial: str

    def words(self, is_trial: bool) -> list[str]:
        text = f"{self.command} {self.trial if is_trial else self.real}"
        return shlex.split(text.replace("{data}", "{trial-data}") if is_trial else text)

    def required_cache_entries(self, is_trial: bool) -> list[str]:
        names = re.findall(r"\{(.*?)\}", " ".join(self.words(is_trial)))
        return [self.python, *(it for it in names if it not in ("cluster", "kept"))]


def pytorch_part(name: str, script: str, full_arguments: str, trial_arguments: str) -> Part:
    file, _, options = script.partition(" ")
    return Part(
        name,
        "pytorch",
        f"{file} {{cluster}} {{pytorch}} {options}",
        full_arguments,
        trial_arguments,
    )


def algorithm_part(name: str, script: str, python: str = "tables", rounds: int = 3) -> Part:
    file, _, options = script.partition(" ")
    command = f"algorithms/{file} {{cluster}} --data {{data}} {options}"
    return Part(name, python, command, f"--rounds {rounds}", "--rounds 1")


SINGLE_STEP_FLAGS = "--rounds 1 --steps 1"
# Listed in the order in which they appear in the benchmark pages.
PARTS = [
    pytorch_part(
        "gpt", "train.py --only gpt", "--rounds 5 --steps 5", f"{SINGLE_STEP_FLAGS} --shapes 1x2"
    ),
    pytorch_part(
        "digits", "train.py --only digits", "--rounds 5", f"{SINGLE_STEP_FLAGS} --shapes 1x2"
    ),
    pytorch_part("fashion", "train.py --only fashion", "", f"{SINGLE_STEP_FLAGS} --shapes 2x1"),
    pytorch_part("sharded", "plans.py --only 'zero 3'", "--steps 4", SINGLE_STEP_FLAGS),
    pytorch_part(
        "links", "speed/links.py", "", f"{SINGLE_STEP_FLAGS} --loss-steps 2 --only bf16 loss"
    ),
    Part(
        "burn",
        "pytorch",
        "speed/burn.py {burn} speed --cluster {cluster}",
        "--steps 8",
        "--rounds 1 --steps 2",
    ),
    Part(
        "llama",
        "tables",
        "speed/llama.py speed {cluster} {llama}/bin {gguf}/f32.gguf {gguf}/Q4_0.gguf {gguf}/Q4_K_M.gguf",
        "--rounds 3",
        "--quick",
    ),
    Part("lora", "pytorch", "speed/lora.py {cluster}", "--steps 5", "--rounds 1 --steps 2"),
    pytorch_part(
        "collectives", "collective.py --ops all_reduce,barrier", "", "--rounds 1 --ranks 2"
    ),
    pytorch_part(
        "recovery", "recovery.py --peer-faults 1", "--faults 4", "--rounds 1 --faults 1 --batch 1"
    ),
    pytorch_part(
        "restarts",
        "speed/own_recovery.py stall --only warm,run,spare --peer-faults 1",
        "--rounds 3 --faults 2",
        "--only warm,spare --rounds 1 --faults 1",
    ),
    pytorch_part("cost", "speed/own_recovery.py cost", "--rounds 9", "--rounds 1 --batch 1"),
    pytorch_part(
        "goodput",
        "speed/own_recovery.py goodput --only spare,torchft",
        "--faults 3",
        "--faults 1 --batch 1",
    ),
    pytorch_part("shards", "speed/sharded_recovery.py kill", "", "--rounds 1 --batch 1"),
    pytorch_part("groups", "speed/sharded_recovery.py kill --groups", "", "--rounds 1 --batch 1"),
    pytorch_part("saves", "checkpoint.py --program", "--rounds 5", "--rounds 1"),
    pytorch_part("checkpoints", "checkpoint.py --alone", "", "--rounds 1"),
    Part(
        "serving",
        "tables",
        "serving.py {cluster}",
        "5 --seconds 3 --peers mosec FastAPI",
        "1 --seconds 1 --peers mosec FastAPI",
    ),
    Part("serverless", "tables", "speed/cold_start.py {cluster}", "--rounds 5", "--rounds 1"),
    Part("transform", "tables", "speed/transform.py --only-speed {cluster}", "500000 5", "4000 1"),
    Part(
        "signed",
        "feast",
        "speed/signed_requests.py {cluster}",
        "",
        "--rounds 1 --seconds 1 --records 100",
    ),
    Part(
        "s3",
        "feast",
        "speed/s3_server.py {cluster} --seaweedfs {seaweedfs}/bin",
        "",
        "--rounds 1 --seconds 1 --mib 1",
    ),
    Part(
        "automl",
        "automl",
        "speed/automl.py {cluster} {automl-data} --keep {kept} --cores 1",
        "--seconds 30",
        "--seconds 20 --only attrition",
    ),
    algorithm_part("linear", "linear_learner.py", rounds=5),
    algorithm_part("geometry", "geometry.py --peers faiss"),
    algorithm_part("factorization", "factorization_machines.py"),
    algorithm_part("forest", "randomcutforest.py", rounds=9),
    algorithm_part("text", "blazingtext.py --only debian-sections reviews"),
    algorithm_part("deepar", "deepar.py --only flights", "pytorch"),
    algorithm_part(
        "networks", "networks.py --only object2vec semantic-segmentation", "pytorch", rounds=5
    ),
    Part(
        "tuning",
        "pytorch",
        "speed/tuning.py {cluster} --cache {pytorch}/searches",
        "--seeds 7",
        "--seeds 1 --trials 11 --functions mixed hartmann6",
    ),
    Part(
        "flows",
        "tables",
        "speed/flows.py {data}/flights-3m.parquet {data}/airports.csv --only speed",
        "--rounds 5",
        "--rounds 1",
    ),
    Part(
        "drift",
        "evidently",
        "speed/monitor_drift.py {data}/flights-3m.parquet --only speed",
        "",
        "--turns 1",
    ),
    pytorch_part("images", "data.py", "--rounds 5 --images 30000", "--rounds 1 --images 100"),
    Part(
        "loaders",
        "loaders",
        "speed/streaming.py {cluster} peers --data tokens tars",
        "",
        "--rounds 1 --scale 0.1",
    ),
    Part(
        "spark",
        "engines",
        "speed/partitions.py {cluster} speed",
        "--gigabytes 1",
        "--rounds 1 --gigabytes 0.01",
    ),
    Part("engines", "engines", "speed/partitions.py {cluster} start", "", "--rounds 1"),
    Part(
        "features",
        "feast",
        "speed/features.py {cluster} reads",
        "--rounds 5 --seconds 3",
        "--records 100 --seconds 1 --rounds 1",
    ),
    Part(
        "joins",
        "feast",
        "speed/feature_joins.py {cluster}",
        "--rounds 5",
        "--events 2000 --rows 200 --ids 50 --rounds 1",
    ),
    Part(
        "tracking",
        "mlflow",
        "speed/tracking.py {cluster} --mlflow {mlflow}/bin/mlflow",
        "--runs 1000 --seconds 2",
        "--runs 10 --seconds 0.1 --rounds 1",
    ),
    Part("placements", "tables", "speed/placements.py", "3", "1"),
    Part("steps", "tables", "speed/pipeline.py {cluster}", "200", "3"),
    Part("trials", "tables", "speed/trials.py {cluster}", "200 bayesian", "3 bayesian"),
    Part(
        "history",
        "tables",
        "speed/history.py {cluster}",
        "--jobs 200000",
        "--jobs 1000 --repeats 1 --rounds 1",
    ),
    Part(
        "scale",
        "tables",
        "speed/scale.py {cluster} --only consoles deployment groups",
        "--jobs 200000 --rounds 5",
        "--jobs 10000 --workers 20 --consoles 20 --groups 100 --rounds 1 --seconds 2.5",
    ),
    Part(
        "console",
        "tables",
        "speed/console.py {cluster} --log-megabytes 1",
        "--rounds 5",
        "--rounds 1 --runs 500",
    ),
]
