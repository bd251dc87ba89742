#!/usr/bin/env python
"""SageMaker's built-in algorithm image-classification, by the algorithm of the same name in Cohort. It trains on this host,
in a cluster of its own."""

import json
import math
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile

# Hyperparameters that have another name here.
NAMES = {"learning_rate": "learning_rate", "momentum": "momentum", "weight_decay": "weight_decay"}
NAMES |= {"beta_1": "beta1", "beta_2": "beta2", "eps": "epsilon"}
OPTIMIZERS = {"sgd": "sgd", "adam": "adamw"}
# Those that are used below, and those that only say what the data are.
USED = {*NAMES, "optimizer", "epochs", "mini_batch_size", "num_classes", "num_layers", "image_shape", "augmentation_type"}
USED |= {"num_training_samples", "resize", "multi_label", "use_pretrained_model"}
LANES_MAX = 8
# After so long, the training is interrupted to save it.
PART = "5m"


def images(folder, lists):
    """The files and labels in .lst files: lines with a number, a label and a path, separated by tabs."""
    found = []
    for path in sorted(path for path in lists.rglob("*") if path.is_file()):
        for number, line in enumerate(path.read_text().splitlines(), 1):
            cells = line.split("\t")
            if not line.strip():
                continue
            try:
                _, label, name = cells
                label = int(float(label))
            except ValueError:
                sys.exit(f"{path.name}, line {number}: expected a number, one label and a path, separated by tabs: {line!r}")
            if not (folder / name.strip()).is_file():
                sys.exit(f"{path.name}, line {number}: the channel {folder.name} has no file {name.strip()}")
            found.append((label, folder / name.strip()))
    return found


def arrange(found, to):
    """Makes a folder of links for each class."""
    for number, (label, path) in enumerate(found):
        (to / str(label)).mkdir(parents=True, exist_ok=True)
        (to / str(label) / f"{number:09}{path.suffix}").symlink_to(path.resolve())


