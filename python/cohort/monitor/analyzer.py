"""Implements SageMaker's model monitor analyzer: baselines and checks for data and model quality."""

from ..files import InputError, format_value
from . import data_quality, model_quality
from .job import Job, main


def analyze(job: Job) -> None:
    kind = job.get("analysis_type") or "DATA_QUALITY"
    if kind not in ("DATA_QUALITY", "MODEL_QUALITY"):
        raise InputError(
            f"analysis_type is {format_value(kind)}: expected DATA_QUALITY or MODEL_QUALITY"
        )
    (data_quality if kind == "DATA_QUALITY" else model_quality).analyze(job)


if __name__ == "__main__":
    main(analyze)
