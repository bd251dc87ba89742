"""Which libraries may be imported in advance, and how to see a program's imports."""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

OURS = ("cohort", "_cohort")
# Only these are worth a server.
LARGE = ("torch", "transformers")
# Importing these only defines things. `stages.py` still checks that.
KNOWN = frozenset(
    """torch torchvision torchaudio torchdata torchmetrics functorch timm einops transformers accelerate
    datasets evaluate diffusers peft trl tokenizers safetensors huggingface_hub lightning pytorch_lightning
    lightning_fabric lightning_utilities numpy scipy pandas pyarrow sklearn sympy networkx PIL tqdm
    """.split()  # noqa: SIM905
).union(OURS)
# No file of the user can take the place of these.
BEFORE_PROGRAM = frozenset((*sys.modules, *sys.builtin_module_names))

_FOLDERS = (os.path.dirname(os.__file__) + "/", os.path.dirname(os.path.dirname(__file__)) + "/")
# Python hides frames of this file in tracebacks, and skips them when it places a warning.
_IMPORTER = "<frozen importlib._bootstrap>"


def top(name: str) -> str:
    return name.partition(".")[0]


def is_installed(path: str) -> bool:
    """Whether a file belongs to Python, to an installed package or to Cohort."""
    path += "/"
    return "/site-packages/" in path or "/dist-packages/" in path or path.startswith(_FOLDERS)


def attributes(module: object) -> dict[str, Any]:
    """`vars` would load a lazy module."""
    is_module = issubclass(type(module), type(sys))
    found: dict[str, Any] = object.__getattribute__(module, "__dict__") if is_module else {}
    return found


def is_known(name: str) -> bool:
    """Many programs have a `datasets.py` of their own."""
    package = top(name)
    if package not in KNOWN or name.endswith("__main__") or name.startswith(__package__):
        return False
    spec = attributes(sys.modules.get(package)).get("__spec__")
    spec = spec or sys.modules["_frozen_importlib_external"].PathFinder.find_spec(package)
    return is_installed(spec.origin or "") if spec else package in OURS


def is_large_loaded() -> bool:
    return any(name in sys.modules for name in LARGE)


def checksum(path: str) -> int | None:
    import zlib

    try:
        with open(path, "rb") as file:
            return zlib.crc32(file.read())
    except OSError:
        return None


def replace(module: str, name: str, function: Callable[..., Any]) -> Callable[[], None]:
    """Puts a function into Python's importer, where the program does not see it. The result undoes that."""
    function.__code__ = function.__code__.replace(co_filename=_IMPORTER)
    owner = sys.modules[module]
    former = getattr(owner, name)
    setattr(owner, name, function)

    def undo() -> None:
        if getattr(owner, name) is function:
            setattr(owner, name, former)

    return undo
