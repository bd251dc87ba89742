"""Reads the data of a job before its editor is installed. Ends the job if all is labelled."""

import os

from .job import Job, refusals_as_exit

if __name__ == "__main__":
    with refusals_as_exit():
        job = Job(os.environ)
        job.report()
        if job.is_complete():
            job.write()
