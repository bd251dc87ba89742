"""Everything that a rank needs to continue: the model, the optimizers, further objects, and the place in the data."""

from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

import torch

from .errors import refuse
from .room import Room
from .tree import Packer, Tensors, digest, dtype_name, unpack

# The names of the user's further objects start with this.
FURTHER = "state."
WRAPPERS = ("DistributedDataParallel", "DataParallel", "FullyShardedDataParallel", "FSDPModule")


@dataclass
class Progress:
    completed: int = 0
    # The number of microbatches in a global batch; 0 until the first group has formed.
    pieces: int = 0
    # The tally of the samples of this epoch so far.
    used: list[int] = field(default_factory=lambda: [0, 0, 0, 0])
    # `Run.stop` was called.
    ended: bool = False


@dataclass
class Packed:
    """The tree of each part, by its name. The tensors are those that training changes, not copies."""

    trees: dict[str, Any]
    tensors: Tensors

    def digests(self) -> dict[str, str]:
        return {name: digest(tree, self.tensors) for name, tree in self.trees.items()}


def listed(value: Any) -> list[Any]:
    return [] if value is None else list(value) if isinstance(value, list | tuple) else [value]


def numbered(name: str, values: list[Any]) -> dict[str, Any]:
    return {f"{name}{index + 1 if index else ''}": value for index, value in enumerate(values)}


