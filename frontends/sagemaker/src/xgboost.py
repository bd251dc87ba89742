"""The built-in algorithm of SageMaker's XGBoost images, by the library itself. The rows of replicated data are shared among
the instances, so that each row counts once. This file is `algorithms/xgboost/__main__.py` of `python/cohort`."""

import hashlib
import json
import os
import pickle
import re
import signal
import sys
import tarfile
import time

# Training looks for this signal after each round. A handler would interrupt the library's communication. Threads inherit the
# mask, so this comes before the imports that start them.
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

import numpy
import xgboost

from ... import boosting
from ...files import InputError
from ...serving import boosters
from ..job import Job
from ..partitioned.reader import IDENTITY_PREFIX, check_numbered_files, should_partition
from ..peers import Peers
from . import libsvm
from .data import Data, format_of, to_matrix, written_of
from .large_tables import PartitionedData

MODEL, CHECKPOINT = "xgboost-model", "xgboost-checkpoint"
CHECKPOINT_SECONDS = 30


def read(name, content_type, tables):
    """The rows of a channel that belong to this instance, as arguments of DMatrix."""
    channel = JOB.channels[name]
    if not (files := channel.files()):
        sys.exit(f"channel {name} has no data for instance {rank + 1}; ShardedByS3Key needs a file for each instance")
    kind = format_of(JOB, content_type, files)
    if re.search(r"label_size=(?!1\b)", content_type):
        sys.exit(f"content type {content_type}: label_size must be 1")
    if isinstance(tables, PartitionedData) and kind in ("libsvm", "csv", "parquet", "jsonlines", "json"):
        return tables.read(name, files, kind)
    if kind == "libsvm":
        try:
            found = libsvm.parse(b"\n".join(path.read_bytes() for path in files))
        except InputError as error:
            sys.exit(f"channel {name} {error}")
        found["label"] = tables.labels(name, found["label"], found["data"].shape[1])
    elif kind in ("csv", "parquet", "jsonlines", "json"):
        found = tables.table(name, files, kind)
    else:
        sys.exit(f"content type {content_type}: expected text/csv, text/libsvm, application/x-parquet or application/jsonlines")
    if count == 1 or channel.is_sharded:
        return found
    # The rows of a query stay together.
    groups = numpy.unique(found.get("qid", range(len(found["label"]))), return_inverse=True)[1]
    return {part: values[groups % count == rank] for part, values in found.items()}


def gather(value):
    """The values of all instances."""
    if count == 1:
        return [value]
    # The library numbers the instances in another order.
    return [value for _, value in sorted(xgboost.collective.broadcast((rank, value), root) for root in range(count))]


def identity(given):
    """A hash of what a checkpoint depends on: the training data, the model to start from, and all settings but `num_round`."""
    found = hashlib.sha256(json.dumps(given | {"num_round": 0}, sort_keys=True).encode())
    for path in sorted(path for name in ("train", "model") for path in (folder / "input/data" / name).rglob("*") if path.is_file()):
        with path.open("rb") as file:
            while chunk := file.read(1 << 20):
                found.update(chunk)
    return " ".join(sorted(set(gather(found.hexdigest()))))


def has_whole_table_checkpoint():
    """Whether there is a checkpoint from a run that read the tables whole."""
    job = checkpoint.exists() and xgboost.Booster(model_file=bytearray(checkpoint.read_bytes())).attr("job")
    return bool(job) and not job.startswith(IDENTITY_PREFIX)


def former_model(job, rounds):
    """The model from which training continues, if any, and how many rounds of this job it contains."""
    if job and checkpoint.exists():
        booster = xgboost.Booster(model_file=bytearray(checkpoint.read_bytes()))
        if booster.attr("job") == job and int(booster.attr("rounds")) <= rounds:
            print(f"continuing from the checkpoint after round {booster.attr('rounds')}")
            return booster, int(booster.attr("rounds"))
        print("the checkpoint has other data, other settings or more rounds: training starts from the beginning")
    channel = folder / "input/data/model"
    if not channel.exists():
        return None, 0
    files = [path for path in channel.rglob("*") if path.name in (MODEL, "model.tar.gz")]
    if len(files) != 1:
        sys.exit(f"the channel model must contain one model.tar.gz or {MODEL}, found {len(files)}")
    file = files[0].open("rb") if files[0].name == MODEL else tarfile.open(files[0]).extractfile(MODEL)
    content = file.read()
    boosters.accept_old_pickles()
    booster = pickle.loads(content) if content.startswith(pickle.PROTO) else xgboost.Booster(model_file=bytearray(content))
    # Else an endpoint would leave out the new rounds.
    booster.set_attr(best_iteration=None, best_score=None, best_ntree_limit=None)
    return booster, 0


