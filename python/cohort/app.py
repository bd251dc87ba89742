"""Helpers for writing an app: a web server that browsers and the console reach through the coordinators.

The server listens on a free port of 127.0.0.1 and calls `announce`. Any user on its host can connect to that port,
so it must reject every request for which `user_of` returns None.
"""

from __future__ import annotations

import hmac
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote, unquote

SECRET_HEADER = "X-Cohort-Secret"
USER_HEADER = "X-Cohort-User"
# A deliberately invalid endpoint, which AWS clients reject immediately and quote in their error. With no endpoint,
# they would call the real AWS.
NO_ENDPOINT = "none, because `cluster env` has failed; `cluster logs NAME` says why"


def prefix() -> str:
    """Returns the path prefix of all requests, such as `/apps/NAME/`."""
    return os.environ["COHORT_APP_PREFIX"]


def secret() -> str:
    return os.environ["COHORT_APP_SECRET"]


def announce(port: int) -> None:
    """Notifies the worker that the app is listening on `port`."""
    Path(os.environ["COHORT_APP_PORT_FILE"]).write_text(f"{port}\n")


def user_of(header: Callable[[str], str | None]) -> str | None:
    """Returns the request's user, or None if it did not come through a coordinator.

    `header` looks up a request header by name.
    """
    sent_secret = header(SECRET_HEADER) or ""
    user = header(USER_HEADER)
    if user is None or not hmac.compare_digest(
        sent_secret.encode(errors="replace"), secret().encode()
    ):
        return None
    return unquote(user) or "user"


def headers(user: str) -> dict[str, str]:
    """Returns the authentication headers for a request that the app sends to itself."""
    return {SECRET_HEADER: secret(), USER_HEADER: quote(user, safe="")}


def cluster_variables() -> dict[str, str]:
    """Returns the variables from `cluster env` for the app's user.

    On failure, logs the reason and returns an endpoint that keeps AWS clients from calling the real AWS by default.
    """
    result = subprocess.run(
        [os.environ["COHORT_PROGRAM"], "env", "--json"],
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )

    if result.returncode != 0:
        print(
            f"cluster: `cluster env` has failed, so AWS clients cannot use this cluster. {result.stdout}",
            file=sys.stderr,
        )
        return {"AWS_ENDPOINT_URL": os.environ.get("AWS_ENDPOINT_URL") or NO_ENDPOINT}

    variables: dict[str, str] = json.loads(result.stdout)
    return variables


class IdleTimer:
    """Detects when the app has been idle for a given number of seconds."""

    def __init__(self, seconds: float) -> None:
        self._timeout_seconds = seconds
        self._changed = threading.Condition()
        self._active_count = 0
        self._last_activity = time.monotonic()

    @contextmanager
    def busy(self) -> Iterator[None]:
        self._count(1)
        try:
            yield
        finally:
            self._count(-1)

    def _count(self, delta: int) -> None:
        with self._changed:
            self._active_count += delta
            self._last_activity = time.monotonic()
            self._changed.notify_all()

    def wait(self) -> None:
        """Blocks until the idle timeout has elapsed with no activity."""
        with self._changed:
            while True:
                remaining = self._last_activity + self._timeout_seconds - time.monotonic()
                if not self._active_count and remaining <= 0:
                    return
                self._changed.wait(None if self._active_count else remaining)
