"""Finds and writes the checkpoints of one `train` or `fit` call. `training.py` decides when."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from . import calls, peers
from .fallback import Fallback
from .files import FileList, KeptFiles
from .folder import Checkpoint, CheckpointFolder, TrainingPosition, list_file_sizes, root, sort_key
from .hooks import exit_with_error, rank, tell
from .script.kept import KeptState
from .state import WeightTracker

# Writes a snapshot to a folder and returns the name of the entry that the library loads. In a periodic save, ranks
# that write nothing call it with None, because the script's hooks may expect all ranks.
SnapshotWriter = Callable[[Path | None], str]


class Snapshot(NamedTuple):
    position: TrainingPosition
    write: SnapshotWriter


class Checkpoints:
    def __init__(self, recipe: calls.Recipe, script: KeptState) -> None:
        """Chooses this call's folder. All ranks must call this."""
        root_dir = root()
        assert root_dir is not None
        recipe = peers.all_gather(recipe)[0]
        world_size = peers.size()
        call, call_order = peers.broadcast(
            calls.choose(root_dir, recipe, world_size) if world_size == 1 or rank() == 0 else (0, 0)
        )
        calls.claim_folder(root_dir, call)

        self.identity = {
            "call": call,
            "turn": call_order,
            "recipe": recipe,
            "processes": world_size,
            "start": calls.start(),
        }
        self.folder = CheckpointFolder(root_dir, call)
        # A supplement has the script's state for a checkpoint that the script saved itself.
        self._supplements = CheckpointFolder(self.folder.path, "supplements")
        self._script = script
        self.fallback = Fallback(self.folder.path)
        self._previous_collective_save = (0, 0)
        self.files = KeptFiles(self.folder.path / "files", {})
        # The files of the checkpoints that may still be used.
        self._needed_files: dict[str, list[FileList]] = {}

    def find(self, own_checkpoint: Callable[[], Checkpoint | None]) -> Checkpoint | None:
        """Returns the checkpoint from which all ranks resume, and restores its files. All ranks must call this."""
        recovery_checkpoint = self.folder.newest()
        user_checkpoint = self._with_supplement(own_checkpoint()) if recovery_checkpoint else None
        versions_by_rank = peers.all_gather(
            [it and sort_key(it.position) for it in (recovery_checkpoint, user_checkpoint)]
        )
        if any(it[0] != versions_by_rank[0][0] for it in versions_by_rank):
            exit_with_error(
                "the hosts have different checkpoints; restart all processes with `cluster resume`"
            )
        if recovery_checkpoint is None:
            return None

        is_newer = (
            user_checkpoint
            and user_checkpoint.position["step"] > recovery_checkpoint.position["step"]
        )
        # Several calls may save into the same output folder of the script.
        is_same_call = user_checkpoint and all(
            user_checkpoint.position.get(it) == recovery_checkpoint.position[it]
            for it in ("call", "recipe")
        )
        is_usable = is_same_call and all(it == versions_by_rank[0] for it in versions_by_rank)
        checkpoint = (
            user_checkpoint if user_checkpoint and is_newer and is_usable else recovery_checkpoint
        )

        step = checkpoint.position["step"]
        source = "" if checkpoint is recovery_checkpoint else f", from {checkpoint.path}"
        if checkpoint.position["is_finished"]:
            tell(f"--recover: this training has already finished, at step {step}")
        else:
            tell(f"--recover: training continues after step {step}{source}")

        self._previous_collective_save = sort_key(recovery_checkpoint.position)
        trials = peers.all_gather(self.fallback.read_newest())
        self.fallback.start(trials, step, checkpoint.position["is_finished"])
        self._restore_files(checkpoint)
        return checkpoint

    def _with_supplement(self, checkpoint: Checkpoint | None) -> Checkpoint | None:
        # An earlier release recorded no folders, and wrote no supplements.
        if checkpoint is None or "folders" not in checkpoint.position:
            return checkpoint

        step, serial = sort_key(checkpoint.position)
        supplement = self._supplements.newest()
        if supplement and sort_key(supplement.position) == (step, serial + 1):
            return checkpoint._replace(directory=supplement.directory)
        return None

    def _restore_files(self, checkpoint: Checkpoint) -> None:
        if checkpoint.directory:
            self._script.load(checkpoint.directory, self.fallback.trial)
        file_lists = self._script.saved_of_all_ranks("files")
        self._needed_files["newest"] = file_lists
        self.files = KeptFiles(self.folder.path / "files", checkpoint.position.get("folders", {}))
        with self.folder.locked():
            self.files.restore(file_lists)
        # The host's other ranks may read the files next.
        peers.all_gather(None)

    def record_files(self, role: str) -> None:
        """Protects the present files for the checkpoint with this role."""
        self._needed_files[role] = self._script.of_all_ranks("files")

    def prune_files(self) -> None:
        # Another rank may still save the point before the present one.
        needed = [it for file_lists in self._needed_files.values() for it in file_lists]
        self.record_files("last point")
        self.files.prune(needed + self._needed_files["last point"])

    def save_alone(self, snapshot: Snapshot, weights: WeightTracker) -> bool:
        """Saves without other ranks. Returns False if this host already has that step."""
        position, write = snapshot
        with self.folder.locked(), weights.readable():
            newest_checkpoint = self.folder.newest()
            if newest_checkpoint and sort_key(newest_checkpoint.position) >= sort_key(position):
                return False
            if weights.have_diverged():
                raise RuntimeError("its weights contain NaN, so the previous checkpoint is kept")

            writer = f"{calls.attempt_id()}-r{rank()}"
            with self.folder.create_with_cleanup(position, writer) as directory:
                entry = None if weights.have_changed() else write(directory)
                self._script.write(directory)
                # The main thread may have continued during the save.
                if entry is None or weights.have_changed():
                    raise RuntimeError("the program has changed the weights since that step")
                self._script.check_unchanged()
                self.folder.commit(directory, entry, list_file_sizes(directory), position)

            self.folder.prune_before(sort_key(position))
            self._supplements.prune_before(sort_key(position))
        return True

    def save_together(self, snapshot: Snapshot) -> bool:
        """Saves on all ranks, and returns whether all have succeeded."""
        if not self._write_together(self.folder, snapshot):
            return False

        # Keep the previous checkpoint, because a lost host may not have uploaded its shard of the newest.
        self.folder.prune_before(self._previous_collective_save)
        self._supplements.prune_before(self._previous_collective_save)
        self._previous_collective_save = sort_key(snapshot.position)
        self._needed_files["previous"] = self._needed_files.get("newest", [])
        self.record_files("newest")
        return True

    def save_supplement(self, position: TrainingPosition) -> None:
        """Adds the script's state to the checkpoint that it has just saved. All ranks must call this."""
        if not self.fallback.may_save:
            return

        short_position = {name: position[name] for name in ("step", "serial")}
        if self._write_together(self._supplements, Snapshot(short_position, lambda directory: ".")):
            self._supplements.prune_before(sort_key(position))
            self.record_files("supplement")

    def _write_together(self, folder: CheckpointFolder, snapshot: Snapshot) -> bool:
        position, write = snapshot
        directory = folder.create(position, calls.attempt_id())
        entry = write(directory) if position.get("is_plain") is False else "."
        problem = None
        # These writes need no collective, so training can continue if they fail on one rank.
        try:
            if position.get("is_plain"):
                entry = write(directory if rank() == 0 else None)
            self._script.write(directory, is_main_writer=rank() == 0)
        except Exception as error:
            if peers.is_peer_failure(error):
                raise
            problem = repr(error)

        # This also waits until all ranks have written their files.
        if problem := next(filter(None, peers.all_gather(problem)), None):
            shutil.rmtree(directory, ignore_errors=True)
            tell(
                f"warning: --recover could not save step {position['step']}, so the previous checkpoint is kept: {problem}"
            )
            return False

        sizes_by_rank = peers.all_gather(list_file_sizes(directory))
        if rank() == 0:
            files = {name: size for it in sizes_by_rank for name, size in it.items()}
            folder.commit(directory, entry, files, position)
        # No rank may exit, or remove the previous checkpoint, before the commit.
        peers.all_gather(None)
        return True
