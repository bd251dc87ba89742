"""What only SageMaker's AutoML needs: its feature specification, labels as they were written, and its documents."""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from ...files import Refusal, listed
from ...flows.engine import Failure, read_source, start
from ...flows.profile import profile
from ...flows.settings import Keys
from ...reading import Database
from ...reading.sources import files_of
from ...table import spellings
from ..job import Job
from . import LABELS, documents
from .prepared import MEMORY_MIB

SPECIFICATION, NAMES = "feature_specification", "FeatureAttributeNames"


def specified(files: Sequence[Path]) -> list[str]:
    """The columns that the file at `FeatureSpecificationS3Uri` names."""
    try:
        (path,) = files
        keys = dict(json.loads(path.read_bytes()))
    except (ValueError, TypeError):
        keys = {}
    names = keys.pop(NAMES, None)
    if keys:
        raise Refusal(
            f"the feature specification has {listed(list(keys))}, expected only `{NAMES}`: "
            "the types of the columns are found in the data"
        )
    if not names or not isinstance(names, list):
        raise Refusal(f'expected one file such as {{"{NAMES}": ["age"]}} as feature specification')
    return [str(it) for it in names]


def as_written(source: Path, target: str, classes: list[Any]) -> list[Any]:
    """Programs compare answers with their own cells, such as ` >50K`, but the reader cleans those.

    Other tables than CSV keep the clean labels.
    """
    found: dict[Any, str] = {}
    with suppress(Refusal):
        found |= spellings(files_of(source), source, target)
    for clean, written in list(found.items()):
        with suppress(ValueError):
            found.setdefault(float(clean), written)
    return [it if found.get(it, str(it)) == str(it) else found[it] for it in classes]


class Autopilot:
    def __init__(self, job: Job, scratch: Path) -> None:
        """Describes the table, and turns the feature specification into settings of the job."""
        self.job, self.source = job, job.channels["train"].folder
        settings, flow = job.settings, {"target": job.settings["target"], "source": {}}
        (scratch / "profile").mkdir()
        with Database(scratch / "profile", MEMORY_MIB) as db:
            try:
                frame = read_source(db, flow, "source", self.source)
            except Failure as failure:
                raise Refusal(str(failure).removeprefix("table `source`: ")) from None
            table = start(db, flow, {"source": frame}, False)
            self.columns: list[Keys] = profile(table)["profile"]
            if not (channel := job.channels.pop(SPECIFICATION, None)):
                return
            names = specified(channel.files())
            if unknown := [it for it in names if it not in table.columns]:
                raise Refusal(
                    f"the feature specification names {listed(unknown)}, "
                    f"expected some of {listed(list(table.columns), 20)}"
                )
            others = [it for it in table.columns if it not in (*names, table.target)]
            settings["ignore"] = json.dumps(others)
            # Whoever names a column wants it, even if it looks like a leak.
            settings["keep"] = json.dumps(names)

    def finish(self, output: Path, report: Keys, flow: str) -> None:
        """Adds to the job's output. `frontends/sagemaker/src/automl/candidates.rs` names these files."""
        name = os.environ["TRAINING_JOB_ARN"].rpartition("/")[2]
        files = {
            "SageMakerAutopilotDataExplorationNotebook.ipynb": documents.exploration(
                report, self.columns
            ),
            "SageMakerAutopilotCandidateDefinitionNotebook.ipynb": documents.definition(
                name, report, flow
            ),
        }
        if report.get("candidates"):
            files |= {
                f"explainability/ensemble/{key}": it
                for key, it in documents.explanation(report).items()
            }
            files |= {
                f"insights/ensemble/{key}": it for key, it in documents.insights(report).items()
            }
            if classes := report.get("classes"):
                labels = as_written(self.source, report["target"], classes)
                (self.job.model / LABELS).write_text(json.dumps(labels))
        for path, text in files.items():
            (output / path).parent.mkdir(parents=True, exist_ok=True)
            (output / path).write_text(text, encoding="utf-8")
