"""The state of a labeling job: which items have labels, and which ones people get next."""

import contextlib
import hashlib
import json
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ..files import Refusal, counted
from . import items, manifest
from .answers import Answers
from .consolidate import consolidate
from .task import Label, Task

SKIPPED = "everybody who got this item has skipped it"


class Job:
    def __init__(self, variables: Mapping[str, str]) -> None:
        given = json.loads(variables["COHORT_LABELING"])
        uri, self.human_max = given.pop("data"), given.pop("human_max")
        self.percent_max = given.pop("percent_max") or 100
        self.task = Task(**given | {"classes": tuple(given["classes"])})
        self.items = items.read(self.task.kind, Path(variables["CLUSTER_DATA_ITEMS"]), uri)
        self.output = Path(variables["CLUSTER_OUTPUT_DIR"])
        self.metrics = Path(variables["CLUSTER_METRICS_FILE"])
        self.answers = Answers(self.output / "annotations", self.items)
        found = ((item.index, manifest.label_of(self.task, item)) for item in self.items)
        # The labels that the input has already.
        self.given = {index: label for index, label in found if label}

        # The last round of active learning. It knows the items by their indexes.
        self.round_file = Path(variables["CLUSTER_CHECKPOINT_DIR"]) / "round.json"
        self.digest = hashlib.sha256(" ".join(self.answers.keys).encode()).hexdigest()
        self.round: dict[str, Any] = {}
        self.learner: Any = None
        if self.round_file.exists():
            self.round = json.loads(self.round_file.read_text())
            if self.round["items"] != self.digest:
                raise Refusal(
                    "the items have changed since active learning began: restore them, or start "
                    "a new job on the output manifest"
                )
        self.update()

    def update(self) -> None:
        """Takes in the answers so far."""
        self.version, self.responses = self.answers.version, self.answers.now()
        complete = {
            index: [answer for answer in people.values() if answer]
            for index, people in self.responses.items()
            if len(people) >= self.task.people and index not in self.given
        }
        self.skipped = {index for index, answers in complete.items() if not answers}
        self.human = consolidate(self.task, {at: it for at, it in complete.items() if it})
        rows = self.round.get("labels", [])
        model = {at: Label(value, sure, False, time) for at, value, sure, time in rows}
        self.labels = model | self.human | self.given
        self.skipped -= self.labels.keys()

    def open(self, indexes: Iterable[int]) -> list[int]:
        return [it for it in indexes if it not in self.labels and it not in self.skipped]

    def is_complete(self) -> bool:
        is_enough = self.human_max is not None and len(self.human) >= self.human_max
        is_enough |= 100 * len(self.labels) >= self.percent_max * len(self.items)
        return is_enough or len(self.labels) + len(self.skipped) == len(self.items)

    def needs_learning(self) -> bool:
        has_answers = not self.round or bool(self.round["ask"]) and not self.open(self.round["ask"])
        return self.task.accuracy is not None and has_answers and not self.is_complete()

    def asked(self) -> list[int]:
        """The items for people, in order."""
        if self.is_complete() or self.needs_learning():
            return []
        return self.open(self.round.get("ask") or range(len(self.items)))

    def learn(self) -> None:
        """One round of active learning. It can take a minute."""
        from .active import Learner

        self.learner = self.learner or Learner(self.task, self.items)
        new = self.learner.step(self.human | self.given, self.round.get("state"))
        print(new.note)
        rows = [[at, it.value, it.confidence, it.time] for at, it in new.labels.items()]
        # If it insists on items that people have skipped, they get all the rest.
        ask = [] if new.ask == self.round.get("ask") else new.ask
        self.round = {"items": self.digest, "ask": ask, "labels": rows, "state": new.state}
        self.round["accuracy"] = new.accuracy
        self.replace(self.round_file, [self.round])
        self.update()

    def report(self) -> None:
        """The record of the job shows these numbers."""
        human = sum(label.is_human for label in self.labels.values())
        numbers: dict[str, float] = {
            "items": len(self.items),
            "human": human,
            "machine": len(self.labels) - human,
            "skipped": len(self.skipped),
            "answers": sum(bool(it) for all in self.responses.values() for it in all.values()),
            "complete": int(self.is_complete()),
        }
        if self.round.get("accuracy") is not None:
            numbers["accuracy"] = self.round["accuracy"]
        with self.metrics.open("a") as stream:
            stream.write(json.dumps(numbers) + "\n")

    def write(self) -> None:
        """The output has all items in the order of the input, also those without a label."""

        def lines() -> Iterator[dict[str, Any]]:
            for item in self.items:
                if item.index in self.skipped:
                    yield manifest.failure(self.task, item, SKIPPED)
                elif item.index in self.labels and item.index not in self.given:
                    yield manifest.line(self.task, item, self.labels[item.index])
                else:
                    yield item.line

        self.replace(self.output / "manifests/output/output.manifest", lines())

    def write_partial(self) -> None:
        """When the job stops or ends: labels for the items that too few people have answered."""
        answers = {
            index: [answer for answer in people.values() if answer]
            for index, people in self.responses.items()
            if index not in self.given
        }
        # The complete items, too, show how much each person's answers weigh.
        labels = consolidate(self.task, answers)
        partial = sorted(labels.keys() - self.human.keys())
        path = self.output / "manifests/output/partial.manifest"
        # That of an earlier stop must not stay.
        if partial or path.exists():
            lines = (manifest.line(self.task, self.items[at], labels[at]) for at in partial)
            self.replace(path, lines)
        if partial:
            count = counted(len(partial), "item")
            print(f"{path.name} has {count} with fewer than {self.task.people} answers", flush=True)

    def replace(self, path: Path, lines: Iterable[Any]) -> None:
        new = self.output / "unfinished"
        for folder in self.output, path.parent:
            folder.mkdir(parents=True, exist_ok=True)
        # Half of a surrogate pair in another field stays the escape that it was.
        with new.open("w", encoding="utf-8", errors="backslashreplace") as stream:
            stream.writelines(json.dumps(line, ensure_ascii=False) + "\n" for line in lines)
        new.replace(path)


@contextlib.contextmanager
def refusals_as_exit() -> Iterator[None]:
    """The last line of standard error is the reason of a failure."""
    try:
        yield
    except (Refusal, OSError) as error:
        sys.stdout.flush()
        print(" ".join(str(error).split()), file=sys.stderr, flush=True)
        os._exit(1)
