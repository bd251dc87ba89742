"""Trains: tries several random starts on a sample, and continues the best on all documents."""

from __future__ import annotations

import math
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy

from ..job import STOPPED, Job
from ..topics import summary
from ..topics.counts import Corpus
from .model import ROUGH, Model

CHECKPOINT_SECONDS = 30
TRIAL_DOCUMENTS, TRIAL_PASSES = 1000, 10

job = Job(__package__)
job.check_channels()
if job.count > 1:
    sys.exit(f"found {job.count} instances, but lda trains on one")
corpus, given, each = Corpus(job), job.settings, ThreadPoolExecutor(job.threads).map
train, count = corpus.counts["train"], given["num_topics"]
file, identity = job.checkpoints / "state.npz", job.identity(without=["max_iterations"])


def model_of(expected: Any) -> Model:
    """The prior leaves no word impossible."""
    beta = (expected + 1 / count).astype("float32")
    alpha = numpy.full(count, given["alpha0"] / count, "float32")
    return Model(alpha, beta / beta.sum(axis=1, keepdims=True))


def trial(number: int) -> tuple[float, Any]:
    some = summary.sample(train, TRIAL_DOCUMENTS)
    expected = numpy.random.default_rng([job.seed, number]).gamma(1, 1, (count, corpus.width))
    for _ in range(TRIAL_PASSES):
        _, bound, expected = model_of(expected).infer(some, ROUGH // 2)
    return bound, expected


state: dict[str, Any] = dict(numpy.load(file)) if file.exists() else {}
if state and (state["identity"] != identity or state["step"] > given["max_iterations"]):
    job.say("the checkpoint is of other data or settings, so training starts anew")
    state = {}
if state:
    job.say(f"continuing from the checkpoint of step {state['step']}")
else:
    best = max(each(trial, range(given["max_restarts"])), key=lambda it: it[0])
    state = {"identity": identity, "step": 0, "expected": best[1], "bound": -math.inf, "gain": 1}
job.defer_stop()
saved, is_stopped = time.monotonic(), False
while state["step"] < given["max_iterations"] and not state["gain"] < given["tol"]:
    if (is_stopped := job.is_stopping()) or time.monotonic() - saved > CHECKPOINT_SECONDS:
        numpy.savez(job.checkpoints / "new.npz", **state)
        (job.checkpoints / "new.npz").replace(file)
        saved = time.monotonic()
    if is_stopped:
        job.say(f"stopped at step {state['step']}, checkpoint saved")
        break
    _, bound, expected = model_of(state["expected"]).infer(train, ROUGH, each)
    gain = (bound - state["bound"]) / max(-bound, 1e-9)
    state |= {"step": int(state["step"]) + 1, "expected": expected, "bound": bound, "gain": gain}
    job.report(state["step"], {"train:pwll": bound})
model = model_of(state["expected"])
if "test" in corpus.counts and not is_stopped:
    tested = model.infer(corpus.counts["test"], each=each)
    job.report(int(state["step"]), {"test:pwll": tested.bound})
model.save(job.model)
corpus.save()
mixtures = model.infer(summary.sample(train), ROUGH, each).mixtures
job.finish(summary.describe(corpus, model.beta, mixtures))
sys.exit(STOPPED if is_stopped else 0)
