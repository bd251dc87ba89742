"""The state of a labeling job: which items are labeled, and which go to labelers next."""

import contextlib
import hashlib
import json
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ..files import InputError, format_count
from . import items, manifest
from .answers import AnswerLog
from .consolidate import consolidate
from .task import Label, Task

SKIPPED_REASON = "everyone who was assigned this item skipped it"


class Job:
    def __init__(self, environment: Mapping[str, str]) -> None:
        settings = json.loads(environment["COHORT_LABELING"])
        uri = settings.pop("data")
        self.max_human_labels = settings.pop("human_max")
        self.max_labeled_percent = settings.pop("percent_max") or 100
        self.task = Task(**settings | {"classes": tuple(settings["classes"])})
        self.items = items.read(self.task.kind, Path(environment["CLUSTER_DATA_ITEMS"]), uri)

        self.output = Path(environment["CLUSTER_OUTPUT_DIR"])
        self.metrics = Path(environment["CLUSTER_METRICS_FILE"])
        self.answers = AnswerLog(self.output / "annotations", self.items)
        existing_labels = (
            (item.index, manifest.existing_label(self.task, item)) for item in self.items
        )
        # Labels already present in the input.
        self.input_labels = {index: label for index, label in existing_labels if label}

        # The latest active learning round. It refers to items by index, so the item list must not change.
        self.round_file = Path(environment["CLUSTER_CHECKPOINT_DIR"]) / "round.json"
        self.digest = hashlib.sha256(" ".join(self.answers.keys).encode()).hexdigest()
        self.round: dict[str, Any] = {}
        self.learner: Any = None
        if self.round_file.exists():
            self.round = json.loads(self.round_file.read_text())
            if self.round["items"] != self.digest:
                raise InputError(
                    "the items have changed since active learning began: restore them, or start "
                    "a new job on the output manifest"
                )

        self.update()

    def update(self) -> None:
        """Recomputes the labels from the answers received so far."""
        self.version, self.responses = self.answers.version, self.answers.now()
        complete_answers = {
            index: [answer for answer in answers_by_person.values() if answer]
            for index, answers_by_person in self.responses.items()
            if len(answers_by_person) >= self.task.people and index not in self.input_labels
        }
        self.skipped = {index for index, answers in complete_answers.items() if not answers}
        self.human_labels = consolidate(
            self.task, {index: it for index, it in complete_answers.items() if it}
        )

        rows = self.round.get("labels", [])
        model_labels = {
            index: Label(value, confidence, False, time) for index, value, confidence, time in rows
        }
        self.labels = model_labels | self.human_labels | self.input_labels
        self.skipped -= self.labels.keys()

    def open(self, indexes: Iterable[int]) -> list[int]:
        return [it for it in indexes if it not in self.labels and it not in self.skipped]

    def is_complete(self) -> bool:
        reached_limit = (
            self.max_human_labels is not None and len(self.human_labels) >= self.max_human_labels
        )
        reached_limit |= 100 * len(self.labels) >= self.max_labeled_percent * len(self.items)
        return reached_limit or len(self.labels) + len(self.skipped) == len(self.items)

    def needs_learning(self) -> bool:
        # `ask` lists the items that the round sent to labelers.
        is_round_done = (
            not self.round or bool(self.round["ask"]) and not self.open(self.round["ask"])
        )
        return self.task.accuracy is not None and is_round_done and not self.is_complete()

    def asked(self) -> list[int]:
        """Returns the items to offer to labelers, in order."""
        if self.is_complete() or self.needs_learning():
            return []
        return self.open(self.round.get("ask") or range(len(self.items)))

    def learn(self) -> None:
        """Runs one round of active learning, which can take a minute."""
        from .active import ActiveLearner

        self.learner = self.learner or ActiveLearner(self.task, self.items)
        next_round = self.learner.step(
            self.human_labels | self.input_labels, self.round.get("state")
        )
        print(next_round.note)

        rows = [
            [index, label.value, label.confidence, label.time]
            for index, label in next_round.labels.items()
        ]
        # If the learner keeps requesting items that were skipped, offer all the remaining items instead.
        next_items = [] if next_round.ask == self.round.get("ask") else next_round.ask
        self.round = {
            "items": self.digest,
            "ask": next_items,
            "labels": rows,
            "state": next_round.state,
        }
        self.round["accuracy"] = next_round.accuracy
        self.replace(self.round_file, [self.round])
        self.update()

    def report(self) -> None:
        """Publishes the progress counters shown in the job's record."""
        human_count = sum(label.is_human for label in self.labels.values())
        counters: dict[str, float] = {
            "items": len(self.items),
            "human": human_count,
            "machine": len(self.labels) - human_count,
            "skipped": len(self.skipped),
            "answers": sum(
                bool(it) for by_person in self.responses.values() for it in by_person.values()
            ),
            "complete": int(self.is_complete()),
        }
        if self.round.get("accuracy") is not None:
            counters["accuracy"] = self.round["accuracy"]

        with self.metrics.open("a") as stream:
            stream.write(json.dumps(counters) + "\n")

    def write(self) -> None:
        """Writes the output manifest, with every item in input order, including unlabeled ones."""

        def lines() -> Iterator[dict[str, Any]]:
            for item in self.items:
                if item.index in self.skipped:
                    yield manifest.failure_line(self.task, item, SKIPPED_REASON)
                elif item.index in self.labels and item.index not in self.input_labels:
                    yield manifest.labeled_line(self.task, item, self.labels[item.index])
                else:
                    yield item.line

        self.replace(self.output / "manifests/output/output.manifest", lines())

    def write_partial(self) -> None:
        """Writes labels for the items that have too few answers. Called when the job stops or finishes."""
        answers = {
            index: [answer for answer in answers_by_person.values() if answer]
            for index, answers_by_person in self.responses.items()
            if index not in self.input_labels
        }

        # Include the complete items, since they help to estimate each labeler's weight.
        labels = consolidate(self.task, answers)
        partial_items = sorted(labels.keys() - self.human_labels.keys())

        path = self.output / "manifests/output/partial.manifest"
        # Overwrite any file left by an earlier stop.
        if partial_items or path.exists():
            lines = (
                manifest.labeled_line(self.task, self.items[index], labels[index])
                for index in partial_items
            )
            self.replace(path, lines)
        if partial_items:
            count = format_count(len(partial_items), "item")
            print(f"{path.name} has {count} with fewer than {self.task.people} answers", flush=True)

    def replace(self, path: Path, lines: Iterable[Any]) -> None:
        temporary_path = self.output / "unfinished"
        for folder in self.output, path.parent:
            folder.mkdir(parents=True, exist_ok=True)
        # Fields copied from the input may contain lone surrogates, which UTF-8 cannot encode. Write these as JSON
        # escapes again.
        with temporary_path.open("w", encoding="utf-8", errors="backslashreplace") as stream:
            stream.writelines(json.dumps(line, ensure_ascii=False) + "\n" for line in lines)
        temporary_path.replace(path)


@contextlib.contextmanager
def exit_on_input_error() -> Iterator[None]:
    """Exits on an input or I/O error. The last line of stderr becomes the job's failure reason."""
    try:
        yield
    except (InputError, OSError) as error:
        sys.stdout.flush()
        print(" ".join(str(error).split()), file=sys.stderr, flush=True)
        os._exit(1)
