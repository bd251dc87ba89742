"""Follows the objects that are reachable from some roots, and keeps a frozen copy of each of their values.

Every object has a path, such as `Average.teacher.body`, by which the restarted script's object is found. The path of
an object that was created during training ends in an asterisk.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch

from . import blueprints
from .holders import Holder, ModuleAttributes
from .values import (
    LINK,
    LIST,
    MAX_COPIED_ELEMENTS,
    MAX_COPIED_TENSORS,
    Freezer,
    Frozen,
    IdentityWatch,
    TooLargeError,
)

# The path of a holder, and the name of one of its values.
Key = tuple[str, str]

# A larger container that exists before training is taken for data, and only its length is watched.
MAX_INITIAL_ITEMS = 2000
# In a longer list that grows, the earlier items are assumed not to change in place.
SHORT_LIST_ITEMS = 8
NEW_OBJECT_MARK = "*"
ACTIVATION = "it is a large result of a forward pass; detach it if a later step needs it"
TOO_LARGE = "it is too large"


def format_key(key: Key) -> str:
    return ".".join(filter(None, key))


@dataclass
class Slot:
    """One attribute or variable."""

    value: Any
    frozen: Frozen
    # None for a scalar, and for a value with a `problem`.
    contents: Freezer | None = None
    watch: IdentityWatch | None = None
    # Whether it can change in a way that `watch` does not see.
    is_volatile: bool = False
    # The reason that a change could not be kept.
    problem: str | None = None
    # The items of a list, so that it need not be frozen again when it grows.
    items: list[Any] | None = None

    @property
    def referenced(self) -> list[torch.Tensor]:
        return self.contents.referenced if self.contents else []

    @property
    def linked(self) -> list[Any]:
        return self.contents.linked if self.contents else []

    @property
    def has_tensors(self) -> bool:
        return bool(self.contents and (self.contents.copied or self.contents.referenced))


@dataclass
class Node:
    holder: Holder
    path: str
    is_new: bool
    blueprint: bytes | None = None
    slots: dict[str, Slot] = field(default_factory=dict)
    # None if the holder must be read each time.
    watch: IdentityWatch | None = None


class ObjectGraph:
    def __init__(
        self,
        roots: Callable[[], Iterator[tuple[str, Any]]],
        make_holder: Callable[[Any], Holder],
        weight_name: Callable[[torch.Tensor], str | None],
        max_items: int,
    ) -> None:
        self._roots = roots
        self._make_holder = make_holder
        self._weight_name = weight_name
        self._max_items = max_items
        self.nodes: dict[str, Node] = {}
        # The slots that are no longer looked at.
        self.abandoned: set[Key] = set()
        # The containers that were too large before training, or None until they are known.
        self._data: set[Key] | None = None
        self._by_identity: dict[object, Node] = {}
        # The nodes of the previous walk, and the paths that stay theirs.
        self._previous: dict[object, Node] = {}
        self._reserved_paths: set[str] = set()
        self._queue: list[Node] = []
        self._is_start = True
        self._is_stale = False
        # One watch covers all nodes that have not changed recently, which are nearly all.
        self._quiet_watch = IdentityWatch([])
        self._active: list[Node] = []

    def slots(self) -> Iterator[tuple[Key, Slot]]:
        for node in self.nodes.values():
            for name, slot in node.slots.items():
                yield (node.path, name), slot

    def slot(self, key: Key) -> Slot | None:
        node = self.nodes.get(key[0])
        return node.slots.get(key[1]) if node else None

    def node_of(self, value: object) -> Node | None:
        return self._by_identity.get(id(value))

    def abandon(self, key: Key) -> None:
        """Stops looking at a value, and at the objects that only it leads to."""
        self.abandoned.add(key)
        self._is_stale = True

    def walk(self, is_start: bool = False) -> None:
        """Finds all objects again. With `is_start`, the restarted script will have them too."""
        self._is_start = is_start
        self._previous = {} if is_start else self._by_identity
        self._reserved_paths = {it.path for it in self._previous.values() if not it.is_new}
        self.nodes = {}
        self._by_identity = {}
        self._queue = []
        for path, root in self._roots():
            self._visit(root, path)

        # The queue grows during the loop.
        for node in self._queue:
            self._read(node, is_walking=True)
            for path, neighbour in node.holder.neighbours():
                if neighbour is not None:
                    self._visit(neighbour, node.path + path if path[0] == "." else path)

        if self._data is None:
            self._data = {key for key, slot in self.slots() if slot.problem == TOO_LARGE}
        self._previous = {}
        self._is_start = self._is_stale = False
        self._set_active([])

    def refresh(self) -> list[Key] | None:
        """Freezes the values that may have changed, and returns their keys. None stands for all."""
        has_woken = self._quiet_watch.has_changed()
        candidates = self.nodes.values() if has_woken else self._active
        changed = [it for it in candidates if it.watch is None or it.watch.has_changed()]
        keys = [key for node in changed for key in self._read(node, is_walking=False)]
        if self._is_stale:
            self.walk()
            return None

        # An evaluation wakes every module, so nodes must also be able to become quiet again.
        if has_woken or len(self._active) > 2 * len(changed) + 16:
            self._set_active(changed + self._active if has_woken else changed)
        return keys

    def _set_active(self, nodes: list[Node]) -> None:
        paths = {it.path for it in nodes}
        self._active = []
        quiet_views = []
        for node in self.nodes.values():
            if node.watch is None or node.path in paths:
                self._active.append(node)
            else:
                quiet_views += node.watch.views
        self._quiet_watch = IdentityWatch(quiet_views)

    def _visit(self, value: Any, path: str, parent: Node | None = None) -> Node:
        identity = value.identity if isinstance(value, Holder) else id(value)
        if node := self._by_identity.get(identity):
            return node

        node = self._previous.get(identity)
        if node is None or node.is_new:
            holder = value if isinstance(value, Holder) else self._make_holder(value)
            path += "" if self._is_start else NEW_OBJECT_MARK
            while path in self.nodes or path in self._reserved_paths:
                path += "+"

            node = Node(holder, path, not self._is_start, node.blueprint if node else None)
            is_outermost = node.is_new and parent and not parent.is_new
            if is_outermost and node.blueprint is None and type(holder) is not Holder:
                node.blueprint = blueprints.describe(value, self._initial_path)

        self.nodes[node.path] = self._by_identity[identity] = node
        self._queue.append(node)
        return node

    def _initial_path(self, value: object) -> str | None:
        if isinstance(value, torch.Tensor):
            return self._weight_name(value)
        node = self._previous.get(id(value))
        return node.path if node and not node.is_new else None

    def _read(self, node: Node, is_walking: bool) -> list[Key]:
        try:
            values = node.holder.read()
        except Exception:  # noqa: BLE001
            # For example, a sharded optimizer has no `state_dict` on one rank.
            values = {}

        previous_slots = node.slots
        node.slots = {}
        changed_names = list(previous_slots.keys() - values.keys())
        views = node.holder.views()
        for name, value in values.items():
            if (node.path, name) in self.abandoned or _is_derived_weight(name, values):
                continue

            slot = previous_slots.get(name)
            if slot is None or _may_have_changed(slot, value) or is_walking and slot.contents:
                linked_before = list(map(id, slot.linked)) if slot else []
                slot = self._freeze(node, name, value, slot, is_walking)
                self._is_stale |= list(map(id, slot.linked)) != linked_before
                changed_names.append(name)

            node.slots[name] = slot
            if slot.is_volatile:
                views = None
            elif slot.watch and views is not None:
                views += slot.watch.views

        node.watch = None if views is None else IdentityWatch(views)
        return [(node.path, name) for name in changed_names]

    def _freeze(
        self, node: Node, name: str, value: Any, previous: Slot | None, is_walking: bool
    ) -> Slot:
        if value is None or type(value) in (bool, int, str):
            return Slot(value, value)

        if _is_activation(value):
            return Slot(value, (ACTIVATION,), problem=ACTIVATION)

        def link(target: Any, path: str) -> Frozen:
            # An unknown object leads to a walk, which freezes this value again.
            found = self._visit(target, path, node) if is_walking else self.node_of(target)
            return found and (LINK, found.path, type(target).__name__, found.blueprint)

        key = node.path, name
        is_data = self._data is None or key in self._data
        max_items = MAX_INITIAL_ITEMS if is_data else self._max_items
        is_weight = isinstance(node.holder, ModuleAttributes) and node.holder.is_weight(name)
        # Small tensors are copied, unless they are likely to be data or weights.
        max_copies = (
            MAX_COPIED_TENSORS if self._is_start or previous and previous.referenced else max_items
        )
        contents = Freezer(link, self._weight_name, max_items, 0 if is_weight else max_copies)
        try:
            if previous and previous.problem == TOO_LARGE and previous.value is value:
                raise TooLargeError
            if previous and (grown := _extend_list(previous, value, contents, format_key(key))):
                return grown
            frozen = contents.freeze(value, format_key(key))
        except (TooLargeError, RecursionError):
            return Slot(value, (TOO_LARGE, len(value)), is_volatile=True, problem=TOO_LARGE)
        except Exception as error:  # noqa: BLE001
            return Slot(value, ("unreadable", id(value)), problem=f"it cannot be read: {error}")

        watch = IdentityWatch(contents.views) if contents.views else None
        items = list(value) if type(value) is list else None
        return Slot(value, frozen, contents, watch, bool(contents.copied), items=items)


def _may_have_changed(slot: Slot, value: Any) -> bool:
    return (
        slot.value is not value or slot.is_volatile or bool(slot.watch and slot.watch.has_changed())
    )


def _is_derived_weight(name: str, values: dict[str, Any]) -> bool:
    """Returns whether each forward pass computes this weight again, as with weight norm and pruning."""
    return name.startswith("weight") and (f"{name}_orig" in values or f"{name}_g" in values)


def _is_activation(value: Any) -> bool:
    if not isinstance(value, torch.Tensor):
        return False
    return value.grad_fn is not None and value.numel() > MAX_COPIED_ELEMENTS


def _extend_list(previous: Slot, value: Any, contents: Freezer, path: str) -> Slot | None:
    """Freezes only the new items of a long list that grows, such as the losses of an epoch."""
    items = previous.items
    if items is None or previous.contents is None or previous.value is not value or previous.linked:
        return None
    if len(value) <= max(len(items), SHORT_LIST_ITEMS) or any(map(operator.is_not, value, items)):
        return None
    if len(value) > contents.items_left:
        raise TooLargeError

    contents.referenced = list(previous.referenced)
    contents.copied = previous.contents.copied[:1]
    # The last item may have been incomplete.
    start = len(items) if previous.referenced else max(len(items) - 1, 0)
    frozen_items = previous.frozen[2][:start] + contents.freeze_items(value[start:], path, start)
    watch = IdentityWatch([value, *contents.views])
    return Slot(value, (LIST, None, frozen_items), contents, watch, items=list(value))
