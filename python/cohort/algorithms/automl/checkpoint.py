"""Checkpoints finished trials, so that an interrupted job loses only the most recent ones."""

import json
from pathlib import Path

import numpy

from ...files import plain_reading_problem
from ..job import Job
from .ensemble import pack_arrays, unpack_arrays
from .search import Candidate, FitResult, Search

CHECKPOINT_FILE = "automl-checkpoint.npz"
# The attributes of `Search` (described there) that are saved under the key "plan". The names are part of the format.
SEARCH_STATE_ATTRIBUTES = ("compared", "rate", "cost", "most", "reserve")
# Checkpoints from before these settings existed must still match.
LATER_SETTINGS = ("positive", "weight", "known", "sum_values")


def describe_settings(job: Job) -> str:
    """Returns the part of a checkpoint's identity that does not depend on the data."""
    settings = {name: it for name, it in job.settings.items() if it or name not in LATER_SETTINGS}
    return f"{job.seed} {settings}"


def save(
    folder: Path, search: Search, identity: str, seconds: float, may_sample: bool = True
) -> None:
    """Saves the search atomically, up to its first unfinished trial.

    `identity` is the hash of the data and the settings, from `Job.identity`.
    """
    arrays = dict[str, object]()
    saved_candidates = []
    for candidate in search.candidates:
        if candidate.loss is None and not candidate.has_failed:
            break
        saved_candidates.append(vars(candidate) | {"fits": list(candidate.fits)})
        for fold, fit in candidate.fits.items():
            arrays |= {f"{candidate.trial} {fold} {key}": value for key, value in vars(fit).items()}

    state = {"identity": identity, "seconds": seconds, "candidates": saved_candidates}
    state["plan"] = {key: getattr(search, key) for key in SEARCH_STATE_ATTRIBUTES}
    state["may_sample"] = may_sample

    temp_path = folder / f"{CHECKPOINT_FILE}.part"
    temp_path.write_bytes(pack_arrays(state=json.dumps(state), **arrays))
    temp_path.replace(folder / CHECKPOINT_FILE)


def needs_whole_table(job: Job) -> bool:
    """Returns whether the job's search was started by a release that did not sample large tables."""
    path = job.checkpoints / CHECKPOINT_FILE
    if not path.exists():
        return False

    with numpy.load(path) as arrays:
        state = json.loads(str(arrays["state"]))
    has_same_settings = state["identity"].endswith(f" {describe_settings(job)}")
    return bool(has_same_settings and state["candidates"] and not state.get("may_sample"))


def began_with_plain_files(job: Job, folder: Path) -> bool:
    """Returns whether a stopped job has read a Delta or Iceberg folder, which it must not be refused now."""
    return (job.checkpoints / CHECKPOINT_FILE).exists() and bool(plain_reading_problem(folder))


def restore(folder: Path, search: Search, identity: str) -> float:
    """Restores the search and returns the seconds already spent. Returns 0 unless a checkpoint was saved with the
    same `identity`.
    """
    if not (folder / CHECKPOINT_FILE).exists():
        return 0

    arrays = unpack_arrays((folder / CHECKPOINT_FILE).read_bytes())
    state = json.loads(str(arrays["state"]))
    if state["identity"] != identity or not state["candidates"]:
        return 0

    vars(search).update(state["plan"])
    for fields in state["candidates"]:
        fits = {
            fold: FitResult(
                **{
                    key: arrays[f"{fields['trial']} {fold} {key}"]
                    for key in FitResult.__annotations__
                }
            )
            for fold in fields["fits"]
        }
        search.candidates.append(Candidate(**fields | {"fits": fits}))

    return float(state["seconds"])
