"""The program's side of an app: a command that browsers and the console reach through the coordinators.

The program listens on a free port of 127.0.0.1 and calls `announce`. All users of its host can connect to that port, so it must
refuse every request for which `user_of` gives None.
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
# Clients refuse this address at once, and show it in their error. Without any, they would call AWS itself.
NO_ENDPOINT = "none, because `cluster env` has failed; `cluster logs NAME` says why"


def prefix() -> str:
    """How the paths of all requests begin, such as `/apps/NAME/`."""
    return os.environ["COHORT_APP_PREFIX"]


def secret() -> str:
    return os.environ["COHORT_APP_SECRET"]


def announce(port: int) -> None:
    """Tells the worker that the program answers at this port."""
    Path(os.environ["COHORT_APP_PORT_FILE"]).write_text(f"{port}\n")


def user_of(header: Callable[[str], str | None]) -> str | None:
    """Who has sent a request. None: it has not come through a coordinator. `header` reads its headers."""
    sent, user = header(SECRET_HEADER) or "", header(USER_HEADER)
    if user is None or not hmac.compare_digest(sent.encode(errors="replace"), secret().encode()):
        return None
    return unquote(user) or "user"


def headers(user: str) -> dict[str, str]:
    """The headers with which the program sends a request to itself."""
    return {SECRET_HEADER: secret(), USER_HEADER: quote(user, safe="")}


def cluster_variables() -> dict[str, str]:
    """The variables of `cluster env` for the command's user. If it fails, so do the clients of AWS, and the log says why."""
    asked = subprocess.run(
        [os.environ["COHORT_PROGRAM"], "env", "--json"],
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    if asked.returncode != 0:
        print(
            f"cluster: `cluster env` has failed, so the clients of AWS cannot use this cluster. {asked.stdout}",
            file=sys.stderr,
        )
        return {"AWS_ENDPOINT_URL": os.environ.get("AWS_ENDPOINT_URL") or NO_ENDPOINT}
    variables: dict[str, str] = json.loads(asked.stdout)
    return variables


class Idle:
    """Notices when the program has had nothing to do for some seconds."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._changed = threading.Condition()
        self._busy = 0
        self._since = time.monotonic()

    @contextmanager
    def busy(self) -> Iterator[None]:
        self._count(1)
        try:
            yield
        finally:
            self._count(-1)

    def _count(self, change: int) -> None:
        with self._changed:
            self._busy += change
            self._since = time.monotonic()
            self._changed.notify_all()

    def wait(self) -> None:
        """Returns when it is idle."""
        with self._changed:
            while True:
                left = self._since + self._seconds - time.monotonic()
                if not self._busy and left <= 0:
                    return
                self._changed.wait(None if self._busy else left)
