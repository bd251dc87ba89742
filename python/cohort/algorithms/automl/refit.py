"""Schedules the final fit on a large table, and reports which rows were used.

Each ensemble member gets several models, each fitted on a few shards, and averages them like per-fold models. The
fits are independent, so they run on all workers, are checkpointed, and can end when the time is up.
"""

import math

import numpy

from . import sampling, space
from .prepared import PreparedData
from .search import FIRST_REFIT, MAX_DENSE_CELLS, Candidate, FitResult, Search, Task
from .target import FOLD_COUNT

# A fit starts only if this multiple of its estimated duration is left.
TIME_MARGIN = 1.25
LIMIT_EXPLANATIONS = {
    "time": "the time limit allowed no more",
    "failure": "some fits failed, as the job's log shows",
    "model_size": "more would make the model too large",
}


def round_factor(family: str, shard_count: int) -> float:
    """Returns how many times more rounds a fit on `shard_count` shards gets than a fit of the search."""
    if family == "network":
        # Its epochs have a fixed number of rows.
        return 1.1 * shard_count
    return 1.1 * math.pow(shard_count, 1 / 3)


class Refit:
    def __init__(
        self,
        search: Search,
        members: list[tuple[Candidate, float]],
        shard_count: int,
        speedup: float,
    ) -> None:
        """`speedup` estimates how much faster a worker is than in the search, where it had fewer threads."""
        self.search = search
        self.members = members
        self.shard_count = shard_count
        self.speedup = speedup
        # Each entry is a member and an index into its `refit_shards`.
        self.queue: list[tuple[Candidate, int]] = []
        self.failed_fits = 0

    def search_fits(self, candidate: Candidate) -> list[FitResult]:
        return [candidate.fits[fold] for fold in range(self.search.compared)]

    def search_rounds(self, candidate: Candidate) -> float:
        return float(numpy.mean([it.rounds for it in self.search_fits(candidate)]))

    def estimate_seconds(self, candidate: Candidate, shard_count: int) -> float:
        if finished := candidate.refits():
            return shard_count * max(float(fit.seconds) / len(shards) for shards, fit in finished)

        seconds = float(numpy.mean([it.seconds for it in self.search_fits(candidate)]))
        if candidate.family in space.LEARNING_RATE_FACTORS:
            seconds *= round_factor(candidate.family, shard_count) / self.speedup
        return seconds * shard_count

    def shards_per_model(self, candidate: Candidate, seconds: float) -> int:
        """Returns the most shards that one fit can take, within the size limits and `seconds`."""
        count = min(sampling.MAX_SHARDS_IN_MEMORY, self.shard_count)
        if candidate.family not in space.LEARNING_RATE_FACTORS:
            shard_cells = self.search.dense_cells(candidate.settings.get("pieces", 0))
            count = min(count, MAX_DENSE_CELLS // shard_cells)

        while count > 1 and TIME_MARGIN * self.estimate_seconds(candidate, count) > seconds:
            count -= 1
        return count

    def model_sizes(self, candidate: Candidate, weight: float, seconds: float) -> list[int]:
        """Returns the number of shards for each of a member's models."""
        max_size = self.shards_per_model(candidate, seconds)
        # A member gets no more models than on a small table, unless it needs them to cover its share of the shards.
        share = math.ceil(weight * self.shard_count)
        total = min(self.shard_count, max(FOLD_COUNT * max_size, share))
        return [len(it) for it in numpy.array_split(range(total), math.ceil(total / max_size))]

    def plan(self, seconds_left: float, workers: int) -> None:
        """Assigns shards to the members' models, and queues the fits. A checkpoint's assignments are kept."""
        models = []
        for candidate, weight in self.members:
            seconds = seconds_left * min(1, weight * workers)
            restored_sizes = [len(it) for it in candidate.refit_shards]
            sizes = restored_sizes or self.model_sizes(candidate, weight, seconds)
            models += [(index / weight, candidate, index, size) for index, size in enumerate(sizes)]

        # Every member gets one model first. After that, members with more weight get more turns.
        use_counts = numpy.zeros(self.shard_count, int)
        for _, candidate, index, size in sorted(models, key=lambda it: it[0]):
            if index == len(candidate.refit_shards):
                # Prefer the least used shards, so that the ensemble covers the table as early as possible.
                assigned = {shard for shards in candidate.refit_shards for shard in shards}
                by_use = use_counts.argsort(kind="stable").tolist()
                candidate.refit_shards.append([it for it in by_use if it not in assigned][:size])

            use_counts[candidate.refit_shards[index]] += 1
            if FIRST_REFIT - index not in candidate.fits:
                self.queue.append((candidate, index))

    def next_task(self, seconds_left: float) -> Task | None:
        while self.queue:
            candidate, index = self.queue.pop(0)
            shards = candidate.refit_shards[index]
            if TIME_MARGIN * self.estimate_seconds(candidate, len(shards)) >= seconds_left:
                continue

            rounds = self.search_rounds(candidate) * round_factor(candidate.family, len(shards))
            return Task(
                candidate.trial,
                candidate.family,
                candidate.settings,
                fold=FIRST_REFIT - index,
                seconds=seconds_left,
                rounds=math.ceil(rounds),
                shards=shards,
            )
        return None

    def record(self, task: Task, fit: FitResult | str) -> str:
        """Records a fit or its error message, and returns the outcome for the log."""
        if isinstance(fit, str):
            self.failed_fits += 1
            return f"failed: {fit}"
        # Such a model could be worse than the one from the search, which it would replace.
        if fit.rounds < self.search_rounds(self.search.candidates[task.trial]):
            return "ran out of time, and is not used"

        self.search.record(task, fit)
        return f"took {fit.seconds:.1f} s"

    def add_to_report(self, data: PreparedData, search_fit_rows: int) -> str:
        """Completes the report's `sampling` section, and returns its new message.

        `search_fit_rows` is the number of rows behind a member that was not refitted.
        """
        shards = data.shards
        assert shards, "only large tables are refitted"
        used_shards = set[int]()
        rows_by_member = {}
        for candidate, _ in self.members:
            member_shards = [shard for indices, _ in candidate.refits() for shard in indices]
            rows_by_member[candidate.name] = shards.distinct_rows(member_shards) or search_fit_rows
            used_shards.update(member_shards)

        final_rows = shards.distinct_rows(used_shards)
        total_rows = data.train.total_rows
        limit = None
        message = f"the final fit used all {total_rows:,} training rows"
        if final_rows < total_rows:
            limit = "failure" if self.failed_fits else "time"
            if len(used_shards) == self.shard_count:
                limit = "model_size"

            outcome = "the final fit used" if final_rows else "the model was not refitted, and uses"
            final_rows = final_rows or search_fit_rows
            message = f"{outcome} {final_rows:,} of the {total_rows:,} training rows: {LIMIT_EXPLANATIONS[limit]}"
        if (fewest_rows := min(rows_by_member.values())) < final_rows:
            message += f"; each ensemble member used at least {fewest_rows:,}"

        section = data.report["sampling"]
        section |= {"final_rows": final_rows, "member_rows": rows_by_member, "limited_by": limit}
        section["messages"].append(message)
        data.report["notes"].append(message)
        return message
