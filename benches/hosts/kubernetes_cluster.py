"""A Kubernetes cluster whose only node is a QEMU guest.

The guest runs the kubelet, containerd, CoreDNS and all pods. The control plane runs on the host's
loopback, because it would take most of the emulator's time. SSH forwards single ports between the
two, so the guest still reaches no other host.
"""

import json
import secrets
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.cluster import Cluster, free_ports

from hosts.guest import TIMEOUT_SECONDS, Guest
from hosts.guest_image import cached

GUEST_PACKAGES = ["containerd", "containernetworking-plugins", "iptables"]
CONDA_PACKAGES = [
    "coredns",
    "etcd",
    "kubernetes-client=1.34",
    "kubernetes-helm",
    "kubernetes-node=1.34",
    "kubernetes-server=1.34",
    "minio-server",
]

# The API server reaches the kubelet by the node's name, through a forwarded port.
NODE_NAME = "localhost"
# The node's address in the pod network, where pods find DNS and the forwarded ports.
GATEWAY = "10.88.0.1"

POLL_SECONDS = 5
# S3 allows 15 minutes.
MAX_CLOCK_LAG_SECONDS = 300

POD_NETWORK = {
    "cniVersion": "0.4.0",
    "name": "pods",
    "type": "bridge",
    "bridge": "pods",
    "isDefaultGateway": True,
    "ipam": {"type": "host-local", "subnet": "10.88.0.0/24"},
}

CONTAINERD_CONFIG = """version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{registry}/pause:1"
cni.bin_dir = "/usr/lib/cni"
registry.configs."{registry}".auth = {{ username = "node", password = "{password}" }}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options.SystemdCgroup = true
"""

COREFILE = f""".:53 {{
    bind {GATEWAY}
    kubernetes cluster.local {{
        kubeconfig /etc/kubernetes/config test
    }}
}}
"""


def install_tools() -> Path:
    """Returns the folder with conda-forge's programs."""

    def install(folder: Path) -> None:
        command = ["micromamba", "create", "-yq", "-p", f"{folder}/env", "-c", "conda-forge"]
        subprocess.run([*command, *CONDA_PACKAGES], stdout=sys.stderr, check=True)

    return cached("kubernetes-1.34", install) / "env/bin"


