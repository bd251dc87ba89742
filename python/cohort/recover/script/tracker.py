"""Finds the values that training has changed, and puts them back after a restart.

Only changed values are kept. The restarted script makes all others itself, and they may rightly differ, as a rank or
a temporary folder does.
"""

from __future__ import annotations

import io
import os
import re
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import PurePath
from typing import Any

import torch

from . import blueprints
from .flags import FlagRole, find_role, find_value_role
from .graph import ACTIVATION, NEW_OBJECT_MARK, Key, ObjectGraph, Slot, format_key
from .holders import Holder, ModuleAttributes, holder_for
from .tensors import TensorWatch, checksum, is_readable, is_shard, local_part
from .values import (
    ABSENT,
    CONSTANT,
    DICT,
    MAX_COPIED_ELEMENTS,
    TENSOR,
    Frozen,
    Thawer,
    appended_items,
    tag_of,
)

Roots = Callable[[], Iterator[tuple[str, Any]]]
Values = dict[Key, Frozen]
Tensors = dict[Key, list[torch.Tensor]]

MAX_ITEMS = 1_000_000
# A model with more buffers gets those of the rank that saves, because sharing them would slow each step.
MAX_SHARED_BUFFERS = 16
CLOCK_WORDS = {"time", "start", "started", "t0", "tic"}
PROCESS_LOG = "a list that grows in a global or closure variable is taken for a log of this process"
SETUP_FLAG = (
    "it guards setup outside the script, so the code that it guards runs again after a restart"
)
SKIPPED_SETUP = "its flag is also training state, and is restored; move the setup to a start hook"
KILL_COUNTER = (
    "it only decides when the process kills itself, so each process counts from the start"
)
# A larger dictionary is taken for data, and not searched for flags.
MAX_FLAG_DICT_ITEMS = 32
HOOKS_KEY = ("the modules' hooks", "")


