"""The state that a rank needs to continue training: the model, the optimizers, the script's extra objects, and the
position in the data.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

import torch

from .buffers import fit_buffer, fit_buffers, non_persistent_buffers
from .dtensors import (
    DirectShardCopies,
    Meshes,
    Sharding,
    describe_sharding,
    is_dtensor,
    local_shard,
)
from .errors import raise_usage_error
from .fingerprints import dataset_fingerprints, fingerprint
from .room import TensorPool
from .tree import NamedTensors, StatePacker, checksum, digest, dtype_name, unpack

# The name prefix of the extra objects passed as `Run(state=...)`.
EXTRA_STATE_PREFIX = "state."
# The part of the state with the non-persistent buffers that differed between ranks.
KEPT_BUFFERS = "buffers"
PARALLEL_WRAPPERS = (
    "DistributedDataParallel",
    "DataParallel",
    "FullyShardedDataParallel",
)


@dataclass
class Progress:
    completed: int = 0
    # The number of microbatches in a global batch; 0 until the first group has formed.
    pieces: int = 0
    # The checksum of the samples used so far in this epoch.
    used: list[int] = field(default_factory=lambda: [0, 0, 0, 0])
    # Whether `Run.stop` was called.
    ended: bool = False
    # For a stream, the fields of each lane's position.
    lanes: list[list[Any]] = field(default_factory=list)


@dataclass
class PackedState:
    """Each part of the state as a JSON tree, plus the tensors that the trees refer to. The tensors are live, not
    copies.
    """

    trees: dict[str, Any]
    tensors: NamedTensors

    def digests(self) -> dict[str, str]:
        return {name: digest(tree, self.tensors) for name, tree in self.trees.items()}

    def shardings(self) -> dict[str, Sharding]:
        tensors = self.tensors.items()
        return {name: describe_sharding(name, it) for name, it in tensors if is_dtensor(it)}


def listed(value: object) -> list[Any]:
    return [] if value is None else list(value) if isinstance(value, list | tuple) else [value]


def with_numbered_names(name: str, values: list[Any]) -> dict[str, Any]:
    return {f"{name}{index + 1 if index else ''}": value for index, value in enumerate(values)}


class TrainingState:
    def __init__(
        self,
        model: Any,
        optimizer: Any,
        scheduler: Any,
        scaler: Any,
        extra_objects: Mapping[str, Any],
        is_sharded: bool = False,
    ) -> None:
        check_model(model, is_sharded)
        self.is_sharded = is_sharded
        # `torch.compile` wraps the model and changes the names of its weights.
        self.model = getattr(model, "_orig_mod", model)
        self.optimizers = listed(optimizer)
        self.schedulers = listed(scheduler)
        self.scaler = scaler
        self.extra_state = {
            f"{EXTRA_STATE_PREFIX}{name}": value for name, value in extra_objects.items()
        }
        self._check_objects()

        self.progress = Progress()
        # Whether this process holds the run's state. Until it joins the run, it has only its own initial weights.
        self.is_held = False

        model_parameters = dict.fromkeys(self.model.parameters())
        self._optimized = self._optimizer_parameters()
        # Optimized parameters outside the model, such as a loss temperature.
        self._outside = [p for p in dict.fromkeys(self._optimized) if p not in model_parameters]
        self.parameters: list[torch.Tensor] = [*model_parameters, *self._outside]
        if model_parameters and not any(p in model_parameters for p in self._optimized):
            raise_usage_error(
                "the optimizer has none of the model's parameters; create it from model.parameters()"
            )

        self._objects = {
            "model": self.model,
            **with_numbered_names("optimizer", self.optimizers),
            **with_numbered_names("scheduler", self.schedulers),
            **with_numbered_names("scaler", listed(scaler)),
            **self.extra_state,
        }

        # These describe what the script has set up, before training or loading changes it.
        self.signature: dict[str, str] = {}
        self.data_fingerprints: dict[str, str] = {}
        self.buffer_fingerprints: dict[str, str] = {}
        # The non-persistent buffers that a new rank cannot compute for itself.
        self.kept_buffers: set[str] = set()

        # Packing rejects unserializable state now, rather than at the first failure.
        self.meshes = Meshes(self.pack().tensors.values())
        self.settings = self._settings()
        self.tensor_pool = TensorPool()

    def _settings(self) -> dict[str, str]:
        """Returns the optimizer and scheduler hyperparameters, which loading a checkpoint overwrites."""
        sources = {
            name: scheduler.state_dict()
            for name, scheduler in self._objects.items()
            if isinstance(scheduler, torch.optim.lr_scheduler.LRScheduler)
        }
        for name, optimizer in with_numbered_names("optimizer", self.optimizers).items():
            sources.update(with_numbered_names(f"{name}.group", optimizer.param_groups))

        return {
            f"`{name}.{key}`": repr(value)
            for name, source in sources.items()
            for key, value in source.items()
            if isinstance(value, int | float | tuple) and not key.startswith(("_", "initial_"))
        }

    def preallocate(self) -> None:
        """Preallocates memory for receiving the weights and the moments of Adam-like optimizers."""
        groups = [
            group
            for optimizer in self.optimizers
            for group in optimizer.param_groups
            if "betas" in group
        ]
        adam_parameters = [p for group in groups for p in group["params"] if p.requires_grad]
        self.tensor_pool.prepare(
            "model", [(p.dtype, local_shard(p).shape) for p in self.parameters]
        )
        # Adam keeps two moments for each parameter.
        self.tensor_pool.prepare(
            "optimizer", [(p.dtype, local_shard(p).shape) for p in adam_parameters] * 2
        )

    def _check_objects(self) -> None:
        if not self.optimizers or not all(
            hasattr(optimizer, "param_groups") for optimizer in self.optimizers
        ):
            raise_usage_error("`optimizer` must be a torch.optim.Optimizer or a list of them")

        for name, value in self.extra_state.items():
            if not hasattr(value, "load_state_dict") and not isinstance(
                value, dict | list | torch.Tensor
            ):
                raise_usage_error(
                    f"`{name}` is a {type(value).__name__}; expected a dict, a list, a tensor, or an object with "
                    "state_dict() and load_state_dict()"
                )

        if any(
            isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau)
            for scheduler in self.schedulers
        ):
            raise_usage_error(
                "ReduceLROnPlateau needs a metric: pass it as state={'plateau': scheduler} and step it yourself"
            )

        is_scheduled = any(
            "initial_lr" in group
            for optimizer in self.optimizers
            for group in optimizer.param_groups
        )
        possible_schedulers = [
            value
            for value in self.extra_state.values()
            if not isinstance(value, dict | list | torch.Tensor | torch.nn.Module)
        ]
        if is_scheduled and not self.schedulers and not possible_schedulers:
            raise_usage_error(
                "the optimizer has a scheduler that Run does not know about, so a new rank would restart it: pass it as "
                "scheduler=, or in state= if you step it yourself"
            )

    def _optimizer_parameters(self) -> list[torch.Tensor]:
        return [
            p
            for optimizer in self.optimizers
            for group in optimizer.param_groups
            for p in group["params"]
        ]

    def check_parameters(self) -> None:
        if len(self._optimizer_parameters()) != len(self._optimized):
            raise_usage_error(
                "the optimizer's parameters changed during training, and a new rank would not have them: give it all "
                "of them at the start, and toggle requires_grad instead"
            )

    def record_inputs(self, dataset: Any) -> None:
        """Notes what ranks and checkpoints are compared by. `dataset` is None for a stream."""
        self.signature = self._signature()
        self.data_fingerprints = {} if dataset is None else dataset_fingerprints(dataset)
        self.buffer_fingerprints = {
            name: f"{fingerprint(buffer)} {checksum(buffer)}"
            for name, buffer in non_persistent_buffers(self.model).items()
        }

    def check_restorable(self) -> None:
        """Rejects what the steps have added to the state, if a new rank could not receive it."""
        for name, sharding in self.pack().shardings().items():
            self.meshes.check(name, sharding)

    def _signature(self) -> dict[str, str]:
        """Returns the properties that must match for one state to be loaded into another."""
        properties = {f"`{name}`": "present" for name in self._objects}
        for name, value in self.model.state_dict().items():
            if isinstance(value, torch.Tensor):
                properties[f"`model.{name}`"] = f"{dtype_name(value.dtype)}{list(value.shape)}"
            if is_dtensor(value):
                sharding = describe_sharding(name, value)
                properties[f"`model.{name}`"] += (
                    f" split along {sharding['placements']} of the mesh {sharding['mesh']}"
                )

        for name, optimizer in with_numbered_names("optimizer", self.optimizers).items():
            properties[f"`{name}`"] = (
                f"{type(optimizer).__name__} of {[len(group['params']) for group in optimizer.param_groups]} tensors"
            )
        properties.update(
            {
                f"`{name}`": type(scheduler).__name__
                for name, scheduler in with_numbered_names("scheduler", self.schedulers).items()
            }
        )
        return properties

    def pack(self, shares: bool = True) -> PackedState:
        values = {name: content(value) for name, value in self._objects.items()}
        values["parameters"] = {
            "outside": self._outside,
            "trained": [p.requires_grad for p in self.parameters],
        }
        values["progress"] = asdict(self.progress)

        # Unused parts are left out, so that ranks of earlier releases compute the same digests.
        if not self.progress.lanes:
            del values["progress"]["lanes"]
        if self.kept_buffers:
            buffers = non_persistent_buffers(self.model).items()
            values[KEPT_BUFFERS] = {name: it for name, it in buffers if name in self.kept_buffers}
        return packed(values, shares)

    def load(
        self, state: PackedState, shardings: Mapping[str, Sharding], device: torch.device
    ) -> None:
        """Loads a state in which the tensors named in `shardings` are this rank's shards."""
        for name, sharding in shardings.items():
            state.tensors[name] = self.meshes.assemble(state.tensors[name], sharding)

        for name, target in self._objects.items():
            # Leave module weights on the CPU: the module copies them, and a second model may not fit on the GPU.
            target_device = None if isinstance(target, torch.nn.Module) else device
            value = unpack(state.trees[name], state.tensors, target_device)
            if any(target is optimizer for optimizer in self.optimizers):
                load_optimizer(target, value)
            elif self.is_sharded:
                with DirectShardCopies():
                    fill(target, value)
            else:
                fill(target, value)

        parameters = unpack(state.trees["parameters"], state.tensors, None)
        for parameter, value in zip(self._outside, parameters["outside"], strict=True):
            fill(parameter, value)
        for parameter, is_trained in zip(self.parameters, parameters["trained"], strict=True):
            parameter.requires_grad_(is_trained)

        buffers = unpack(state.trees.get(KEPT_BUFFERS), state.tensors, None) or {}
        for name, value in buffers.items():
            path, _, buffer_name = name.rpartition(".")
            fit_buffer(self.model.get_submodule(path), buffer_name, value, device).copy_(value)
        self.kept_buffers.update(buffers)

        self.progress = Progress(**unpack(state.trees["progress"], state.tensors, None))


