"""Lets `dcp.load` restore an optimizer in which some parameters have never had a gradient.

Such parameters have no saved state. After a restart, however, `get_state_dict` creates state for every parameter with
a dummy step, and `dcp.load` demands all of it. That state is removed again, so that the optimizer starts it afresh
at the parameter's first gradient.
"""

import functools
from collections.abc import Mapping
from typing import Any

from torch.distributed import checkpoint as dcp

from .transfer import CheckpointError


class CheckpointEntries(dict[str, Any]):
    """A checkpoint's entries by name, with a placeholder for the optimizer state of any unused parameter."""

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or self.is_placeholder(str(name))

    def __missing__(self, name: str) -> dcp.BytesStorageMetadata:
        if not self.is_placeholder(name):
            raise KeyError(name)
        # The planner checks no shape for this kind of entry.
        return dcp.BytesStorageMetadata()

    def is_placeholder(self, name: str) -> bool:
        """Returns whether `name` is OPTIMIZER.state.PARAMETER.FIELD, and nothing of that parameter is saved."""
        return name.startswith(self._state_prefixes) and _parent(name) not in self._parents

    @functools.cached_property
    def _state_prefixes(self) -> tuple[str, ...]:
        marker = "param_groups.0.params"
        return tuple(name.removesuffix(marker) + "state." for name in self if name.endswith(marker))

    @functools.cached_property
    def _parents(self) -> set[str]:
        return {_parent(name) for name in self}


def _parent(name: str) -> str:
    return name.rpartition(".")[0]


def clear_parameter_state(planner: Any, name: str) -> None:
    """Empties the parameter's state to which the placeholder `name` belongs."""
    path = getattr(planner, "mappings", {}).get(name, ())
    if len(path) < 3 or path[-3] != "state":
        if getattr(planner, "allow_partial_load", False):
            return
        raise CheckpointError(missing_state_message(name))

    container = planner.original_state_dict
    for key in path[:-1]:
        # The planner has converted integer keys to strings.
        is_converted = isinstance(container, Mapping) and key not in container
        container = container[int(key) if is_converted else key]
    container.clear()


def missing_state_message(name: str) -> str:
    return (
        f"the checkpoint has no `{name}`: the optimizer or the model has changed, or that parameter has never had "
        "a gradient; restore the script, or freeze unused parameters"
    )