class StateTracker:
    def __init__(
        self,
        roots: Roots,
        model: torch.nn.Module,
        *,
        packages: Collection[str] = (),
        is_ignored: Callable[[object], bool],
        tracks_frozen_weights: bool = False,
        tracks_buffers: bool = False,
        max_items: int = MAX_ITEMS,
    ) -> None:
        """Records the initial values. The library saves the weights of `model`."""
        self._model = model
        self._packages = packages
        self._is_ignored = is_ignored
        self._tracks_frozen_weights = tracks_frozen_weights
        self._tracks_buffers = tracks_buffers
        self._started_at = time.time(), time.monotonic()
        self._graph = ObjectGraph(roots, self._make_holder, self._weight_name, max_items)
        # The values that cannot be kept, with the reasons.
        self.lost: dict[Key, str] = {}
        # A value stays here even if it returns to its initial value, because a hook may change it at a restart.
        self._changed: Values = {}
        self._guarded_scopes: set[str] = set()
        self._flag_roles: dict[tuple[Key, str], FlagRole] = {}
        self._layer_roles: dict[tuple[type, str, str], FlagRole] = {}
        self._referenced: Tensors = {}
        self._watch = TensorWatch([])
        self._initial: Values = {}
        self._checksums: dict[Key, int] = {}

        with self._giving_up_on_error():
            self._walk_from_start()
            self._initial = {key: slot.frozen for key, slot in self._graph.slots()}
            self._checksums = {key: checksum(it) for key, it in self._referenced.items()}

    @contextmanager
    def _giving_up_on_error(self) -> Iterator[None]:
        """An object that cannot be inspected must not end a script that would train without `--recover`."""
        try:
            yield
        except Exception as error:  # noqa: BLE001
            self.lost["the script's own state", ""] = f"it cannot be inspected: {error!r}"
            self._model = torch.nn.Module()
            self._graph = ObjectGraph(lambda: iter(()), self._make_holder, self._weight_name, 0)
            self._changed = {}
            self._walk_from_start()

    # Finding the values

    def _make_holder(self, value: Any) -> Holder:
        if self._is_ignored(value):
            return Holder(value)
        if isinstance(value, torch.nn.Module):
            return ModuleAttributes(value, self._skipped_buffers.get(id(value)))
        return holder_for(value, self._packages)

    def _weight_name(self, tensor: torch.Tensor) -> str | None:
        name = self._weight_names.get(id(tensor))
        is_tracked = name and self._tracks_frozen_weights and not tensor.requires_grad
        return None if is_tracked and is_readable(tensor) else name

    def _walk_from_start(self) -> None:
        self._weights = {f"weight {name}": it for name, it in self._model.named_parameters()}
        self._weight_names = {id(it): name for name, it in self._weights.items()}

        tracks_buffers = (
            self._tracks_buffers and len(list(self._model.buffers())) <= MAX_SHARED_BUFFERS
        )
        self._skipped_buffers = {
            id(module): {
                name
                for name, it in module._buffers.items()
                if name not in module._non_persistent_buffers_set
                and not (tracks_buffers and _is_small(it))
            }
            for module in self._model.modules()
        }
        self._graph.walk(is_start=True)
        self._index()
        self._hook_count = sum(map(len, self._initial_hook_tables))

    def _index(self) -> None:
        """Lists what `capture` must check although no holder has changed."""
        slots = dict(self._graph.slots())
        contents = [it.contents for it in slots.values() if it.contents]
        self._parameters = [parameter for it in contents for parameter in it.parameters]
        self._trainable = [it.requires_grad for it in self._parameters]

        self._modules = []
        self._initial_hook_tables = []
        for node in self._graph.nodes.values():
            if isinstance(node.holder, ModuleAttributes):
                self._modules.append(node.holder.owner)
                self._initial_hook_tables += [] if node.is_new else node.holder.hook_tables()
        self._sharded_modules = [it for it in self._modules if _is_fsdp2(it)]

        self._referenced = {key: it.referenced for key, it in slots.items() if it.referenced}
        # Values whose tensors are replaced, rather than updated, have watches of their own.
        self._replaced: dict[Key, TensorWatch] = {}
        self._watch = self.watch_tensors()

    def watch_tensors(self) -> TensorWatch:
        """Starts to watch the tensors that are not copied, and the frozen weights."""
        groups = (it for key, it in self._referenced.items() if key not in self._replaced)
        tensors = [it for group in groups for it in group]
        if not self._tracks_frozen_weights:
            tensors += [it for it in self._weights.values() if not it.requires_grad]
        # DDP overwrites the buffers in each step, usually with the same values.
        return TensorWatch(tensors, unversioned=map(id, self._model.buffers()))

    def settle(self) -> None:
        """Accepts what the start hooks have set up, because they run again at a restart.

        Floats and tensors still count as changed, because they may be derived from the initial weights.
        """
        with self._giving_up_on_error():
            self._settle()

    def _settle(self) -> None:
        self._reshard()
        self._walk_from_start()

        before = self._initial
        self._initial = {key: slot.frozen for key, slot in self._graph.slots()}
        for key, slot in self._graph.slots():
            is_derived = slot.has_tensors or type(slot.frozen) is float
            if is_derived and not _is_same_content(before.get(key, ABSENT), slot.frozen):
                self._record(key, slot)
        self._compare_all()

    def name_iterators(self) -> None:
        for node in self._graph.nodes.values():
            owner = node.holder.owner
            is_iterator = type(node.holder) is Holder and hasattr(type(owner), "__next__")
            if is_iterator and not isinstance(owner, io.IOBase):
                self.lost[node.path, ""] = "an iterator starts again"

    def follow_new_roots(self) -> None:
        """Tracks new roots, which the restarted script also makes anew."""
        with self._giving_up_on_error():
            self._follow_new_roots()

    def _follow_new_roots(self) -> None:
        owners = {path: node.holder.owner for path, node in self._graph.nodes.items()}
        self._walk_from_start()
        for key, slot in self._graph.slots():
            if owners.get(key[0]) is not self._graph.nodes[key[0]].holder.owner:
                self._initial[key] = slot.frozen
                self._checksums[key] = checksum(slot.referenced)
                self._changed.pop(key, None)
        self._compare_all()

    def _reshard(self) -> None:
        # After a forward pass without a backward pass, FSDP2 leaves whole parameters in place of the shards.
        for module in self._sharded_modules:
            module.reshard()

    # Finding the changes

    def capture(self) -> Values:
        """Returns the changed values. Their large tensors are only referenced."""
        lost_count = len(self.lost)
        with self._giving_up_on_error():
            self._find_changes()
        # A second pass drops the objects that only an abandoned value leads to.
        return self.values() if len(self.lost) == lost_count else self.capture()

    def _find_changes(self) -> None:
        self._reshard()
        touched = self._watch.changed(reset=True)
        touched_keys = [
            key
            for key, it in self._referenced.items()
            if touched and not touched.isdisjoint(map(id, it))
        ]

        keys = self._graph.refresh()
        if [it.requires_grad for it in self._parameters] != self._trainable:
            self._graph.walk()
            keys = None

        if keys is None:
            touched_keys += [key for key, it in self._replaced.items() if it.changed()]
            before = {key: list(map(id, it)) for key, it in self._referenced.items()}
            self._index()
            same_keys = {
                key for key, it in self._referenced.items() if list(map(id, it)) == before.get(key)
            }
            self._compare_all(same_keys)
        else:
            replaced_count = len(self._replaced)
            for key in keys:
                self._compare(key)
                self._follow_replaced_tensors(key)
            if len(self._replaced) > replaced_count:
                # The shared watch must let go of the previous tensors, or their memory would stay in use.
                self._watch = self.watch_tensors()

        touched_keys += [key for key, it in self._replaced.items() if it.changed(reset=True)]
        for key in touched_keys:
            if slot := self._graph.slot(key):
                self._record(key, slot)

        if sum(map(len, self._initial_hook_tables)) != self._hook_count:
            self.lost.setdefault(
                HOOKS_KEY,
                "some were added or removed during training, so Boolean flags are not restored either",
            )

    def values(self) -> Values:
        if not self._guarded_scopes and HOOKS_KEY not in self.lost:
            return dict(self._changed)
        return {key: it for key, it in self._changed.items() if not self._may_be_guard(key, it)}

    def _scope(self, key: Key) -> str:
        node = self._graph.nodes.get(key[0])
        return "variables" if node and node.holder.is_variable else key[0]

    def _may_be_guard(self, key: Key, value: Frozen) -> bool:
        """A flag or counter must stay unset if the script may test it before it creates something that is lost."""
        if key[1] == "training" or type(value) not in (bool, int):
            return False
        if type(value) is bool and HOOKS_KEY in self.lost:
            return True
        return self._scope(key) in self._guarded_scopes

    def _follow_replaced_tensors(self, key: Key) -> None:
        slot = self._graph.slot(key)
        tensors = slot.referenced if slot else []
        before = self._referenced.get(key, [])
        if list(map(id, tensors)) == list(map(id, before)):
            return

        self._referenced[key] = tensors
        was_touched = key in self._replaced and self._replaced[key].changed()
        self._replaced[key] = TensorWatch(tensors)
        if slot and (was_touched or list(map(_address, tensors)) != list(map(_address, before))):
            self._record(key, slot)

    def _compare_all(self, watched_keys: Collection[Key] = ()) -> None:
        self._changed = {
            key: it for key, it in self._changed.items() if key[0] in self._graph.nodes
        }
        differing = [
            key for key, it in self._graph.slots() if it.frozen != self._initial.get(key, ABSENT)
        ]
        for key in [*differing, *self._changed]:
            self._compare(key)
        self.compare_checksums(watched_keys)

    def _compare(self, key: Key) -> None:
        slot = self._graph.slot(key) or Slot(None, ABSENT)
        if key in self._changed or slot.frozen != self._initial.get(key, ABSENT):
            self._record(key, slot)

    def compare_checksums(self, skipped_keys: Collection[Key] = ()) -> None:
        """Finds the changes in large tensors that are too sparse for `capture` to see."""
        for key, tensors in self._referenced.items():
            slot = None if key in skipped_keys else self._graph.slot(key)
            if slot and key not in self._changed and checksum(tensors) != self._checksums.get(key):
                self._record(key, slot)

    def _record(self, key: Key, slot: Slot) -> None:
        if key in self._graph.abandoned:
            return
        if self._is_clock_reading(key, slot.value):
            self._changed.pop(key, None)
        elif reason := slot.problem or self._find_problem(key, slot):
            self.abandon(key, reason)
        elif type(slot.value) is dict and len(slot.value) <= MAX_FLAG_DICT_ITEMS:
            self._changed[key] = self._reset_setup_items(key, slot)
        elif key[1] != "training" and self._is_per_process(key, slot.value):
            self._changed.pop(key, None)
        else:
            self._changed[key] = slot.frozen

    def _reset_setup_items(self, key: Key, slot: Slot) -> Frozen:
        """Returns a frozen dictionary in which the setup flags are as they were at the start."""
        initial = self._initial.get(key, ABSENT)
        initial_items = dict(initial[2]) if tag_of(initial) == DICT else {}
        tag, blueprint, items = slot.frozen

        kept_items = []
        for name, value in items:
            is_named = type(name) is str and name.isidentifier()
            if not (
                is_named
                and value != initial_items.get(name)
                and self._is_per_process(key, slot.value.get(name), name)
            ):
                kept_items.append((name, value))
            elif name in initial_items:
                kept_items.append((name, initial_items[name]))
        return tag, blueprint, tuple(kept_items)

    def _is_per_process(self, key: Key, value: object, item: str = "") -> bool:
        """Returns whether a value, or a dictionary's `item`, must stay unset. Any that guards setup gets a warning."""
        node = self._graph.nodes[key[0]]
        is_candidate = type(value) in (int, float, str) or isinstance(value, PurePath)
        if type(value) is not bool and (node.is_new or not is_candidate):
            return False

        if (key, item) not in self._flag_roles:
            role = self._find_role(key, item, value)
            # An object that is created during training has no initial value to return to.
            if role is FlagRole.SETUP and node.is_new:
                role = FlagRole.BOTH
            self._flag_roles[key, item] = role

            label = display_name(key) + (f"[{item!r}]" if item else "")
            if role is FlagRole.SETUP:
                self.lost[label, ""] = SETUP_FLAG
            elif role is FlagRole.BOTH:
                self.lost[f"the setup behind {label}", ""] = SKIPPED_SETUP
            elif role is FlagRole.KILL_COUNTER:
                self.lost[label, ""] = KILL_COUNTER
        return self._flag_roles[key, item] in (FlagRole.SETUP, FlagRole.KILL_COUNTER)

    def _find_role(self, key: Key, item: str, value: object) -> FlagRole:
        node = self._graph.nodes[key[0]]
        owner = node.slots[key[1]].value if item else node.holder.owner
        name = item or key[1] or display_name(key).rpartition(".")[2]
        objects = (it.holder.owner for it in self._graph.nodes.values())
        if type(value) is bool:
            return find_role(owner, name, objects)

        # A model may have thousands of layers with the same counter.
        layer_key = (type(node.holder.owner), key[1], item)
        role = self._layer_roles.get(layer_key)
        role = role or find_value_role(owner, name, objects, isinstance(value, (int, float)))
        if isinstance(node.holder.owner, torch.nn.Module) and role is FlagRole.STATE:
            self._layer_roles[layer_key] = role
        return role

    @property
    def has_lost_state(self) -> bool:
        """Whether something is not kept that the restarted script may miss. Logs and repeated setup do not count."""
        return any(it not in (PROCESS_LOG, SETUP_FLAG, KILL_COUNTER) for it in self.lost.values())

    def restored_guards(self) -> set[Key]:
        """Returns the values that are restored although they guard setup."""
        return {key for (key, _), role in self._flag_roles.items() if role is FlagRole.BOTH}

    def abandon(self, key: Key, reason: str) -> None:
        if reason not in (ACTIVATION, PROCESS_LOG):
            self._guarded_scopes.add(self._scope(key))
            reason += ", so the flags and counters beside it start again too"
        self.lost[key] = reason
        self._changed.pop(key, None)
        self._graph.abandon(key)

    def _is_clock_reading(self, key: Key, value: object) -> bool:
        """Returns whether a value is a recent time. Restoring it would count the interruption as training."""
        wall_time, monotonic_time = self._started_at
        if type(value) is datetime and 2000 <= value.year < 3000:
            return wall_time <= value.timestamp() <= time.time()
        if type(value) is not float or value.is_integer():
            return False
        if monotonic_time <= value <= time.monotonic():
            # This clock's readings are ordinary numbers, so the name must agree.
            return not CLOCK_WORDS.isdisjoint(re.split(r"[_:.]", key[1] or key[0]))
        return wall_time <= value <= time.time()

    def _find_problem(self, key: Key, slot: Slot) -> str | None:
        node = self._graph.nodes[key[0]]
        is_plain_variable = node.holder.is_variable and not (slot.has_tensors or slot.linked)
        has_grown = type(slot.value) is list and appended_items(self._initial.get(key), slot.frozen)
        if is_plain_variable and has_grown:
            return PROCESS_LOG

        for value in [] if node.is_new else slot.linked:
            target = self._graph.node_of(value)
            if target and target.is_new and target.blueprint is None:
                return f"its `{type(value).__name__}` was created during training and cannot be rebuilt"
        return None

    def shared_buffers(self) -> set[int]:
        """Returns the IDs of the model's buffers that are kept for each rank."""
        return {
            id(buffer)
            for module in self._model.modules()
            for name, buffer in module._buffers.items()
            if name not in self._skipped_buffers.get(id(module), ())
        }

    def tracked_tensors(self) -> set[int]:
        return {id(it) for group in self._referenced.values() for it in group}

    def changed_tensors(self) -> Tensors:
        return {key: it for key, it in self._referenced.items() if it and key in self._changed}

    def unchanged_checksums(self) -> dict[Key, int]:
        """Returns the checksums of the parameters that the restarted script is trusted to make again."""
        return {
            key: self._checksums[key]
            for key, it in self._referenced.items()
            if key in self._checksums and key not in self._changed
            if it and isinstance(it[0], torch.nn.Parameter) and not is_shard(it[0])
        }

    def find_touched(self, watch: TensorWatch | None = None) -> str | None:
        """Names a tensor that has changed in place since `watch` was made, or since the last capture."""
        watches = [watch] if watch else [self._watch, *self._replaced.values()]
        touched = set().union(*(it.changed() for it in watches))
        for key, tensors in self._referenced.items():
            if key not in self.lost and not touched.isdisjoint(map(id, tensors)):
                return display_name(key)
        names = (name for identity, name in self._weight_names.items() if identity in touched)
        return next((it.removeprefix("weight ") for it in names), None)

    def find_unnoticed_change(self) -> str | None:
        """Names a tensor whose change no capture has seen, so that its time is unknown."""
        known_keys = set(self._changed)
        self.compare_checksums()
        return next(map(display_name, self._changed.keys() - known_keys), None)

    def named_paths(self) -> list[str]:
        """Returns the changed values that may be paths, such as that of a callback's best model."""
        slots = (
            self._graph.slot(key)
            for key, it in self._changed.items()
            if type(it) is str or tag_of(it) == CONSTANT
        )
        texts = (str(it.value) for it in slots if it and isinstance(it.value, (str, PurePath)))
        return [it for it in texts if re.search(r"[./]\w", it) and os.path.exists(it)]

    # Restoring

    def initial_values(self) -> Values:
        """Returns the initial state of the values that have changed."""
        keys = [it for it in self.capture() if NEW_OBJECT_MARK not in it[0]]
        return {key: self._initial.get(key, ABSENT) for key in keys}

    def restore(
        self, values: Values, tensors: Tensors, relocate: Callable[[str], str] = str
    ) -> dict[Key, str]:
        """Sets the values. Returns those that could not be set, with the reasons."""
        if not values:
            return {}

        self.capture()
        restorer = _Restorer(self._graph, self._make_holder, self._weights, relocate)
        failures = restorer.restore(values, tensors)

        self.capture()
        for key in values.keys() - failures.keys():
            if slot := self._graph.slot(key):
                self._record(key, slot)
        return failures


