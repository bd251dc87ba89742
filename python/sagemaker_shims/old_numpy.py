"""Restores the aliases that NumPy 1.24 removed, such as `np.float`, for scripts written for old images."""

from types import ModuleType

from cohort_sdk import CHANGES


def add_aliases(module: ModuleType) -> None:
    for builtin_type in (bool, complex, float, int, object, str):
        vars(module).setdefault(builtin_type.__name__, builtin_type)


CHANGES["numpy"] = add_aliases