class Kubernetes(Cluster):
    """The cluster's processes on the host. `run` and `try_run` call kubectl."""

    def __init__(self, guest: Guest, folder: Path) -> None:
        self.tools = install_tools()
        super().__init__(self.tools / "kubectl", folder)

        self.guest = guest
        self.clock_set_at = 0.0
        self.api_port, self.kubelet_port = free_ports(2)
        self.token = secrets.token_hex()
        self.kubeconfig = folder / "config"
        self.env |= {"HOME": str(folder), "KUBECONFIG": str(self.kubeconfig)}

    def wait_for(self, description: str, condition: Callable[[], Any]) -> Any:
        """Polls at an emulator's pace, and returns the first truthy result of `condition`."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        self.correct_clock()
        while not (result := condition()):
            assert time.monotonic() < deadline, f"timed out waiting for {description}"
            time.sleep(POLL_SECONDS)
            self.correct_clock()
        return result

    def correct_clock(self) -> None:
        """Sets the guest's slow clock now and then, because the store rejects old signatures."""
        if time.time() - self.clock_set_at > MAX_CLOCK_LAG_SECONDS:
            self.set_clock()

    def set_clock(self) -> None:
        """Call this after making a certificate, which is not valid yet on a clock that is behind."""
        self.clock_set_at = time.time()
        self.guest.run(f"date --set=@{self.clock_set_at}")

    def get(self, *args: str) -> Any:
        return json.loads(self.run("get", "--output=json", *args))

    def create(self, kind: str, name: str, **fields: Any) -> None:
        manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
        self.run("create", "--filename=-", input=json.dumps(manifest))

    def run_tool(self, name: str, *args: str) -> None:
        command = [str(self.tools / name), *args]
        subprocess.run(command, cwd=self.folder, env=self.env, stdout=sys.stderr, check=True)

    def start_tool(self, name: str, *args: str) -> None:
        self.spawn(name, [str(self.tools / name), *args], f"{name}.log")

    def start_control_plane(self) -> None:
        etcd_url, peer_url = (f"http://127.0.0.1:{port}" for port in free_ports(2))
        self.start_tool(
            "etcd",
            "--unsafe-no-fsync",
            f"--listen-client-urls={etcd_url}",
            f"--advertise-client-urls={etcd_url}",
            f"--listen-peer-urls={peer_url}",
        )

        self.write_credentials()
        self.start_tool(
            "kube-apiserver",
            f"--etcd-servers={etcd_url}",
            f"--secure-port={self.api_port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--allow-privileged",
            # The cache needs progress reports that conda-forge's etcd 3.4 does not send.
            "--watch-cache=false",
            "--token-auth-file=tokens",
            "--tls-cert-file=api.pem",
            "--tls-private-key-file=api.key",
            "--kubelet-client-certificate=api.pem",
            "--kubelet-client-key=api.key",
            "--kubelet-preferred-address-types=Hostname",
            "--service-account-issuer=test",
            "--service-account-key-file=api.pem",
            "--service-account-signing-key-file=api.key",
        )
        self.wait_for("the API server", self.is_api_ready)

        options = [f"--kubeconfig={self.kubeconfig}", "--leader-elect=false", "--secure-port=0"]
        self.start_tool("kube-scheduler", *options)
        # An emulated node can miss its heartbeats.
        self.start_tool("kube-controller-manager", *options, "--node-monitor-grace-period=1h")

    def is_api_ready(self) -> bool:
        assert self.processes["kube-apiserver"].poll() is None, "the API server has exited"
        return self.try_run("get", "--raw=/readyz").returncode == 0

    def write_credentials(self) -> None:
        """Writes one certificate for the API server, and one token for all its clients."""
        request = ["openssl", "req", "-x509", "-nodes", "-keyout", "api.key", "-out", "api.pem"]
        request += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]
        request += ["-subj", "/CN=api", "-addext", "subjectAltName=IP:127.0.0.1"]
        subprocess.run(request, cwd=self.folder, capture_output=True, check=True)

        (self.folder / "tokens").write_text(f"{self.token},admin,1,system:masters\n")
        server = {
            "server": f"https://127.0.0.1:{self.api_port}",
            "certificate-authority": "api.pem",
        }
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.kubeconfig.touch(mode=0o600)
        self.kubeconfig.write_text(json.dumps(config))

    def start_node(self, registry_port: int, registry_password: str, store_port: int) -> None:
        """Joins the guest. It pulls images from the host's registry, and pods reach the store."""
        self.prepare_guest()
        self.forward_ports(registry_port, store_port)

        containerd_config = CONTAINERD_CONFIG.format(
            registry=f"127.0.0.1:{registry_port}", password=registry_password
        )
        files = {
            "/etc/containerd/config.toml": containerd_config,
            "/etc/cni/net.d/pods.conf": json.dumps(POD_NETWORK),
            "/etc/kubernetes/Corefile": COREFILE,
            "/etc/kubernetes/api.pem": (self.folder / "api.pem").read_text(),
            "/etc/kubernetes/config": self.kubeconfig.read_text(),
            "/etc/kubernetes/kubelet.json": json.dumps(self.kubelet_config()),
        }
        for path, text in files.items():
            self.guest.write(path, text)

        self.guest.run(f"""
            systemctl restart containerd
            cd /etc/kubernetes
            start() {{ systemd-run --same-dir --collect --property=Restart=always --unit "$1" "$@"; }}
            start coredns -conf Corefile
            start kubelet --config kubelet.json --kubeconfig config --hostname-override {NODE_NAME} \\
                --node-ip {GATEWAY}
        """)
        self.wait_for("the node", self.is_node_ready)

    def prepare_guest(self) -> None:
        # A guest that was kept has an earlier run's services.
        self.guest.try_run("systemctl stop kubelet coredns")
        self.set_clock()

        for name in ["kubelet", "coredns"]:
            self.guest.copy_in(self.tools / name, f"/usr/local/bin/{name}")

        self.guest.run(f"""
            test -e /sys/class/net/pods || ip link add pods address 02:00:00:00:00:01 type bridge
            ip address replace {GATEWAY}/24 dev pods
            ip link set pods up
            echo 'GatewayPorts clientspecified' >/etc/ssh/sshd_config.d/pods.conf
            systemctl restart ssh
        """)

    def forward_ports(self, registry_port: int, store_port: int) -> None:
        forwards = [
            f"-L127.0.0.1:{self.kubelet_port}:127.0.0.1:{self.kubelet_port}",
            f"-R127.0.0.1:{self.api_port}:127.0.0.1:{self.api_port}",
            f"-R127.0.0.1:{registry_port}:127.0.0.1:{registry_port}",
            f"-R{GATEWAY}:{store_port}:127.0.0.1:{store_port}",
        ]
        self.start_ssh("ssh", *forwards)

    def start_ssh(self, name: str, *forwards: str) -> None:
        options = ["-N", "-oControlPath=none", "-oExitOnForwardFailure=yes", *forwards]
        ssh = ["ssh", "-F", f"{self.guest.folder}/ssh_config", *options, "root@guest"]
        self.spawn(name, ssh, f"{name}.log")

    def kubelet_config(self) -> dict[str, Any]:
        return {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "address": "127.0.0.1",
            "port": self.kubelet_port,
            "authentication": {
                "x509": {"clientCAFile": "/etc/kubernetes/api.pem"},
                "webhook": {"enabled": False},
            },
            "authorization": {"mode": "AlwaysAllow"},
            "cgroupDriver": "systemd",
            "clusterDNS": [GATEWAY],
            "clusterDomain": "cluster.local",
            # The rest saves the emulator's time, or allows for its slowness.
            "localStorageCapacityIsolation": False,
            "makeIPTablesUtilChains": False,
            "runtimeRequestTimeout": "30m",
        }

    def is_node_ready(self) -> bool:
        assert self.processes["ssh"].poll() is None, "the forwarding of ports has ended"
        nodes = self.get("nodes")["items"]
        return any(is_ready(node) and not node["spec"].get("taints") for node in nodes)

    def create_volumes(self, count: int) -> None:
        """Creates volumes on the node's disk for claims without a storage class."""
        for _ in range(count):
            name = f"local-{secrets.token_hex(4)}"
            spec = {
                "accessModes": ["ReadWriteOnce"],
                "capacity": {"storage": "10Gi"},
                "hostPath": {"path": f"/var/lib/volumes/{name}", "type": "DirectoryOrCreate"},
            }
            self.create("PersistentVolume", name, spec=spec)


def is_ready(pod_or_node: Any) -> bool:
    conditions = pod_or_node["status"].get("conditions", [])
    return any(it["type"] == "Ready" and it["status"] == "True" for it in conditions)