def save(booster, to):
    if rank != 0:
        return
    part = to.with_suffix(".json")
    if to != checkpoint and "COHORT_PICKLES_MODEL" in os.environ:
        part.write_bytes(pickle.dumps(booster))
    else:
        booster.save_model(part)
    part.replace(to)


def custom(names, objective):
    """SageMaker's own metrics, which the library does not have."""
    from sklearn import metrics

    def measure(predictions, data):
        labels, predictions = map(numpy.concatenate, zip(*gather((data.get_label(), predictions))))
        if objective.startswith("multi:"):
            classes = predictions.argmax(axis=1) if predictions.ndim == 2 else predictions
        else:
            classes = predictions > (0 if objective == "binary:logitraw" else 0.5)
        scores = {
            "accuracy": lambda: metrics.accuracy_score(labels, classes),
            "balanced_accuracy": lambda: metrics.balanced_accuracy_score(labels, classes),
            "f1": lambda: metrics.f1_score(labels, classes, average="macro"),
            "f1_binary": lambda: metrics.f1_score(labels, classes),
            "f1_macro": lambda: metrics.f1_score(labels, classes, average="macro"),
            "precision": lambda: metrics.precision_score(labels, classes),
            "recall": lambda: metrics.recall_score(labels, classes),
            "mse": lambda: metrics.mean_squared_error(labels, predictions),
            "r2": lambda: metrics.r2_score(labels, predictions),
        }
        for name, score in (("precision", metrics.precision_score), ("recall", metrics.recall_score)):
            for mean in ("macro", "micro"):
                scores[f"{name}_{mean}"] = lambda score=score, mean=mean: score(labels, classes, average=mean)
        return [(name, scores[name]()) for name in names]

    return measure


def report(epoch, values, is_recorded=True):
    """Prints metrics as SageMaker does, and gives them to the cluster."""
    if rank == 0 and values:
        print(f"[{epoch}]" + "".join(f"#011{name}:{value:.5f}" for name, value in values.items()), flush=True)
        line = {"step": epoch + 1, **{name.replace("-", ":", 1): value for name, value in values.items()}}
        if is_recorded:
            with open(os.environ["CLUSTER_METRICS_FILE"], "a") as file:
                file.write(json.dumps(line) + "\n")


class Report(xgboost.callback.TrainingCallback):
    """Reports metrics, saves checkpoints, ends the training early and keeps the best model. Folds have no `job`."""

    def __init__(self, given, job, done, name):
        self.job, self.done, self.name, self.saved = job, done, name, time.monotonic()
        self.best = boosting.Best(int(given["early_stopping_rounds"])) if "early_stopping_rounds" in given else None
        self.watched = boosting.metrics_of(given)[-1:]
        # The other boosters change their earlier rounds.
        self.is_sliced = given.get("booster", "gbtree") == "gbtree"
        self.kept, self.values, self.last = None, {}, {}

    def keep(self, model, rounds):
        self.kept = rounds, model.num_boosted_rounds(), None if self.is_sliced else model.copy()

    def result(self, model):
        """The best model so far."""
        if not self.kept:
            return model
        rounds, length, copy = self.kept
        best = model[:length] if copy is None else copy
        best.set_attr(best_iteration=str(length - 1), best_score=str(self.best.score), rounds=str(rounds))
        return best

    def before_training(self, model):
        if self.best and self.done and model.attr("best_score"):
            self.best.score = float(model.attr("best_score"))
            self.keep(model[: int(model.attr("best_iteration")) + 1] if self.is_sliced else model, self.done)
        return model

    def after_iteration(self, model, epoch, evals_log):
        epoch += self.done
        self.last = last = {f"{data}-{name}": found[-1] for data, log in evals_log.items() for name, found in log.items()}
        report(epoch, last, is_recorded=bool(self.job))
        if not self.best:
            self.values = last
        else:
            log = list(evals_log.values())[-1]
            metric = next((name for name in log if name in self.watched), list(log)[-1])
            if self.best.improves(metric, log[metric][-1]):
                self.values = last
                self.keep(model, epoch + 1)
        is_stopped = any(gather(signal.SIGTERM in signal.sigpending()))
        if is_stopped or time.monotonic() - self.saved > CHECKPOINT_SECONDS:
            model.set_attr(rounds=str(epoch + 1))
            result = self.result(model)
            if self.job:
                result.set_attr(job=self.job)
                save(result, checkpoint)
            self.saved = time.monotonic()
        if is_stopped:
            save(result, folder / "model" / self.name)
            if not self.job and not JOB.is_requested and rank == 0:
                print("stopped before all folds were trained: there is no model", flush=True)
                for path in list(JOB.model.iterdir()):
                    path.unlink()
            gather("saved")
            # The job is not complete: if its host was taken away, it continues on another one.
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
            signal.raise_signal(signal.SIGTERM)
        return bool(self.best and self.best.is_over())

    def after_training(self, model):
        if self.kept and rank == 0:
            print(f"keeping the model of round [{self.kept[0] - 1}], whose metric is {self.best.score:.5f}", flush=True)
        return self.result(model)


