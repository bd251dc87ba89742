"""Lists the libraries that a warm server may preload, and hooks into a script's imports."""

from __future__ import annotations

import os
import sys

# Avoids importing `typing` at startup.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

COHORT_PACKAGES = ("cohort", "_cohort")
# Only these libraries are slow enough to import to justify a server.
LARGE_LIBRARIES = ("torch", "transformers")
# Importing these packages should only define things. `stages.py` still checks for side effects.
PRELOADABLE_PACKAGES = frozenset(
    """torch torchvision torchaudio torchdata torchmetrics functorch timm einops transformers accelerate
    datasets evaluate diffusers peft trl tokenizers safetensors huggingface_hub lightning pytorch_lightning
    lightning_fabric lightning_utilities numpy scipy pandas pyarrow sklearn sympy networkx PIL tqdm
    """.split()  # noqa: SIM905
).union(COHORT_PACKAGES)
# These modules are built in or loaded before the script starts, so user files cannot shadow them.
STARTUP_MODULES = frozenset((*sys.modules, *sys.builtin_module_names))

_INSTALL_FOLDERS = (
    os.path.dirname(os.__file__) + "/",
    os.path.dirname(os.path.dirname(__file__)) + "/",
)
# Python hides frames with this filename in tracebacks, and skips them when attributing warnings.
_IMPORTLIB_FILENAME = "<frozen importlib._bootstrap>"


def top_level_package(name: str) -> str:
    return name.partition(".")[0]


def is_installed(path: str) -> bool:
    """Returns whether a file belongs to Python, an installed package or Cohort."""
    path += "/"
    return (
        "/site-packages/" in path or "/dist-packages/" in path or path.startswith(_INSTALL_FOLDERS)
    )


def module_attributes(module: object) -> dict[str, Any]:
    """Returns a module's `__dict__`. Unlike `vars`, this does not load a lazy module."""
    is_module = issubclass(type(module), type(sys))
    namespace: dict[str, Any] = object.__getattribute__(module, "__dict__") if is_module else {}
    return namespace


def is_preloadable(name: str) -> bool:
    """Returns whether `name` resolves to a preloadable library, rather than a user's file such as `datasets.py`."""
    package = top_level_package(name)
    if (
        package not in PRELOADABLE_PACKAGES
        or name.endswith("__main__")
        or name.startswith(__package__)
    ):
        return False

    spec = module_attributes(sys.modules.get(package)).get("__spec__")
    spec = spec or sys.modules["_frozen_importlib_external"].PathFinder.find_spec(package)
    return is_installed(spec.origin or "") if spec else package in COHORT_PACKAGES


def is_large_library_loaded() -> bool:
    return any(name in sys.modules for name in LARGE_LIBRARIES)


def checksum(path: str) -> int | None:
    import zlib

    try:
        with open(path, "rb") as file:
            return zlib.crc32(file.read())
    except OSError:
        return None


def replace(module: str, name: str, function: Callable[..., Any]) -> Callable[[], None]:
    """Replaces an import function, hiding the replacement from tracebacks. Returns a function that undoes the
    patch.
    """
    function.__code__ = function.__code__.replace(co_filename=_IMPORTLIB_FILENAME)
    owner = sys.modules[module]
    original = getattr(owner, name)
    setattr(owner, name, function)

    def undo() -> None:
        if getattr(owner, name) is function:
            setattr(owner, name, original)

    return undo
