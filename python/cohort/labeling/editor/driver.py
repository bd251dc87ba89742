"""Runs the editor's main loop, offering items to labelers until the job is complete."""

import os
import signal
import time

from ... import app
from ..job import Job, exit_on_input_error
from .server import serve
from .studio import EmbeddedStudio

# Keep the editor up this long after the last answer, so that the labeler sees that it was saved.
SHUTDOWN_DELAY_SECONDS = 5


class StopRequested(BaseException):
    pass


def stop(*_: object) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise StopRequested


def run_labeling(job: Job) -> None:
    # The generation increases each time the job restarts.
    generation = int(os.environ["COHORT_GENERATION"])
    studio = EmbeddedStudio(job.task, job.answers, app.prefix().rstrip("/"), generation)
    port = None

    while True:
        started_at = time.monotonic()
        job.update()
        studio.is_closed = job.is_complete()
        job.report()
        job.write()
        # Throttle updates so that a large job leaves most of the CPU to the editor.
        pause = 10 * (time.monotonic() - started_at)

        if job.needs_learning():
            job.learn()
            continue

        studio.offer(job.asked(), job.responses)
        if port is None:
            port = serve(studio)
            app.announce(port)

        time.sleep(SHUTDOWN_DELAY_SECONDS if job.is_complete() else max(pause, 1))
        if job.is_complete():
            # Keep the lock on exit, so that no answer is accepted after the output is written.
            studio.lock.acquire()
            if job.version == job.answers.version:
                job.write_partial()
                return
            studio.lock.release()

        while job.version == job.answers.version:
            time.sleep(0.2)


def main() -> None:
    with exit_on_input_error():
        job = Job(os.environ)
        signal.signal(signal.SIGTERM, stop)
        try:
            run_labeling(job)
        except StopRequested:
            job.update()
            job.report()
            job.write()
            job.write_partial()

            # Exit by the signal, since exit code 0 would mean that everything is labeled.
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTERM)
