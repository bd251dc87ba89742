"""SageMaker Autopilot compatibility: feature specifications, original label spellings and generated reports."""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from ...files import InputError, format_list
from ...flows.engine import StepError, read_source, start
from ...flows.profile import profile_table
from ...flows.settings import Settings
from ...reading import Database
from ...reading.sources import files_of
from ...table import spellings
from ..job import Job
from . import LABELS_FILE, checkpoint, documents
from .prepared import MEMORY_MIB
from .table_files import table_folder

FEATURE_SPEC_CHANNEL = "feature_specification"
FEATURE_NAMES_KEY = "FeatureAttributeNames"


def read_feature_names(files: Sequence[Path]) -> list[str]:
    """Returns the columns listed in the file from `FeatureSpecificationS3Uri`."""
    try:
        (path,) = files
        spec = dict(json.loads(path.read_bytes()))
    except (ValueError, TypeError):
        spec = {}

    names = spec.pop(FEATURE_NAMES_KEY, None)
    if spec:
        raise InputError(
            f"the feature specification has {format_list(list(spec))}, expected only `{FEATURE_NAMES_KEY}`: "
            "column types are inferred from the data"
        )
    if not names or not isinstance(names, list):
        raise InputError(
            f'expected one file such as {{"{FEATURE_NAMES_KEY}": ["age"]}} as feature specification'
        )
    return [str(it) for it in names]


def original_labels(source: Path, target: str, classes: list[Any]) -> list[Any]:
    """Returns the class labels as the source file spells them.

    The reader cleans up cells such as ` >50K`, but clients compare predictions with their raw data. Formats other
    than CSV keep the cleaned labels.
    """
    original_by_label: dict[Any, str] = {}
    with suppress(InputError):
        original_by_label |= spellings(files_of(source), source, target)
    for clean_label, original in list(original_by_label.items()):
        with suppress(ValueError):
            original_by_label.setdefault(float(clean_label), original)

    return [
        label
        if original_by_label.get(label, str(label)) == str(label)
        else original_by_label[label]
        for label in classes
    ]


class Autopilot:
    def __init__(self, job: Job, scratch: Path) -> None:
        """Profiles the table, and converts the feature specification into job settings."""
        self.job = job
        self.source = table_folder(job, job.channels["train"], scratch)
        # A flow is a list of data preparation steps. This one has no steps, and only reads the table.
        settings, flow = job.settings, {"target": job.settings["target"], "source": {}}
        if checkpoint.began_with_plain_files(job, self.source):
            flow["source"] = {"format": "files"}
        (scratch / "profile").mkdir()

        with Database(scratch / "profile", MEMORY_MIB) as db:
            try:
                frame = read_source(db, flow, "source", self.source)
            except StepError as failure:
                raise InputError(str(failure).removeprefix("table `source`: ")) from None
            table = start(db, flow, {"source": frame})
            self.columns: list[Settings] = profile_table(table)["profile"]

            if not (channel := job.channels.pop(FEATURE_SPEC_CHANNEL, None)):
                return
            names = read_feature_names(channel.files())
            if unknown_columns := [it for it in names if it not in table.columns]:
                raise InputError(
                    f"the feature specification lists {format_list(unknown_columns)}, "
                    f"expected one or more of {format_list(list(table.columns), 20)}"
                )

            unlisted_columns = [it for it in table.columns if it not in (*names, table.target)]
            settings["ignore"] = json.dumps(unlisted_columns)
            # Keep explicitly listed columns, even if they look like target leakage.
            settings["keep"] = json.dumps(names)

    def finish(self, output: Path, report: Settings, flow: str) -> None:
        """Writes the notebooks and reports, at the paths that `frontends/sagemaker/src/automl/candidates.rs`
        expects.
        """
        job_name = os.environ["TRAINING_JOB_ARN"].rpartition("/")[2]
        files = {
            "SageMakerAutopilotDataExplorationNotebook.ipynb": documents.build_exploration_notebook(
                report, self.columns
            ),
            "SageMakerAutopilotCandidateDefinitionNotebook.ipynb": documents.build_candidate_notebook(
                job_name, report, flow
            ),
        }

        if report.get("candidates"):
            files |= {
                f"explainability/ensemble/{key}": content
                for key, content in documents.build_explainability_files(report).items()
            }
            files |= {
                f"insights/ensemble/{key}": content
                for key, content in documents.build_insights_files(report).items()
            }
            if classes := report.get("classes"):
                labels = original_labels(self.source, report["target"], classes)
                (self.job.model / LABELS_FILE).write_text(json.dumps(labels))

        for path, text in files.items():
            (output / path).parent.mkdir(parents=True, exist_ok=True)
            (output / path).write_text(text, encoding="utf-8")
