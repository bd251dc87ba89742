"""Resumes training after an interruption. Checkpoints are named `xgboost-checkpoint.ROUND`."""

from __future__ import annotations

import os
import pathlib
from typing import Any

import xgboost

CHECKPOINT_FILENAME = "xgboost-checkpoint"


def _list_checkpoints(folder: str) -> list[tuple[int, pathlib.Path]]:
    paths = pathlib.Path(folder).glob(f"{CHECKPOINT_FILENAME}.*")
    return sorted((int(path.suffix[1:]), path) for path in paths if path.suffix[1:].isdecimal())


def load_checkpoint(checkpoint_dir: str | None, max_try: int = 5) -> tuple[str | None, int]:
    """Returns the path of the newest checkpoint and the number of rounds it contains."""
    if not checkpoint_dir or not (checkpoints := _list_checkpoints(checkpoint_dir)):
        return None, 0
    return str(checkpoints[-1][1]), checkpoints[-1][0] + 1


class SaveCheckpointCallBack(xgboost.callback.TrainingCallback):  # type: ignore[misc]
    """Saves a checkpoint after each round, retaining the newest `max_to_keep`."""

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
        self.folder = checkpoint_dir
        self.next = start_iteration
        self.kept = max(max_to_keep, 1)
        self.rank = rank
        os.makedirs(checkpoint_dir, exist_ok=True)

    def after_iteration(
        self, model: xgboost.Booster, epoch: int, evals_log: dict[str, dict[str, list[Any]]]
    ) -> bool:
        # `rank` defaults to 0, so by default every instance saves. That lets all instances resume from the same
        # round.
        if self.rank == 0:
            temporary_path = pathlib.Path(self.folder, f".{os.getpid()}.json")
            model.save_model(temporary_path)
            temporary_path.replace(temporary_path.with_name(f"{CHECKPOINT_FILENAME}.{self.next}"))
            for round_number, path in _list_checkpoints(self.folder):
                if round_number <= self.next - self.kept:
                    path.unlink(missing_ok=True)

        self.next += 1
        return False


class PrintCheckpoint(xgboost.callback.EvaluationMonitor):  # type: ignore[misc]
    """Prints metrics with round numbers that continue across restarts."""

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

    def after_iteration(
        self, model: xgboost.Booster, epoch: int, evals_log: dict[str, dict[str, list[Any]]]
    ) -> bool:
        return bool(super().after_iteration(model, epoch + self.start, evals_log))


save_checkpoint = SaveCheckpoint = SaveCheckpointCallBack
print_checkpointed_evaluation = PrintCheckpoint


def train(train_args: dict[str, Any], checkpoint_dir: str) -> xgboost.Booster:
    """Calls `xgboost.train(**train_args)`, resuming from the newest checkpoint."""
    path, completed_rounds = load_checkpoint(checkpoint_dir)
    checkpoint_callbacks = [
        PrintCheckpoint(start_iteration=completed_rounds),
        SaveCheckpointCallBack(checkpoint_dir, completed_rounds),
    ]
    overrides = {
        "num_boost_round": max(train_args.get("num_boost_round", 10) - completed_rounds, 0),
        "callbacks": [*(train_args.get("callbacks") or []), *checkpoint_callbacks],
        "verbose_eval": False,
    }

    if path:
        print(f"continuing from {path}")
        overrides["xgb_model"] = path
    return xgboost.train(**(train_args | overrides))