def difference(
    found: Mapping[str, Any], expected: Mapping[str, Any]
) -> tuple[str, Any, Any] | None:
    """Returns the first key whose values differ, with both values, or None."""
    for name in {**expected, **found}:
        if found.get(name) != expected.get(name):
            return name, found.get(name, "absent"), expected.get(name, "absent")
    return None


class StepRollback:
    """Rolls back the script's changes to its extra objects and optimizer settings around an interrupted step.

    Copying large tensors at every step would be too slow, so they are copied at the interruption, before the code
    after the `with` block runs.
    """

    def __init__(self, state: TrainingState) -> None:
        self._extra_state = state.extra_state
        self._model = state.model
        self._weights = {"model": ""}
        self._groups = [group for optimizer in state.optimizers for group in optimizer.param_groups]
        settings = [
            {key: value for key, value in group.items() if key not in ("params", "param_names")}
            for group in self._groups
        ]
        self._before = packed(
            {
                "settings": settings,
                **{name: content(value) for name, value in self._extra_state.items()},
            }
        )
        self._copy(lambda tensor: tensor.numel() == 1)

    def _copy(self, should_clone: Callable[[torch.Tensor], bool]) -> None:
        tensors = self._before.tensors
        tensors.update(
            {name: tensor.clone() for name, tensor in tensors.items() if should_clone(tensor)}
        )

    def interrupted(self) -> None:
        self._copy(lambda tensor: tensor.numel() > 1)
        self._weights = self._digests()

    def _digests(self) -> dict[str, str]:
        return packed({"model": content(self._model)}).digests()

    def has_model_changed(self) -> bool:
        """Returns whether the model changed since the interruption. Uses digests, because a copy may not fit in
        memory.
        """
        return self._digests() != self._weights

    def apply(self) -> None:
        values = {
            name: unpack(tree, self._before.tensors, None)
            for name, tree in self._before.trees.items()
        }
        for group, settings in zip(self._groups, values["settings"], strict=True):
            group.update(settings)
        for name, target in self._extra_state.items():
            fill(target, values[name])


