"""Chooses the files of a channel's table by the rules that all algorithms follow."""

from __future__ import annotations

from pathlib import Path

from ...files import format_list, plain_reading_problem
from ...reading.sources import files_of
from ..job import Channel, Job


def table_folder(job: Job, channel: Channel, scratch: Path) -> Path:
    """Returns a folder with only the files of the channel's split.

    A flow reads whole folders, so if any file must be skipped, this is a folder of links in `scratch`.
    """
    # Other channels are a flow's further tables. A Delta or Iceberg table lists its files itself.
    is_selected = channel.selects_files and channel.name in ("train", "test")
    if not is_selected or plain_reading_problem(channel.folder):
        return channel.folder

    skipped = {*channel.all_files()} - {*channel.files()}
    files = files_of(channel.folder) if skipped else []
    skipped_names = [str(it.relative_to(channel.folder)) for it in files if it in skipped]
    if not skipped_names:
        return channel.folder

    folder = scratch / "selected" / channel.name
    if not folder.exists():
        folder.mkdir(parents=True)
        job.log(
            f"channel {channel.name}: skipped as another split, or as no data: {format_list(skipped_names)}"
        )
        for file in {*files} - skipped:
            link = folder / file.relative_to(channel.folder)
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(file.absolute())
    return folder
