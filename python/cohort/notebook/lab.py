"""Runs JupyterLab behind the cluster's frontend.

The process exits with code 0 when it is stopped or idle, so that all files are saved.
"""

from __future__ import annotations

import argparse
import math
import os
import shutil
import sys
import warnings
from typing import TYPE_CHECKING, Any

from jupyter_server.auth.identity import IdentityProvider, User
from jupyterlab.labapp import LabApp
from tornado.web import HTTPError
from traitlets.config import Config

from .. import app
from .idle import ActivityMonitor

if TYPE_CHECKING:
    from tornado.web import RequestHandler


class FrontendIdentityProvider(IdentityProvider):  # type: ignore[misc]
    """Trusts the frontend, which has already checked each request's user and origin."""

    login_available = False
    logout_available = False

    def get_user(self, handler: RequestHandler) -> Any:
        name = app.user_of(handler.request.headers.get)
        if name is None:
            # Rejecting here also covers the handlers of extensions. The error page reads `current_user`, so set it
            # first.
            handler.current_user = None
            raise HTTPError(403)
        return User(name)

    def is_token_authenticated(self, handler: RequestHandler) -> bool:
        return handler.current_user is not None

    def validate_security(self, *_: object, **__: object) -> None:
        """Suppresses Jupyter's warning about running without a token."""


def settings() -> dict[str, dict[str, object]]:
    return {
        "ServerApp": {
            "ip": "127.0.0.1",
            "port": 0,
            "base_url": app.prefix(),
            "root_dir": os.getcwd(),
            # A login shell would replace PATH.
            "terminado_settings": {"shell_command": [shutil.which("bash") or "sh"]},
            "identity_provider_class": FrontendIdentityProvider,
            "allow_unauthenticated_access": False,
            "allow_remote_access": True,
            "allow_root": True,
            "trust_xheaders": True,
            "open_browser": False,
            "quit_button": False,
            "log_level": "WARN",
        },
        "LabApp": {
            "log_level": "WARN",
            "open_browser": False,
            # The defaults would contact servers on the internet.
            "news_url": None,
            "check_for_updates_class": "jupyterlab.NeverCheckForUpdate",
            "extension_manager": "readonly",
        },
        "IdentityProvider": {"token": ""},
        "ContentsManager": {"allow_hidden": True},
        # The trash would be on one host, and nobody would empty it.
        "FileContentsManager": {"delete_to_trash": False, "always_delete_dir": True},
    }


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--idle-seconds", type=float)
    options = parser.parse_args()
    activity = ActivityMonitor()

    warnings.filterwarnings("ignore", "Extension endpoints without")
    server = LabApp.initialize_server(argv=[], config=Config(settings()))
    server.contents_manager.register_post_save_hook(activity.note)

    async def serve() -> None:
        app.announce(server.port)
        print("cluster: JupyterLab is ready", file=sys.stderr)
        await activity.wait_until_idle(server, options.idle_seconds or math.inf)
        print("cluster: stopping, because the notebook is idle", file=sys.stderr)
        server.stop()

    server.io_loop.add_callback(serve)
    server.start()
