"""Trains LDA: tries several random restarts on a sample, then continues the best one on all documents."""

from __future__ import annotations

import math
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy

from ..job import STOPPED_EXIT_CODE, Job
from ..topics import summary
from ..topics.counts import Corpus
from .model import TRAINING_ITERATIONS, Model

CHECKPOINT_SECONDS = 30
TRIAL_DOCUMENTS = 1000
TRIAL_PASSES = 10

job = Job(__package__)
job.check_channels()
if job.count > 1:
    sys.exit(f"found {job.count} instances, but lda supports only one")

corpus = Corpus(job)
settings = job.settings
parallel_map = ThreadPoolExecutor(job.threads).map
train = corpus.counts["train"]
count = settings["num_topics"]
file = job.checkpoints / "state.npz"
identity = job.identity(without=["max_iterations"])


def model_from_counts(expected_counts: numpy.ndarray) -> Model:
    """Builds a model from expected topic-word counts, smoothed so that no word has zero probability."""
    beta = (expected_counts + 1 / count).astype("float32")
    alpha = numpy.full(count, settings["alpha0"] / count, "float32")
    return Model(alpha, beta / beta.sum(axis=1, keepdims=True))


def run_restart(restart: int) -> tuple[float, Any]:
    sample = summary.sample_documents(train, TRIAL_DOCUMENTS)
    expected_counts = numpy.random.default_rng([job.seed, restart]).gamma(
        1, 1, (count, corpus.width)
    )
    for _ in range(TRIAL_PASSES):
        _, bound, expected_counts = model_from_counts(expected_counts).infer(
            sample, TRAINING_ITERATIONS // 2
        )
    return bound, expected_counts


state: dict[str, Any] = dict(numpy.load(file)) if file.exists() else {}
if state and (state["identity"] != identity or state["step"] > settings["max_iterations"]):
    job.log("the checkpoint has different data or settings, so training starts from scratch")
    state = {}

if state:
    job.log(f"continuing from the checkpoint of step {state['step']}")
else:
    best = max(parallel_map(run_restart, range(settings["max_restarts"])), key=lambda it: it[0])
    state = {"identity": identity, "step": 0, "expected": best[1], "bound": -math.inf, "gain": 1}

job.defer_stop()
saved = time.monotonic()
is_stopped = False
while state["step"] < settings["max_iterations"] and not state["gain"] < settings["tol"]:
    if (is_stopped := job.is_stopping()) or time.monotonic() - saved > CHECKPOINT_SECONDS:
        numpy.savez(job.checkpoints / "new.npz", **state)
        (job.checkpoints / "new.npz").replace(file)
        saved = time.monotonic()
    if is_stopped:
        job.log(f"stopped at step {state['step']}, checkpoint saved")
        break

    _, bound, expected_counts = model_from_counts(state["expected"]).infer(
        train, TRAINING_ITERATIONS, parallel_map
    )
    gain = (bound - state["bound"]) / max(-bound, 1e-9)
    state |= {
        "step": int(state["step"]) + 1,
        "expected": expected_counts,
        "bound": bound,
        "gain": gain,
    }
    job.report(state["step"], {"train:pwll": bound})

model = model_from_counts(state["expected"])
if "test" in corpus.counts and not is_stopped:
    tested = model.infer(corpus.counts["test"], each=parallel_map)
    job.report(int(state["step"]), {"test:pwll": tested.bound})

model.save(job.model)
corpus.save()
mixtures = model.infer(summary.sample_documents(train), TRAINING_ITERATIONS, parallel_map).mixtures
job.finish(summary.summarize_topics(corpus, model.beta, mixtures))
sys.exit(STOPPED_EXIT_CODE if is_stopped else 0)