def settings(given):
    """The hyperparameters of Cohort's algorithm."""
    for name in ("multi_label", "use_pretrained_model"):
        if given.get(name, "0") != "0":
            sys.exit(f"{name} = {given[name]} is not available here, only 0")
    optimizer = given.get("optimizer", "sgd")
    if optimizer not in OPTIMIZERS:
        sys.exit(f"the optimizer {optimizer} is not available here: use {' or '.join(OPTIMIZERS)}")
    wanted = {"optimizer": OPTIMIZERS[optimizer], "learning_rate": 0.1, "weight_decay": 0.0001, "schedule": "constant"}
    wanted |= {own: float(given[name]) for name, own in NAMES.items() if name in given}
    size = max(map(int, given["image_shape"].split(",")[1:])) if "image_shape" in given else 0
    if size:
        wanted["image_size"] = size
    if "num_layers" in given:
        # As in its residual networks, which have one more stage for large images. Each block has two layers.
        wanted["stages"] = 3 if 0 < size <= 32 else 4
        wanted["blocks"] = max(1, (int(given["num_layers"]) - 2) // (2 * wanted["stages"]))
    if "augmentation_type" in given:
        wanted |= {"augment": True, "flip": True}
    unused = sorted(given.keys() - USED)
    if unused:
        print(f"these hyperparameters have no effect here: {', '.join(unused)}")
    return wanted


def main():
    folder = pathlib.Path(os.environ["SAGEMAKER_BASE_DIR"])
    given = json.loads((folder / "input/config/hyperparameters.json").read_text())
    channels = json.loads((folder / "input/config/inputdataconfig.json").read_text())
    if os.environ["WORLD_SIZE"] != "1":
        sys.exit("image-classification trains on one instance here: set InstanceCount to 1")
    if os.environ["SM_NUM_GPUS"] != "0":
        print("image-classification trains on the processor here: the GPUs of this instance are not used")
    if "model" in channels:
        sys.exit("image-classification cannot start from a trained model here: leave out the channel model")
    if "num_classes" not in given:
        sys.exit("the hyperparameter num_classes is missing")
    for name in ("train", "train_lst"):
        kind = channels.get("train", {}).get("ContentType", "")
        if name not in channels or "recordio" in kind:
            sys.exit(
                f"the channel {name} is missing, or its content type is RecordIO: expected images with the content type "
                "application/x-image in the channel train and a .lst file in the channel train_lst, and the same for validation"
            )
    classes, batch = int(given["num_classes"]), int(given.get("mini_batch_size", 32))
    # If this host is lost, the next one continues from here, in a folder with the same path. Another job with the same
    # address for checkpoints must not continue: it can have other data and hyperparameters.
    state = pathlib.Path(os.environ["CLUSTER_CHECKPOINT_DIR"]) / f"{os.environ['TRAINING_JOB_NAME']}.tar"
    work, data = restore(state), {}
    try:
        for name in ("train", "validation"):
            if name in channels and f"{name}_lst" in channels:
                found = images(folder / "input/data" / name, folder / "input/data" / f"{name}_lst")
                arrange(found, work / name)
                data[name] = {label for label, _ in found}
                steps = math.ceil(len(found) / batch) if name == "train" else steps
        if data["train"] != set(range(classes)):
            sys.exit(f"num_classes = {classes}, but the labels in train_lst are {sorted(data['train'])}")
        lanes = math.gcd(batch, LANES_MAX)
        job = {
            "name": "image-classification",
            "algorithm": "image-classification",
            "channels": {name: {"uri": f"file://{work / name}", "content_type": "image/*"} for name in data},
            "hyperparameters": settings(given),
            "batch": {"global": batch, "lanes": lanes},
            "resources": {"ranks": min(lanes, len(os.sched_getaffinity(0)))},
            "evaluate": {"every_steps": steps},
            "stop": {"max_epochs": int(given.get("epochs", 30)), "max_time": PART},
        }
        # JSON is also how TOML writes numbers, texts and, here, tables.
        lines = [f"{name} = {toml(value)}" for name, value in job.items()]
        (work / "job.toml").write_text("\n".join(lines))
        program = [os.environ["COHORT_PROGRAM"], "--dir", work / "cluster", "--json"]
        resume = [*program, "resume", job["name"], "--local"]
        command = resume if state.exists() else [*program, "submit", "--local", work / "job.toml"]
        # If the job is stopped, the cluster gets this signal, too, and saves a checkpoint.
        stopped = []
        signal.signal(signal.SIGTERM, lambda *_: stopped.append(True))
        while (last := follow(command, steps)).get("state") == "stopped" and not stopped:
            save(work / "cluster", state)
            command = resume
        if stopped and (saved := last.get("checkpoint")):
            # After its last step, a job writes its model.
            last = follow([*resume, "--set", f"stop.max_steps={saved + 1}"], steps)
        if last.get("state") != "succeeded":
            sys.exit(last.get("reason") or "the training has failed")
        weights = pathlib.Path(last["model"])
        shutil.copy(weights, folder / "model")
        model = json.loads(weights.with_name("model.json").read_text())
        # Its answers are those of SageMaker's algorithm.
        (folder / "model/model.json").write_text(json.dumps(model | {"answers_with_list": True}))
    finally:
        shutil.rmtree(work)


def toml(value):
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{name} = {toml(one)}" for name, one in value.items()) + " }"
    return json.dumps(value)


def save(folder, to):
    """Replaces an archive by one of a folder, at once."""
    new = to.with_suffix(".new")
    with tarfile.open(new, "w") as archive:
        archive.add(folder)
    new.replace(to)


def restore(saved):
    """Returns the folder that contains what was saved, or an empty one."""
    if not saved.exists():
        return pathlib.Path(tempfile.mkdtemp())
    with tarfile.open(saved) as archive:
        work = pathlib.Path("/", archive.getnames()[0]).parent
        shutil.rmtree(work, ignore_errors=True)
        archive.extractall("/", filter="tar")
    return work


def follow(command, steps):
    """Trains, prints metrics as SageMaker does, and gives them to the cluster. Returns the last line, with the last checkpoint."""
    event, saved = {}, None
    errors = tempfile.TemporaryFile("w+")
    with errors, subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors, text=True) as process:
        for line in process.stdout:
            event = json.loads(line)
            if event.get("event") == "checkpoint":
                saved = event["step"]
            if event.get("event") != "evaluation":
                continue
            for name, value in event["metrics"].items():
                print(f"Epoch[{event['step'] // steps - 1}] {name.replace(':', '-').capitalize()}={value:.6f}", flush=True)
            with open(os.environ["CLUSTER_METRICS_FILE"], "a") as file:
                file.write(json.dumps({"step": event["step"], **event["metrics"]}) + "\n")
        process.wait()
        errors.seek(0)
        if event.get("state") != "stopped":
            sys.stderr.write(errors.read())
    return event | {"checkpoint": saved}


main()
