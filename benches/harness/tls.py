"""Configures a replicated cluster with mutual TLS."""

import subprocess
from pathlib import Path

from harness.cluster import free_ports


def write_tls_configs(program: Path, home: Path) -> None:
    """Writes certificates, and cluster.toml files for three coordinators and a worker."""
    subprocess.run([program, "certs", "--output", home / "tls"], check=True, capture_output=True)
    ports = free_ports(3)

    members = ", ".join(
        f'{{ node = {node}, address = "127.0.0.1:{port}" }}' for node, port in enumerate(ports, 1)
    )
    for name, node in (("n1", 1), ("n2", 2), ("n3", 3), ("worker", 1)):
        (home / f"{name}.toml").write_text(
            f'[cluster]\nid = "upgrade"\ndir = "{home}/{name}"\ntoken_file = "{home}/tls/token"\n'
            f"[coordinator]\nnode = {node}\nmembers = [{members}]\n"
            f'[store]\nuri = "file://{home}/store"\n[http]\nlisten = "127.0.0.1:0"\n'
            f'[tls]\nca = "{home}/tls/ca.pem"\ncertificate = "{home}/tls/host.pem"\n'
            f'key = "{home}/tls/host.key"\n'
        )
