"""Lets training continue after an interruption. A checkpoint is `xgboost-checkpoint.ROUND`."""

from __future__ import annotations

import os
import pathlib
from typing import Any

import xgboost

CHECKPOINT_FILENAME = "xgboost-checkpoint"


def _checkpoints(folder: str) -> list[tuple[int, pathlib.Path]]:
    found = pathlib.Path(folder).glob(f"{CHECKPOINT_FILENAME}.*")
    return sorted((int(path.suffix[1:]), path) for path in found if path.suffix[1:].isdecimal())


def load_checkpoint(checkpoint_dir: str | None, max_try: int = 5) -> tuple[str | None, int]:
    """The path of the newest checkpoint, and how many rounds it contains."""
    if not checkpoint_dir or not (found := _checkpoints(checkpoint_dir)):
        return None, 0
    return str(found[-1][1]), found[-1][0] + 1


class SaveCheckpointCallBack(xgboost.callback.TrainingCallback):  # type: ignore[misc]
    """Saves each round, and keeps the newest `max_to_keep`."""

    def __init__(
        self,
        checkpoint_dir: str,
        start_iteration: int = 0,
        max_to_keep: int = 5,
        num_round: int | None = None,
        rank: int = 0,
        iteration: int = 0,
        end_iteration: int | None = None,
    ) -> None:
        self.folder, self.next, self.kept = checkpoint_dir, start_iteration, max(max_to_keep, 1)
        self.rank = rank
        os.makedirs(checkpoint_dir, exist_ok=True)

    def after_iteration(self, model: Any, epoch: int, evals_log: Any) -> bool:
        # Every instance saves, because all must continue from the same round.
        if self.rank == 0:
            unfinished = pathlib.Path(self.folder, f".{os.getpid()}.json")
            model.save_model(unfinished)
            unfinished.replace(unfinished.with_name(f"{CHECKPOINT_FILENAME}.{self.next}"))
            for number, path in _checkpoints(self.folder):
                if number <= self.next - self.kept:
                    path.unlink(missing_ok=True)
        self.next += 1
        return False


class PrintCheckpoint(xgboost.callback.EvaluationMonitor):  # type: ignore[misc]
    """Prints the metrics with the number of the round in the whole job."""

    def __init__(
        self,
        end_iteration: int | None = None,
        iteration: int = 0,
        rank: int = 0,
        period: int = 1,
        show_stdv: bool = True,
        start_iteration: int = 0,
    ) -> None:
        super().__init__(rank, period, show_stdv)
        self.start = start_iteration

    def after_iteration(self, model: Any, epoch: int, evals_log: Any) -> bool:
        return bool(super().after_iteration(model, epoch + self.start, evals_log))


save_checkpoint = SaveCheckpoint = SaveCheckpointCallBack
print_checkpointed_evaluation = PrintCheckpoint


def train(train_args: dict[str, Any], checkpoint_dir: str) -> xgboost.Booster:
    """`xgboost.train(**train_args)`, from the newest checkpoint on."""
    path, done = load_checkpoint(checkpoint_dir)
    own = [PrintCheckpoint(start_iteration=done), SaveCheckpointCallBack(checkpoint_dir, done)]
    changed = {
        "num_boost_round": max(train_args.get("num_boost_round", 10) - done, 0),
        "callbacks": [*(train_args.get("callbacks") or []), *own],
        "verbose_eval": False,
    }
    if path:
        print(f"continuing from {path}")
        changed["xgb_model"] = path
    return xgboost.train(**(train_args | changed))
