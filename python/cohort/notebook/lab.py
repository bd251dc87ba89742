"""JupyterLab behind the cluster's front. It ends with code 0 when it is stopped or idle, so that all files are saved."""

import argparse
import math
import os
import shutil
import sys
import warnings
from typing import Any

from jupyter_server.auth.identity import IdentityProvider, User
from jupyterlab.labapp import LabApp
from tornado.web import HTTPError
from traitlets.config import Config

from .. import app
from .idle import Activity


class Front(IdentityProvider):  # type: ignore[misc]
    """The front has checked the user and the origin of each request."""

    login_available = False
    logout_available = False

    def get_user(self, handler: Any) -> Any:
        name = app.user_of(handler.request.headers.get)
        if name is None:
            # Here, so that it also holds for the handlers of extensions. The page of the error asks for the user.
            handler.current_user = None
            raise HTTPError(403)
        return User(name)

    def is_token_authenticated(self, handler: Any) -> bool:
        return handler.current_user is not None

    def validate_security(self, *_: object, **__: object) -> None:
        """Jupyter would warn that it has no token."""


def settings() -> dict[str, dict[str, object]]:
    return {
        "ServerApp": {
            "ip": "127.0.0.1",
            "port": 0,
            "base_url": app.prefix(),
            "root_dir": os.getcwd(),
            # A login shell would replace PATH.
            "terminado_settings": {"shell_command": [shutil.which("bash") or "sh"]},
            "identity_provider_class": Front,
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
            # These would ask servers on the internet.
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
    options, activity = parser.parse_args(), Activity()
    warnings.filterwarnings("ignore", "Extension endpoints without")
    server = LabApp.initialize_server(argv=[], config=Config(settings()))
    server.contents_manager.register_post_save_hook(activity.note)

    async def serve() -> None:
        app.announce(server.port)
        print("cluster: JupyterLab is ready", file=sys.stderr)
        await activity.until_idle(server, options.idle_seconds or math.inf)
        print("cluster: stopping, because nothing is active", file=sys.stderr)
        server.stop()

    server.io_loop.add_callback(serve)
    server.start()
