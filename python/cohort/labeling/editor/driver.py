"""Gives people the items that the job asks for, until it is complete."""

import os
import signal
import time

from ... import app
from ..job import Job, refusals_as_exit
from .server import serve
from .studio import Studio

# The editor stays so long after the last answer, so that the person sees that it is saved.
LAST_SECONDS = 5


class Stopped(BaseException):
    pass


def stop(*_: object) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise Stopped


def label(job: Job) -> None:
    generation = int(os.environ["COHORT_GENERATION"])
    studio = Studio(job.task, job.answers, app.prefix().rstrip("/"), generation)
    port = None
    while True:
        began = time.monotonic()
        job.update()
        studio.is_closed = job.is_complete()
        job.report()
        job.write()
        # A large job must leave the processor to the editor.
        pause = 10 * (time.monotonic() - began)
        if job.needs_learning():
            job.learn()
            continue
        studio.offer(job.asked(), job.responses)
        if port is None:
            port = serve(studio)
            app.announce(port)
        time.sleep(LAST_SECONDS if job.is_complete() else max(pause, 1))
        if job.is_complete():
            # From now on, no answer is accepted that the output would lack.
            studio.lock.acquire()
            if job.version == job.answers.version:
                job.write_partial()
                return
            studio.lock.release()
        while job.version == job.answers.version:
            time.sleep(0.2)


def main() -> None:
    with refusals_as_exit():
        job = Job(os.environ)
        signal.signal(signal.SIGTERM, stop)
        try:
            label(job)
        except Stopped:
            job.update()
            job.report()
            job.write()
            job.write_partial()
            # An exit code of 0 would mean that all is labelled.
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