class _Restorer:
    """Writes saved values into the objects of the restarted script."""

    def __init__(
        self,
        graph: ObjectGraph,
        make_holder: Callable[[Any], Holder],
        weights: dict[str, Any],
        relocate: Callable[[str], str],
    ) -> None:
        self._graph = graph
        self._make_holder = make_holder
        self._weights = weights
        self._holders = {path: it.holder for path, it in graph.nodes.items() if not it.is_new}
        self._thawer = Thawer(self._resolve, weights, relocate)

    def restore(self, values: Values, tensors: Tensors) -> dict[Key, str]:
        self._protect_unchanged(values)
        failures: dict[Key, str] = {}
        pending = list(values)
        # An object that was created during training exists only once the value that links to it is restored.
        while pending:
            failures = {}
            for key in pending:
                try:
                    self._restore_one(key, values[key], tensors.get(key, []))
                except KeyError:
                    failures[key] = "the restarted script does not have it"
                except Exception as error:  # noqa: BLE001
                    failures[key] = str(error)
            pending = list(failures) if len(failures) < len(pending) else []
        return failures

    def _protect_unchanged(self, values: Values) -> None:
        thawer = self._thawer
        weights = {id(it): it for it in self._weights.values() if is_readable(it)}
        for key, slot in self._graph.slots():
            if key in values and tag_of(values[key]) == TENSOR:
                weights.pop(id(slot.value), None)
            elif key not in values and slot.contents:
                thawer.settled_tensors.update(map(_address, slot.contents.copied + slot.referenced))
                if slot.contents.containers:
                    thawer.settled_containers[id(slot.value)] = slot.frozen
        thawer.settled_tensors.update(map(_address, weights.values()))

    def _restore_one(self, key: Key, frozen: Frozen, tensors: list[torch.Tensor]) -> None:
        path, name = key
        holder = self._holders[path]
        current = {} if holder.returns_copies else holder.read()
        if frozen == ABSENT:
            if name in current:
                holder.delete(name)
            return

        value = self._thawer.thaw(frozen, current.get(name), tensors)
        if name not in current or value is not current[name]:
            holder.write(name, value)

    def _resolve(self, link: Frozen, current: Any) -> Any:
        _, path, class_name, blueprint = link
        if path not in self._holders:
            node = self._graph.node_of(current)
            is_initial = node and not node.is_new
            # An object that a repeated hook has just made is reused, because others may refer to it.
            if type(current).__name__ != class_name or is_initial and blueprint:
                if blueprint is None:
                    raise KeyError(path)
                current = blueprints.build(blueprint, self._object_at)
            self._holders[path] = self._make_holder(current)
        return self._holders[path].owner

    def _object_at(self, path: str) -> object:
        return self._weights[path] if path in self._weights else self._holders[path].owner


def display_name(key: Key) -> str:
    """Returns a value's name as the script has it."""
    return re.sub(r"[*+]|^[\w.<>]*:|^class ", "", format_key(key))


def _is_fsdp2(module: object) -> bool:
    return any(it.__name__ == "FSDPModule" for it in type(module).__mro__)


def _address(tensor: torch.Tensor) -> int:
    return int(local_part(tensor).data_ptr())


def _is_small(buffer: torch.Tensor | None) -> bool:
    return buffer is not None and is_readable(buffer) and buffer.numel() <= MAX_COPIED_ELEMENTS


def _is_same_content(before: Frozen, now: Frozen) -> bool:
    """Compares two values, of which a tensor may have moved to another device."""
    if tag_of(before) == tag_of(now) == TENSOR:
        return bool(before[-1] == now[-1])
    return bool(before == now)