def check_model(model: object, is_sharded: bool) -> None:
    if not isinstance(model, torch.nn.Module):
        raise_usage_error(
            f"`model` is a {type(model).__name__}; expected a torch.nn.Module (use nn.ModuleDict for several)"
        )

    for module in model.modules():
        for base in type(module).__mro__:
            if base.__name__ in PARALLEL_WRAPPERS:
                raise_usage_error(
                    f"the model is wrapped in {base.__name__}; pass the plain model, as Run averages the gradients itself"
                )
        if isinstance(module, torch.nn.SyncBatchNorm):
            raise_usage_error(
                "the model has a SyncBatchNorm, which needs a process group of its own; use BatchNorm or GroupNorm"
            )

    for name, parameter in model.named_parameters():
        if torch.nn.parameter.is_lazy(parameter) or parameter.is_meta:
            raise_usage_error(
                f"the parameter `{name}` has no values yet; initialise the model before you create the Run"
            )
        if is_dtensor(parameter) and not is_sharded:
            raise_usage_error(
                f"the parameter `{name}` is sharded, but there is no replica group; shard the model over the mesh of "
                "cohort.torch.init_group(N), and pass group_size=N"
            )


def packed(values: Mapping[str, Any], shares: bool = True) -> PackedState:
    packer = StatePacker(shares)
    return PackedState(
        {name: packer.pack(value, name) for name, value in values.items()}, packer.tensors
    )