def fit(given, data, types, former, job=None, done=0, name=MODEL):
    """Trains and saves a model. Returns it with its metrics, and those of the last round."""
    parameters = {name: value for name, value in given.items() if name not in boosting.OWN}
    # These apply only to `dart`, but newer versions of XGBoost would drop the trees of `gbtree` too.
    if given.get("booster") != "dart":
        for parameter in ("rate_drop", "skip_drop", "one_drop"):
            parameters.pop(parameter, None)
    metrics = boosting.metrics_of(given)
    own = [name for name in metrics if name in boosting.CUSTOM]
    if metrics:
        parameters["eval_metric"] = [name for name in metrics if name not in own]
    data = {name: to_matrix(rows, types) for name, rows in data.items()}
    callback = Report(given, job, done, name)
    booster = xgboost.train(
        parameters,
        data["train"],
        num_boost_round=int(given["num_round"]) - done,
        evals=[(rows, name) for name, rows in data.items()],
        custom_metric=custom(own, given.get("objective", "")) if own else None,
        verbose_eval=False,
        xgb_model=former,
        callbacks=[callback],
    )
    save(booster, folder / "model" / name)
    return booster, callback.values, callback.last


def cross_validate(given, data, tables, former):
    """Trains a model for each fold of all rows, and writes what each predicts for the rows that it has not seen."""
    from scipy import sparse

    parts = [data[name] for name in ("train", "validation") if name in data]
    if "qid" in parts[0] and len(parts) > 1:
        parts[1]["qid"] = parts[1]["qid"] - parts[1]["qid"].min() + parts[0]["qid"].max() + 1
    if any("weight" in part for part in parts):
        parts = [{"weight": numpy.ones(len(part["label"]))} | part for part in parts]
    join = lambda values: sparse.vstack(values, "csr") if sparse.issparse(values[0]) else numpy.concatenate(values)
    rows = {name: join([part[name] for part in parts]) for name in parts[0]}
    metrics, predictions, models, scores = [], [], [], []
    for number, places in enumerate(boosting.folds(rows, given)):
        seen, held = ({name: values[place] for name, values in rows.items()} for place in places)
        booster, values, _ = fit(given, {"train": seen, "validation": held}, tables.types(), former, name=f"{MODEL}-{number}")
        metrics.append(values)
        predictions.append((places[1], booster.predict(xgboost.DMatrix(held["data"], **tables.types()))))
        models.append(booster)
        scores.append(tables.predict([booster], held["data"]))
    table = numpy.concatenate(gather(boosting.held_out(rows["label"], predictions, given.get("objective", ""))))
    order = numpy.concatenate([places for places, _ in predictions]).argsort(kind="stable")
    scores = numpy.concatenate(scores)[order].reshape(len(rows["label"]), -1, *scores[0].shape[1:]).mean(axis=1)
    measured = [tables.measure("validation", rows, scores)]
    if "test" in data:
        measured.append(tables.measure("test", data["test"], tables.predict(models, data["test"]["data"])))
    if rank == 0:
        print(f"the mean metrics of {len(metrics)} folds:")
        (folder / "output/data").mkdir(parents=True, exist_ok=True)
        numpy.savetxt(folder / "output/data/predictions.csv", table, delimiter=",", fmt="%f")
    means = {name: float(numpy.mean([one[name] for one in metrics])) for name in metrics[0]}
    report(int(given["num_round"]), means, is_recorded=False)
    tables.finish(int(given["num_round"]) + 1, means, models, measured)


def train_one(given, data, tables, former, job, done):
    """Trains one model, and draws its errors."""
    booster, values, last = fit(given, data, tables.types(), former, job, done)
    is_early = "early_stopping_rounds" in given
    if is_early and not JOB.is_requested:
        report(int(given["num_round"]), values, is_recorded=False)
    names = [[name for name in data if name != "test"][-1], *data.keys() & {"test"}]
    measured = [tables.evaluate(name, data[name], booster) for name in names]
    # A search compares the models that are kept. In SageMaker's API, the final metrics of the training are those of its last round.
    last = {name: value for name, value in last.items() if JOB.is_requested and not name.startswith("test-")}
    tables.finish(int(given["num_round"]) + is_early, values | last, [booster], measured)


