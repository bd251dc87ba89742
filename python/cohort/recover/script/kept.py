"""Shares the script's state between the ranks, and stores it with a checkpoint.

Any rank may be the only one left to save, so each has the small values of all ranks. Only changes are sent. Large
tensors are never sent: if they differ between the ranks, all ranks must save together.
"""

from __future__ import annotations

import pickle
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from .. import peers, state
from ..fallback import Omit, Trial
from ..hooks import exit_with_error, rank, refuse_inexact_resume, tell
from .data import DataState
from .graph import Key
from .tensors import checksum, is_shard, local_part
from .tracker import StateTracker, Tensors, Values, display_name
from .values import LIST, appended_items

VALUES_FILE = "cohort-values.pt"
TENSORS_FILE = "cohort-tensors-{}.pt"
# The path of the values that come from the training loop instead of the tracker.
LOOP = ""
# The loop's values that are captures of the script's state.
NESTED_VALUES = re.compile(r"data|data at \d+|before the loaders")
MAX_OMITTED_NAMES = 50
SET, APPEND, REMOVE = "set", "append", "remove"

# Ranks that exchange more than this in so many steps get a warning.
MAX_SHARED_BYTES = 4 << 20
MIN_BYTES_PER_RANK = 32 << 10
MAX_LARGE_CAPTURES = 50

Changes = dict[Key, tuple[str, Any]]


class Capture(NamedTuple):
    """One rank's state at a point from which training can resume."""

    changes: Changes
    tensors: Tensors


def find_changes(before: Values, now: Values) -> Changes:
    changes: Changes = {key: (REMOVE, None) for key in before.keys() - now.keys()}
    for key, value in now.items():
        if key not in before:
            changes[key] = SET, value
        elif value is not before[key] and value != before[key]:
            items = appended_items(before[key], value)
            changes[key] = (APPEND, items) if items else (SET, value)
    return changes


def apply_changes(values: Values, changes: Changes) -> None:
    for key, (action, value) in changes.items():
        if action == SET:
            values[key] = value
        elif action == APPEND:
            _, blueprint, items = values[key]
            values[key] = LIST, blueprint, items + value
        else:
            del values[key]


def format_names(keys: Any, limit: int = 3) -> str:
    names = list(dict.fromkeys(f"`{display_name(it)}`" for it in sorted(keys)))
    return ", ".join(names[:limit]) + (
        f" and {len(names) - limit} more" if len(names) > limit else ""
    )


def _script_keys(values: Values) -> dict[Key, list[Key]]:
    """Maps each entry that has state of the script to the keys of that state. The data's state is nested."""
    entries = {}
    for (path, name), value in values.items():
        if path != LOOP and name != "training":
            entries[path, name] = [(path, name)]
        elif path == LOOP and NESTED_VALUES.fullmatch(name) and value:
            entries[path, name] = list(value)
    return entries


