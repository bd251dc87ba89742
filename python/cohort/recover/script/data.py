"""Tracks the script's own loaders, samplers, datasets and collators.

Their state is kept apart from the rest, because resuming in mid-epoch rewinds it to the start of the epoch.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch

from ..order import parts
from .graph import MAX_INITIAL_ITEMS, TOO_LARGE, Key
from .holders import FRAMEWORKS, SelectedAttributes, package_of
from .tracker import StateTracker, Values
from .values import ABSENT


class DataState:
    def __init__(self) -> None:
        self._parts: list[Any] = []
        self._tracker: StateTracker | None = None
        self._put_values: Values = {}

    def follow(self, loaders: list[Any]) -> None:
        previous_parts = self._parts
        self._parts = parts(loaders)
        if self._tracker is None:
            self._tracker = StateTracker(
                self._roots, torch.nn.Module(), is_ignored=_is_trained, max_items=MAX_INITIAL_ITEMS
            )
        elif list(map(id, previous_parts)) != list(map(id, self._parts)):
            self._tracker.follow_new_roots()

    def _roots(self) -> Iterator[tuple[str, Any]]:
        for part in self._parts:
            name = type(part).__name__
            if package_of(type(part)) == "torch":
                yield name, SelectedAttributes(part, ["weights", "indices", "datasets"])
            else:
                yield name, part

            # The Trainer wraps the script's collator to remove columns.
            collator = getattr(part, "__dict__", {}).get("collate_fn")
            yield "collator", getattr(collator, "data_collator", collator)

    def covers(self, value: object) -> bool:
        return isinstance(value, torch.utils.data.Dataset) or any(value is it for it in self._parts)

    @property
    def lost(self) -> dict[Key, str]:
        return self._tracker.lost if self._tracker else {}

    def restored_guards(self) -> set[Key]:
        return self._tracker.restored_guards() if self._tracker else set()

    def capture(self) -> Values:
        if self._tracker is None:
            return {}

        self._tracker.capture()
        for key in self._tracker.changed_tensors():
            self._tracker.abandon(key, TOO_LARGE)
        return self._tracker.values()

    def put(self, values: Values | None) -> None:
        """Returns to a captured state. A checkpoint of an earlier release has none."""
        if self._tracker and values is not None:
            failures = self._tracker.restore(self._tracker.initial_values() | values, {})
            self._tracker.lost.update(failures)
            self._put_values = self.capture()

    def catch_up(self, checkpoint: Values) -> None:
        """After batches were skipped, restores the values that loading does not change, such as a callback's."""
        advanced = {
            key: it for key, it in self.capture().items() if it != self._put_values.get(key, ABSENT)
        }
        self.put(checkpoint | advanced)


def _is_trained(value: object) -> bool:
    """Returns whether an object is a model, a trainer or a callback, which must not be rewound with the data."""
    if isinstance(value, torch.nn.Module):
        return next(value.parameters(), None) is not None
    bases = (it for it in type(value).__mro__ if package_of(it) in FRAMEWORKS)
    return any(it.__name__.endswith(("Trainer", "Callback", "Optimizer")) for it in bases)
