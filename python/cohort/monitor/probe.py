"""Asks a watched endpoint for its layout, its answers, and the features of its flow."""

import time
from collections.abc import Sequence
from contextlib import closing
from datetime import timedelta
from typing import Any

import numpy as np
from scipy import stats

from .. import iso
from ..files import Refusal
from .answers import numbers
from .api import Api
from .job import Job, Json
from .predictor import Predictor
from .tables import Cell

Rows = Sequence[Sequence[Cell]]
# A slow model is asked about fewer rows.
SECONDS = 60
ROWS_AT_ONCE = 500
NEIGHBOURS = 10


def layout(job: Job) -> Json | None:
    """Empty if the model has none. None if there is no endpoint, or it cannot be reached."""
    if (endpoint := job.get("watched_endpoint")) is None:
        return None
    with closing(Api(job.settings, is_patient=False)) as api:
        try:
            found = api.layout(endpoint) or {}
        except Refusal as error:
            job.note(f"The model's layout is not known: {error}")
            return None
    if (found.get("answers") or {}).get("kind") == "forecast":
        raise Refusal(
            "a monitor cannot watch a forecast, whose requests are histories that move on in time: "
            "train it again on a schedule, and watch its test score"
        )
    return found


def ask(job: Job, names: Sequence[str], rows: Rows, is_clean: bool, what: str) -> list[Any]:
    """The `answers` or the `features` for the first rows.

    No endpoint captures or counts these requests.
    """
    endpoint, end = str(job.get("watched_endpoint")), time.monotonic() + SECONDS
    config = {"accept_type": "application/json"} if what == "features" else {}
    with closing(Api(job.settings, is_patient=False)) as api:
        model = Predictor(api, endpoint, config, names, is_clean)
        model.headers["x-cohort-probe"] = what
        # A model that takes no CSV fails only once.
        found = model.ask(rows[:1])
        while len(found) < len(rows) and time.monotonic() < end:
            found += model.ask(rows[len(found) : len(found) + min(ROWS_AT_ONCE, 20 * model.batch)])
        return found


def mixed(rows: Rows) -> Rows:
    """Rows like these that no model has seen: each value is that of one of the nearest rows.

    A model is surer of the rows of its training than of new ones, which is no drift.
    """
    ranks = []
    for values in zip(*rows, strict=True):
        parsed = [numbers(it) if it else [-np.inf] for it in values]
        keys = (
            [it[0] for it in parsed]
            if all(len(it) == 1 for it in parsed)
            else [it or "" for it in values]
        )
        ranks.append(stats.rankdata(np.unique(np.array(keys, object), return_inverse=True)[1]))
    points = np.array(ranks).T
    distances = np.square(points).sum(1) - 2 * points @ points.T
    nearest = np.argsort(distances, kind="stable")[:, :NEIGHBOURS]
    drawn = np.random.default_rng(0).integers(nearest.shape[1], size=points.shape)
    donors = np.take_along_axis(nearest, drawn, 1)
    return [[rows[donor][at] for at, donor in enumerate(row)] for row in donors]


def moved(cell: Cell, seconds: float, column: Json) -> Cell:
    """A clean date or time, so much later."""
    try:
        later = iso.moment(cell or "") + timedelta(seconds=seconds)
    except (ValueError, OverflowError):
        return cell
    if form := column.get("written"):
        return later.strftime(form)
    return (
        later.date().isoformat()
        if (column.get("usual") or column["type"]) == "date"
        else later.isoformat(" ")
    )
