"""Queries a monitored endpoint for its input layout, its predictions and its features.

The features are the output of the model's flow, the steps that preprocess its input.
"""

import time
from collections.abc import Sequence
from contextlib import closing
from datetime import timedelta
from typing import Any

import numpy as np
from scipy import stats

from .. import iso
from ..files import InputError
from .answers import parse_numbers
from .api import SageMakerClient
from .job import Job, Json
from .predictor import Predictor
from .tables import Cell

Rows = Sequence[Sequence[Cell]]
# The time limit means that a slow model is probed with fewer rows.
TIME_LIMIT_SECONDS = 60
MAX_BATCH_ROWS = 500
NEIGHBOUR_COUNT = 10


def layout(job: Job) -> Json | None:
    """Returns the model's layout, which is empty if the model has none.

    Returns None if there is no endpoint or it is unreachable.
    """
    if (endpoint := job.get("watched_endpoint")) is None:
        return None
    with closing(SageMakerClient(job.settings, is_required=False)) as api:
        try:
            model_layout = api.layout(endpoint) or {}
        except InputError as error:
            job.note(f"The model's layout is not known: {error}")
            return None

    if (model_layout.get("answers") or {}).get("kind") == "forecast":
        raise InputError(
            "a monitor cannot watch a forecast, whose requests are histories that shift over time: "
            "retrain it on a schedule, and watch its test score"
        )
    return model_layout


def query_endpoint(
    job: Job, names: Sequence[str], rows: Rows, is_clean: bool, what: str
) -> list[Any]:
    """Returns the endpoint's output for as many leading rows as the time limit allows.

    `what` is "answers" (predictions) or "features". Endpoints neither capture nor count these requests.
    """
    endpoint = str(job.get("watched_endpoint"))
    deadline = time.monotonic() + TIME_LIMIT_SECONDS
    config = {"accept_type": "application/json"} if what == "features" else {}
    with closing(SageMakerClient(job.settings, is_required=False)) as api:
        predictor = Predictor(api, endpoint, config, names, is_clean)
        predictor.headers["x-cohort-probe"] = what

        # Send one row first, so a model that does not accept CSV fails only once.
        responses = predictor.ask(rows[:1])
        while len(responses) < len(rows) and time.monotonic() < deadline:
            responses += predictor.ask(
                rows[len(responses) : len(responses) + min(MAX_BATCH_ROWS, 20 * predictor.batch)]
            )
        return responses


def synthesize_rows(rows: Rows) -> Rows:
    """Creates similar but unseen rows by taking each value from a random nearest neighbour.

    A model is more confident on its training rows than on new rows. Using unseen rows keeps that difference from
    counting as drift.
    """
    ranks = []
    for values in zip(*rows, strict=True):
        parsed_values = [parse_numbers(it) if it else [-np.inf] for it in values]
        sort_keys = (
            [it[0] for it in parsed_values]
            if all(len(it) == 1 for it in parsed_values)
            else [it or "" for it in values]
        )
        ranks.append(stats.rankdata(np.unique(np.array(sort_keys, object), return_inverse=True)[1]))

    points = np.array(ranks).T
    # Squared distances, without a term that is constant in each row and cannot affect the order.
    distances = np.square(points).sum(1) - 2 * points @ points.T
    neighbours = np.argsort(distances, kind="stable")[:, :NEIGHBOUR_COUNT]

    neighbour_choices = np.random.default_rng(0).integers(neighbours.shape[1], size=points.shape)
    source_rows = np.take_along_axis(neighbours, neighbour_choices, 1)
    return [
        [rows[source_row][column_index] for column_index, source_row in enumerate(row)]
        for row in source_rows
    ]


def shift_date(cell: Cell, seconds: float, column: Json) -> Cell:
    """Adds `seconds` to a normalized date or timestamp."""
    try:
        shifted_date = iso.parse_datetime(cell or "") + timedelta(seconds=seconds)
    except (ValueError, OverflowError):
        return cell

    if date_format := column.get("written"):
        return shifted_date.strftime(date_format)
    return (
        shifted_date.date().isoformat()
        if (column.get("usual") or column["type"]) == "date"
        else shifted_date.isoformat(" ")
    )
