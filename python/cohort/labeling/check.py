"""Validates a labeling job's data before the editor is installed, and finishes if nothing needs a label."""

import os

from .job import Job, exit_on_input_error

if __name__ == "__main__":
    with exit_on_input_error():
        job = Job(os.environ)
        job.report()
        if job.is_complete():
            job.write()
