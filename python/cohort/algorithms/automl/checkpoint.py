"""Saves the finished trials, so that a job that is interrupted loses only the latest ones."""

import json
from pathlib import Path

from .ensemble import packed, unpacked
from .search import Candidate, Fit, Search

FILE = "automl-checkpoint.npz"
PLAN = ("compared", "rate", "cost", "most", "reserve")


def save(folder: Path, search: Search, identity: str, seconds: float) -> None:
    """`seconds`: those that the job has used."""
    arrays, listed = dict[str, object](), []
    for candidate in search.candidates:
        if candidate.loss is None and not candidate.has_failed:
            break
        listed.append(vars(candidate) | {"fits": list(candidate.fits)})
        for fold, fit in candidate.fits.items():
            arrays |= {f"{candidate.trial} {fold} {key}": it for key, it in vars(fit).items()}
    state = {"identity": identity, "seconds": seconds, "candidates": listed}
    state["plan"] = {key: getattr(search, key) for key in PLAN}
    part = folder / f"{FILE}.part"
    part.write_bytes(packed(state=json.dumps(state), **arrays))
    part.replace(folder / FILE)


def restore(folder: Path, search: Search, identity: str) -> float:
    """Returns the seconds that were used; 0 without a checkpoint of the same training."""
    if not (folder / FILE).exists():
        return 0
    arrays = unpacked((folder / FILE).read_bytes())
    state = json.loads(str(arrays["state"]))
    if state["identity"] != identity or not state["candidates"]:
        return 0
    vars(search).update(state["plan"])
    for keys in state["candidates"]:
        fits = {
            fold: Fit(
                **{key: arrays[f"{keys['trial']} {fold} {key}"] for key in Fit.__annotations__}
            )
            for fold in keys["fits"]
        }
        search.candidates.append(Candidate(**keys | {"fits": fits}))
    return float(state["seconds"])