class State:
    def __init__(
        self, model: Any, optimizer: Any, scheduler: Any, scaler: Any, further: Mapping[str, Any]
    ) -> None:
        check_model(model)
        # `torch.compile` wraps the model and changes the names of its weights.
        self.model = getattr(model, "_orig_mod", model)
        self.optimizers, self.schedulers, self.scaler = listed(optimizer), listed(scheduler), scaler
        self.further = {f"{FURTHER}{name}": value for name, value in further.items()}
        self._check_objects()
        self.progress = Progress()
        # Whether this is a state of the run. A process that has not joined yet only has its own initial weights.
        self.is_held = False
        own = dict.fromkeys(self.model.parameters())
        self._optimized = self._in_optimizers()
        # Such as the temperature of a loss.
        self._outside = [p for p in dict.fromkeys(self._optimized) if p not in own]
        self.parameters: list[torch.Tensor] = [*own, *self._outside]
        if own and not any(p in own for p in self._optimized):
            refuse(
                "the optimizer has none of the model's parameters; create it from model.parameters()"
            )
        self._objects = {
            "model": self.model,
            **numbered("optimizer", self.optimizers),
            **numbered("scheduler", self.schedulers),
            **numbered("scaler", listed(scaler)),
            **self.further,
        }
        # What cannot be saved is refused now, not at the first failure.
        self.pack()
        self.settings = self._settings()
        self.room = Room()

    def _settings(self) -> dict[str, str]:
        """The numbers of the optimizers and schedulers, which a checkpoint replaces."""
        sources = {
            name: it.state_dict()
            for name, it in self._objects.items()
            if isinstance(it, torch.optim.lr_scheduler.LRScheduler)
        }
        for name, it in numbered("optimizer", self.optimizers).items():
            sources.update(numbered(f"{name}.group", it.param_groups))
        return {
            f"`{name}.{key}`": repr(value)
            for name, source in sources.items()
            for key, value in source.items()
            if isinstance(value, int | float | tuple) and not key.startswith(("_", "initial_"))
        }

    def make_room(self) -> None:
        """For the weights, and the moments of optimizers like Adam."""
        groups = [it for one in self.optimizers for it in one.param_groups if "betas" in it]
        moments = [p for it in groups for p in it["params"] if p.requires_grad]
        self.room.prepare("model", [(it.dtype, it.shape) for it in self.parameters])
        self.room.prepare("optimizer", [(it.dtype, it.shape) for it in moments] * 2)

    def _check_objects(self) -> None:
        if not self.optimizers or not all(hasattr(it, "param_groups") for it in self.optimizers):
            refuse("`optimizer` must be a torch.optim.Optimizer or a list of them")
        for name, value in self.further.items():
            if not hasattr(value, "load_state_dict") and not isinstance(
                value, dict | list | torch.Tensor
            ):
                refuse(
                    f"`{name}` is a {type(value).__name__}; expected a dict, a list, a tensor, or an object with "
                    "state_dict() and load_state_dict()"
                )
        if any(
            isinstance(it, torch.optim.lr_scheduler.ReduceLROnPlateau) for it in self.schedulers
        ):
            refuse(
                "ReduceLROnPlateau needs a metric: pass it as state={'plateau': scheduler} and step it yourself"
            )
        is_scheduled = any(
            "initial_lr" in group for it in self.optimizers for group in it.param_groups
        )
        candidates = [
            it
            for it in self.further.values()
            if not isinstance(it, dict | list | torch.Tensor | torch.nn.Module)
        ]
        if is_scheduled and not self.schedulers and not candidates:
            refuse(
                "the optimizer has a scheduler that Run does not know, so a new rank would start it again: pass it as "
                "scheduler=, or in state= if you step it yourself"
            )

    def _in_optimizers(self) -> list[torch.Tensor]:
        return [p for it in self.optimizers for group in it.param_groups for p in group["params"]]

    def check_parameters(self) -> None:
        if len(self._in_optimizers()) != len(self._optimized):
            refuse(
                "the optimizer's parameters changed during training, and a new rank would not have them: give it all "
                "of them at the start, and switch requires_grad instead"
            )

    def signature(self) -> dict[str, str]:
        """What must be equal for one state to be loaded into another."""
        found = {f"`{name}`": "present" for name in self._objects}
        for name, value in self.model.state_dict().items():
            if isinstance(value, torch.Tensor):
                found[f"`model.{name}`"] = f"{dtype_name(value.dtype)}{list(value.shape)}"
        for name, it in numbered("optimizer", self.optimizers).items():
            found[f"`{name}`"] = (
                f"{type(it).__name__} of {[len(group['params']) for group in it.param_groups]} tensors"
            )
        found.update(
            {
                f"`{name}`": type(it).__name__
                for name, it in numbered("scheduler", self.schedulers).items()
            }
        )
        return found

    def pack(self, shares: bool = True) -> Packed:
        values = {name: content(value) for name, value in self._objects.items()}
        values["parameters"] = {
            "outside": self._outside,
            "trained": [p.requires_grad for p in self.parameters],
        }
        values["progress"] = asdict(self.progress)
        return packed(values, shares)

    def load(self, state: Packed, device: torch.device) -> None:
        for name, target in self._objects.items():
            # A module copies into its own tensors, and a GPU may have no room for a second model.
            to = None if isinstance(target, torch.nn.Module) else device
            value = unpack(state.trees[name], state.tensors, to)
            if any(target is it for it in self.optimizers):
                load_optimizer(target, value)
            else:
                fill(target, value)
        parameters = unpack(state.trees["parameters"], state.tensors, None)
        for parameter, value in zip(self._outside, parameters["outside"], strict=True):
            fill(parameter, value)
        for parameter, is_trained in zip(self.parameters, parameters["trained"], strict=True):
            parameter.requires_grad_(is_trained)
        self.progress = Progress(**unpack(state.trees["progress"], state.tensors, None))


def difference(
    found: Mapping[str, Any], expected: Mapping[str, Any]
) -> tuple[str, Any, Any] | None:
    """The first name with different values, and these."""
    for name in {**expected, **found}:
        if found.get(name) != expected.get(name):
            return name, found.get(name, "absent"), expected.get(name, "absent")
    return None


