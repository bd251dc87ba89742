"""Runs `ray start` without its contacts to other hosts. The arguments are a private folder, this node's IP, and the options."""

import os
import site
import sys
from pathlib import Path
from typing import Any
from unittest import mock

from ray._private import ray_constants, services
from ray.scripts import scripts


def main() -> None:
    home, ip = sys.argv[1:3]
    start_dashboard = services.start_api_server

    def start_dashboard_in_private_home(*arguments: Any, **keywords: Any) -> Any:
        # Without this file in its home, the dashboard queries the metadata services of three clouds. Tasks keep
        # the real home.
        Path(home, "ray_bootstrap_config.yaml").write_text("{}")
        with mock.patch.dict(os.environ, HOME=home, PYTHONUSERBASE=site.getuserbase()):
            return start_dashboard(*arguments, **keywords)

    services.start_api_server = start_dashboard_in_private_home
    # Ray would find its address by the route to a public DNS server. The variable that prevents this in its other
    # processes would make this one refuse to join a cluster.
    services.get_node_ip_address = lambda address=None: ip
    ray_constants.ENABLE_RAY_CLUSTER = True

    sys.argv = ["ray", "start", *sys.argv[3:]]
    scripts.main()


if __name__ == "__main__":
    main()