def content(value: object) -> Any:
    if hasattr(value, "state_dict"):
        return value.state_dict()
    return dict(value) if isinstance(value, dict) else value


def fill(target: Any, value: Any) -> None:
    """Restores `target` in place, so that the script's references stay valid. `value` is its saved state."""
    if isinstance(target, torch.nn.Module):
        fit_buffers(target, value)
        # Without version metadata, modules assume that the weights come from an old PyTorch release.
        value = OrderedDict(value)
        value._metadata = getattr(target.state_dict(), "_metadata", None)

    if hasattr(target, "load_state_dict"):
        target.load_state_dict(value)
    elif isinstance(target, torch.Tensor):
        if target.shape != value.shape:
            target.data = target.new_empty(value.shape)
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


def load_optimizer(optimizer: torch.optim.Optimizer, saved: dict[str, Any]) -> None:
    optimizer.load_state_dict(saved)
    has_default_loading = type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict
    if "param_groups" not in saved or "state" not in saved:
        # A wrapper may have a format of its own.
        return

    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    saved_ids = [saved_id for group in saved["param_groups"] for saved_id in group["params"]]
    for parameter, saved_id in zip(parameters, saved_ids, strict=True):
        for key, value in saved["state"].get(saved_id, {}).items():
            loaded = optimizer.state[parameter].get(key)
            if has_default_loading and isinstance(value, str | list | tuple | dict | deque):
                # PyTorch casts the tensors in containers too, and garbles strings.
                optimizer.state[parameter][key] = value
            if (
                not isinstance(value, torch.Tensor)
                or not isinstance(loaded, torch.Tensor)
                or value.is_sparse
            ):
                continue

            # Undo PyTorch's cast of moments to the parameter's dtype, and match the parameter's memory layout,
            # which fused kernels expect.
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