class KeptState:
    # The session sets this before the script's start hooks run.
    tracker: StateTracker

    def __init__(self) -> None:
        self.data = DataState()
        # This rank's values from the training loop, such as its loader's state. They must support `==`.
        self.loop_values: dict[str, Any] = {}
        # Why no rank can save alone, once that is known.
        self.obstacle: str | None = None
        self.has_shards = False
        # Whether the checkpoint from which this call resumed has state of the script.
        self.has_saved_values = False
        self._own: Values = {}
        self._by_rank: list[Values] = []
        self._tensors: Tensors = {}
        # The values and the tensors that have ever differed between the ranks.
        self._differing: set[Key] = set()
        self._differing_tensors: set[Key] = set()
        self._compared_tensors: set[Key] = set()
        self._named: set[object] = set()
        self._large_captures = 0
        self._saved: dict[str, Any] = {}
        self._saved_in = Path()
        self._saved_rank = 0
        self._saved_loop_values: dict[str, Any] = {}

    @property
    def has_script_values(self) -> bool:
        return any(path != LOOP and name != "training" for path, name in self._own)

    # After each step

    def capture(self, keep_files: Callable[[], object], is_each_step: bool) -> Capture:
        values = self.tracker.capture()
        self.loop_values["files"] = keep_files()
        self.loop_values["data"] = self.data.capture()
        # The tracker may keep a value that is too large to be rewound with the data.
        kept_names = set(map(display_name, values)) if self.data.lost else ()
        lost_data = {
            key: it for key, it in self.data.lost.items() if display_name(key) not in kept_names
        }
        self.loop_values["lost"] = lost_data | self.tracker.lost
        values.update({(LOOP, name): it for name, it in self.loop_values.items()})

        changes = find_changes(self._own, values)
        self._own = values
        if is_each_step and peers.size() > 1:
            self._warn_if_large(changes)
        return Capture(changes, self.tracker.changed_tensors())

    def _warn_if_large(self, changes: Changes) -> None:
        if self._large_captures == MAX_LARGE_CAPTURES:
            return

        max_bytes = max(MAX_SHARED_BYTES // peers.size(), MIN_BYTES_PER_RANK)
        is_large = len(pickle.dumps(changes)) > max_bytes
        self._large_captures += is_large
        if self._large_captures == MAX_LARGE_CAPTURES:
            largest = max(changes, key=lambda key: len(pickle.dumps(changes[key])))
            tell(
                f"warning: --recover sends {format_names([largest])} to all ranks after each step, "
                "which slows training; make it smaller, or change it less often"
            )

    def accept(self, capture: Capture, changes_by_rank: list[Changes]) -> None:
        """Makes a capture the one that `write` saves."""
        self._tensors = capture.tensors
        if not changes_by_rank:
            return

        self._by_rank = self._by_rank or [{} for _ in changes_by_rank]
        for values, changes in zip(self._by_rank, changes_by_rank, strict=True):
            apply_changes(values, changes)
            keys = (changes.keys() | capture.changes.keys()) - self._differing
            self._differing.update(it for it in keys if changes.get(it) != capture.changes.get(it))
            if (LOOP, "lost") in changes:
                self._name_lost(values[LOOP, "lost"])

    def accept_for_all(self, capture: Capture) -> None:
        """Accepts a capture that could not be shared, if this rank's changes stand for those of all."""
        unknown = {it for it in self._differing if it[0] != LOOP or it in capture.changes}
        if unknown or peers.size() > 1 and not self._by_rank:
            raise RuntimeError("the other processes had not yet sent their own state of that step")
        self.accept(capture, [capture.changes] * peers.size())

    def _name_lost(self, lost: dict[Key, str]) -> None:
        for reason in dict.fromkeys(lost.values()):
            keys = {key for key, it in lost.items() if it == reason} - self._named
            self._named |= keys
            if keys:
                tell(f"warning: --recover does not keep {format_names(keys)}: {reason}")

    def has_new_tensors(self, capture: Capture) -> bool:
        return not capture.tensors.keys() <= self._compared_tensors

    def compare_tensors(self) -> None:
        """Finds the large tensors that differ between the ranks. All ranks must call this."""
        self._compared_tensors |= self._tensors.keys()
        if peers.size() == 1:
            return

        sharded = {key for key, it in self._tensors.items() if any(map(is_shard, it))}
        self.has_shards |= bool(sharded)
        own = {key: rank() if key in sharded else checksum(it) for key, it in self._tensors.items()}
        for other in peers.all_gather(own):
            self._differing_tensors.update(key for key, _ in own.items() ^ other.items())
        if self._differing_tensors:
            self.obstacle = f"another {format_names(self._differing_tensors)} on each rank"

    def of_all_ranks(self, name: str) -> list[Any]:
        return [it[LOOP, name] for it in self._by_rank if (LOOP, name) in it]

    # Saving

    def check_unchanged(self) -> None:
        """Raises an error if a tensor that was not copied is no longer as it was captured."""
        if name := self.tracker.find_touched() or self.tracker.find_unnoticed_change():
            raise RuntimeError(f"the program has changed `{name}` since that step")

    def write(self, directory: Path, is_main_writer: bool = True) -> None:
        keys = [it for it in self._tensors if is_main_writer or it in self._differing_tensors]
        tensors = {key: [_compact(it) for it in self._tensors[key]] for key in keys}
        if tensors:
            state.write(tensors, directory / TENSORS_FILE.format(rank()))
        if is_main_writer:
            content = {
                "values": self._by_rank,
                "writer": rank(),
                "differing": self._differing | self._differing_tensors,
                "has_shards": self.has_shards,
                "checksums": self.tracker.unchanged_checksums(),
            }
            state.write(content, directory / VALUES_FILE)

    # Resuming

    def load(self, directory: Path, trial: Trial | None) -> None:
        """Reads a checkpoint's values. A checkpoint of an earlier release has none."""
        if not (directory / VALUES_FILE).exists():
            return

        self._saved = state.read(directory / VALUES_FILE)
        self._saved_in = directory
        self.has_saved_values = any(map(_script_keys, self._saved["values"]))
        if trial and trial.omit is not Omit.NOTHING:
            self._omit(trial)

        saved_size = len(self._saved["values"])
        self._saved_rank = rank() % saved_size
        differing = [it for it in self._saved["differing"] if it[0] != LOOP]
        if self.is_resized and self._saved["has_shards"]:
            exit_with_error(
                f"{format_names(differing)} is sharded across {saved_size} processes; set --ranks to {saved_size}"
            )
        if self.is_resized and differing:
            tell(
                f"warning: --recover: each of {saved_size} ranks had its own {format_names(differing)}; "
                f"now rank r gets that of rank r modulo {saved_size}"
            )

        saved_values = self._saved["values"][self._saved_rank].items()
        self._saved_loop_values = {name: it for (path, name), it in saved_values if path == LOOP}
        self.loop_values.update(self._saved_loop_values)

    def _omit(self, trial: Trial) -> None:
        omitted: set[Key] = set()
        for values in self._saved["values"]:
            for entry, keys in _script_keys(values).items():
                if entry in trial.guards:
                    omitted.update(keys)
                    del values[entry]
                elif entry[0] == LOOP:
                    nested_guards = set(keys).intersection(trial.guards)
                    omitted.update(nested_guards)
                    values[entry] = {
                        it: values[entry][it] for it in keys if it not in nested_guards
                    }

        if omitted:
            tell(
                f"warning: --recover does NOT restore {format_names(omitted, MAX_OMITTED_NAMES)}, so the result "
                f"may differ from an uninterrupted run; with its state restored, the script kept failing "
                f"({trial.error}); move the setup that each process needs to a start hook"
            )

    @property
    def is_resized(self) -> bool:
        return bool(self._saved) and len(self._saved["values"]) != peers.size()

    def saved(self, name: str) -> Any:
        """Returns this rank's value from the training loop in the checkpoint, or None."""
        return self._saved_loop_values.get(name)

    def saved_of_all_ranks(self, name: str) -> list[Any]:
        return [it[LOOP, name] for it in self._saved.get("values", []) if (LOOP, name) in it]

    def restore(self, relocate: Callable[[str], str], is_final: bool) -> None:
        """Sets the script's values. Unless `is_final`, hooks will run that may create more of its objects."""
        if not self._saved:
            return

        tensors: Tensors = {}
        for writer in dict.fromkeys([self._saved["writer"], self._saved_rank]):
            if (path := self._saved_in / TENSORS_FILE.format(writer)).exists():
                tensors |= state.read(path)

        saved_values = self._saved["values"][self._saved_rank].items()
        values = {key: it for key, it in saved_values if key[0] != LOOP}
        failures = self.tracker.restore(values, tensors, relocate)
        if is_final:
            self._check_restored(failures)

    def _check_restored(self, failures: dict[Key, str]) -> None:
        # A wrapper such as DDP has a mode too, but exists only with several processes.
        failures = {key: it for key, it in failures.items() if key[1] != "training"}
        if failures:
            reason = failures[min(failures)]
            refuse_inexact_resume(
                f"could not restore {format_names(failures)}: {reason}; restore the script, or start a new command"
            )

        saved_checksums = self._saved["checksums"]
        checksums = self.tracker.unchanged_checksums().items()
        keys = [key for key, it in checksums if saved_checksums.get(key, it) != it]
        if keys and rank() == self._saved["writer"] % peers.size():
            refuse_inexact_resume(
                f"the script has given {format_names(keys)} other values than before the "
                "restart; training did not change them, so they were not saved; initialize them with a fixed seed, "
                "and start a new command"
            )


def _compact(tensor: Any) -> Any:
    """Copies a view of a larger tensor, because `torch.save` would write all of that."""
    tensor = local_part(tensor).detach()
    return tensor.clone() if tensor.untyped_storage().nbytes() > 2 * tensor.nbytes else tensor