class Undo:
    """Takes back what the script does to the further objects and the optimizers' settings around an interrupted step.

    Copying large tensors in every step would cost too much. They are copied at the interruption, before the code after
    the `with` block runs.
    """

    def __init__(self, state: State) -> None:
        self._further, self._model, self._weights = state.further, state.model, {"model": ""}
        self._groups = [group for it in state.optimizers for group in it.param_groups]
        settings = [
            {key: it for key, it in group.items() if key not in ("params", "param_names")}
            for group in self._groups
        ]
        self._before = packed(
            {"settings": settings, **{name: content(it) for name, it in self._further.items()}}
        )
        self._copy(lambda tensor: tensor.numel() == 1)

    def _copy(self, is_wanted: Callable[[torch.Tensor], bool]) -> None:
        tensors = self._before.tensors
        tensors.update(
            {name: tensor.clone() for name, tensor in tensors.items() if is_wanted(tensor)}
        )

    def interrupted(self) -> None:
        self._copy(lambda tensor: tensor.numel() > 1)
        self._weights = self._digests()

    def _digests(self) -> dict[str, str]:
        return packed({"model": content(self._model)}).digests()

    def has_model_changed(self) -> bool:
        """Since the interruption. There may be no room for a copy of it."""
        return self._digests() != self._weights

    def apply(self) -> None:
        values = {
            name: unpack(tree, self._before.tensors, None)
            for name, tree in self._before.trees.items()
        }
        for group, settings in zip(self._groups, values["settings"], strict=True):
            group.update(settings)
        for name, target in self._further.items():
            fill(target, values[name])


def check_model(model: Any) -> None:
    if not isinstance(model, torch.nn.Module):
        refuse(
            f"`model` is a {type(model).__name__}; expected a torch.nn.Module (use nn.ModuleDict for several)"
        )
    for module in model.modules():
        for kind in type(module).__mro__:
            if kind.__name__ in WRAPPERS:
                refuse(
                    f"the model is wrapped in {kind.__name__}; pass the plain model, as Run averages the gradients itself"
                )
        if isinstance(module, torch.nn.SyncBatchNorm):
            refuse(
                "the model has a SyncBatchNorm, which needs a process group of its own; use BatchNorm or GroupNorm"
            )
    for name, parameter in model.named_parameters():
        if torch.nn.parameter.is_lazy(parameter) or parameter.is_meta:
            refuse(
                f"the parameter `{name}` has no values yet; initialise the model before you create the Run"
            )
        if type(parameter).__name__ == "DTensor":
            refuse(
                f"the parameter `{name}` is sharded, but Run needs the whole model on each rank; see cohort.torch.dcp"
            )


def packed(values: Mapping[str, Any], shares: bool = True) -> Packed:
    packer = Packer(shares)
    return Packed(
        {name: packer.pack(value, name) for name, value in values.items()}, packer.tensors
    )


def content(value: Any) -> Any:
    if hasattr(value, "state_dict"):
        return value.state_dict()
    return dict(value) if isinstance(value, dict) else value


def fill(target: Any, value: Any) -> None:
    """The reverse of `content`. The script keeps its references."""
    if isinstance(target, torch.nn.Module):
        # Without their versions, modules take the weights for those of an old release.
        value = OrderedDict(value)
        value._metadata = getattr(target.state_dict(), "_metadata", None)
    if hasattr(target, "load_state_dict"):
        target.load_state_dict(value)
    elif isinstance(target, torch.Tensor):
        target.detach().copy_(value)
    elif isinstance(target, list):
        target[:] = value
    else:
        for key, old in target.items():
            new = value.get(key)
            if (
                isinstance(old, torch.Tensor)
                and isinstance(new, torch.Tensor)
                and (old.shape, old.dtype) == (new.shape, new.dtype)
            ):
                old.detach().copy_(new)
                value[key] = old
        target.clear()
        target.update(value)


def load_optimizer(optimizer: Any, saved: dict[str, Any]) -> None:
    optimizer.load_state_dict(saved)
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    numbers = [number for group in saved["param_groups"] for number in group["params"]]
    for parameter, number in zip(parameters, numbers, strict=True):
        for key, value in saved["state"].get(number, {}).items():
            loaded = optimizer.state[parameter].get(key)
            if (
                not isinstance(value, torch.Tensor)
                or not isinstance(loaded, torch.Tensor)
                or value.is_sparse
            ):
                continue
            # PyTorch rounds moments to the parameter's type. And fused kernels expect the parameter's memory layout.
            if loaded.dtype != value.dtype:
                loaded = value.to(loaded.device)
            if (
                key != "step"
                and loaded.shape == parameter.shape
                and loaded.stride() != parameter.stride()
            ):
                loaded = torch.empty_like(
                    parameter, dtype=loaded.dtype, device=loaded.device
                ).copy_(loaded)
            optimizer.state[parameter][key] = loaded
