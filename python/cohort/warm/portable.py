"""Converts a warm server's imports into a record for a spare host, and back.

The record passes through the store, so it has no environment. It only lists the variables that a launcher or the
script has set and that an import may read. This host's folders are replaced by placeholders.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from . import launch, wire
from .record import changes

if TYPE_CHECKING:
    from .stages import ImportStage

# A variable never leaves the host if a word of its name ends like this.
SECRET_ENDINGS = ("TOKEN", "KEY", "SECRET", "PASS", "PASSWORD", "CREDENTIALS", "AUTH", "PROXY")
# Shorter values, such as `1`, occur in a command line by chance.
MIN_SECRET_LENGTH = 8


class HostValues:
    """The paths and secrets that each host fills in itself. `variables` is a server's initial environment."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        values = {
            name: value for name, value in variables.items() if name.startswith("CLUSTER_DATA_")
        }
        # An entry point may have put a secret on the command line. The other host has its own copy.
        for name, value in variables.items():
            if is_secret(name) and len(value) >= MIN_SECRET_LENGTH:
                values[name] = value

        # A server's site folder is RUN/warm/site.
        values["run"] = os.path.dirname(os.path.dirname(launch.site_folder()))
        values["environment"] = sys.prefix
        values["python"] = sys.base_prefix

        # One value may contain another, so the longest comes first.
        names = sorted(values, key=lambda name: -len(values[name]))
        self.placeholders = [(values[name], f"\0{name}\0") for name in names if values[name]]

    def abbreviate(self, value: Any) -> Any:
        return replace_in_strings(value, self.placeholders)

    def expand(self, value: Any) -> Any:
        return replace_in_strings(value, [(name, path) for path, name in self.placeholders])


def replace_in_strings(value: Any, replacements: list[tuple[str, str]]) -> Any:
    if isinstance(value, dict):
        return {key: replace_in_strings(item, replacements) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(replace_in_strings(item, replacements) for item in value)
    if isinstance(value, str):
        for old, new in replacements:
            value = value.replace(old, new)
    return value


class RecordConverter:
    """Converts records for one server. Must be created before that server changes its environment."""

    def __init__(self, recorded_launch: dict[str, Any]) -> None:
        self.launch = recorded_launch
        self.variables = os.environ.copy()
        self.host_values = HostValues(self.variables)

    def export(self, script: object, start: dict[str, str], stages: list[ImportStage]) -> str:
        """Returns the arguments of a `record` line. It ends before the first import that needs a secret."""
        launcher_variables = changes(self.variables, start)
        # This one names the recorded process's own site folder.
        launcher_variables.pop("PYTHONPATH", None)

        record: dict[str, Any] = {"script": script, "changes": {}, "stages": []}
        for stage in stages:
            from_launcher = variables_read_by(stage, launcher_variables)
            from_script = variables_read_by(stage, stage.record["own"])
            if any(map(is_secret, from_launcher | from_script)):
                break
            record["changes"].update(from_launcher)
            record["stages"].append(stage.record | {"own": from_script})

        # The command's own environment comes first on every host's PATH.
        is_on_path = self.variables.get("VIRTUAL_ENV") == sys.prefix
        python = os.path.basename(sys.executable) if is_on_path else sys.executable

        packed_launch = wire.pack(self.host_values.abbreviate(self.launch))
        packed_record = wire.pack(self.host_values.abbreviate(record))
        return f"{launch.PROGRAM_ID} {packed_launch} {packed_record} {python}"

    def localize(self, exported: dict[str, Any]) -> dict[str, Any]:
        """Returns the record that a process on this host would have sent."""
        record: dict[str, Any] = self.host_values.expand(exported)
        start = self.variables | record.pop("changes")
        record["start"] = {name: value for name, value in start.items() if value is not None}
        return record


def variables_read_by(stage: ImportStage, variables: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in variables.items() if stage.may_read(name)}


def is_secret(name: str) -> bool:
    return any(word.endswith(SECRET_ENDINGS) for word in name.upper().split("_"))