def choose_device(given, tables):
    """Moves the training to the GPUs if all instances can use one, and otherwise says why a GPU stays unused."""
    if not JOB.gpus:
        obstacle = "an instance has no GPU"
    elif JOB.is_requested:
        obstacle = "SageMaker's image uses a GPU only with tree_method gpu_hist"
    elif setting := boosting.setting_that_needs_cpu(given):
        obstacle = f"the job sets {setting}"
    elif tables.has_external_matrix:
        obstacle = "a table needs external memory"
    else:
        obstacle = None if xgboost.build_info()["USE_CUDA"] else "a host does not support CUDA 13"
    if not (obstacle := next(filter(None, gather(obstacle)), None)):
        given["device"] = f"cuda:{JOB.gpu_index}"
    if JOB.gpus:
        JOB.log(f"training on the CPU, because {obstacle}" if obstacle else "training on the GPU")


def train():
    written = written_of(JOB)
    try:
        given = boosting.check(written)
    except ValueError as error:
        sys.exit(str(error))
    for name in sorted(given.keys() & boosting.LIBRARY) if JOB.is_requested else ():
        print(f"SageMaker's image would refuse the hyperparameter {name}; here it is passed to the library")
    if boosting.asks_for_gpu(given):
        if not JOB.gpus:
            print("the hyperparameters ask for a GPU, but this instance has none: training on the processor, with hist")
            given |= {"tree_method": "hist", "device": "cpu", "predictor": "auto", "sampling_method": "uniform"}
        else:
            given |= {"tree_method": "gpu_hist"} if xgboost.__version__.startswith("1.") else {"tree_method": "hist", "device": f"cuda:{JOB.gpu_index}"}
    channels = JOB.channels
    if "train" not in channels:
        sys.exit("the channel train is missing")
    # Validation comes last, because it is what stops the training.
    names = sorted(channels.keys() - {"model", "code"}, key=lambda name: (name == "validation", name != "train", name))
    is_partitioned = should_partition(JOB, given.get("data_loading"), gather, has_whole_table_checkpoint)
    check_numbered_files(JOB, gather, is_partitioned)
    tables = (PartitionedData if is_partitioned else Data)(JOB, given, gather)
    data = {name: read(name, channels[name].content_type or channels["train"].content_type, tables) for name in names}
    has_folds = "_kfold" in given
    if "validation" not in names and not has_folds and "early_stopping_rounds" in given:
        # SageMaker's API has always watched the last channel, whatever its name.
        if JOB.is_requested and len(names) > 1:
            print(f"warning: there is no channel validation, so {names[-1]} stops the training early, and its metrics are too good")
        else:
            del given["early_stopping_rounds"]
            print("early_stopping_rounds has no effect, because there is no channel validation")
    written = {name: value for name, value in written.items() if name != "data_loading"}
    job = saved_job = None
    if not has_folds:
        if not is_partitioned or gather(rank == 0 and has_whole_table_checkpoint())[0]:
            saved_job = identity(written | ({"changes": tables.reader.changes} if tables.reader.changes else {}))
        job = tables.identity(written) if is_partitioned else saved_job
    former, done = gather(former_model(saved_job or job, int(given["num_round"])) if rank == 0 else None)[0]
    # Files of libsvm can leave out the last columns.
    width = max(gather(max(rows["data"].shape[1] for rows in data.values())))
    width = width if former is None else max(width, former.num_features())
    for name, rows in () if is_partitioned else data.items():
        if not isinstance(rows["data"], numpy.ndarray):
            rows["data"].resize(len(rows["label"]), width)
        elif rows["data"].shape[1] != width:
            sys.exit(f"channel {name} has {rows['data'].shape[1]} features, expected {width}")
    tables.settle(width)
    try:
        if is_partitioned:
            tables.build_matrices(data, width, former)
        if not boosting.asks_for_gpu(given):
            choose_device(given, tables)
        cross_validate(given, data, tables, former) if has_folds else train_one(given, data, tables, former, job, done)
    except xgboost.core.XGBoostError as error:
        # The reason of the failure is the last line, which would be one of the library's stack.
        sys.exit("XGBoost: " + " ".join(str(error).split("Stack trace:")[0].split()))


JOB = Job(__package__, is_checked=False)
folder = JOB.base
checkpoint = folder / "checkpoints" / CHECKPOINT
rank, count = JOB.rank, JOB.count
if count == 1:
    train()
else:
    from xgboost.tracker import RabitTracker

    host, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    is_new = tuple(map(int, xgboost.__version__.split(".")[:2])) >= (2, 1)
    if rank == 0:
        tracker = RabitTracker(host_ip=host, n_workers=count, port=port)
        tracker.start(*([] if is_new else [count]))
    if xgboost.__version__.startswith("2.1."):
        # This version's tracker ignores `port`, and listens on a random one.
        tracker_port = tracker.worker_args()["dmlc_tracker_port"] if rank == 0 else None
        port = Peers(rank, count).gather(tracker_port)[0]
    names = ["dmlc_tracker_uri", "dmlc_tracker_port"]
    arguments = dict(zip(names if is_new else map(str.upper, names), (host, port)))
    with xgboost.collective.CommunicatorContext(**arguments):
        train()
