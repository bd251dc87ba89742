"""A version of peer_recovery.py that uses torchft, with one process per replica. See watched.py.

Logs the number of batches committed by all replicas instead of the step, because a torchft step includes only the
participating replicas' batches. Without --replica, runs the lighthouse, torchft's coordinator.
"""

import argparse
import os
import signal
import socket
import sys
from datetime import timedelta
from pathlib import Path

import torch
import torchft
from torchft.checkpointing.pg_transport import PGTransport
from torchft.coordination import LighthouseServer, ManagerServer

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from peer_train import Gpt
from peer_windows import TokenWindows, log_begun, next_token_loss

LOOPBACK = "127.0.0.1"
TIMEOUT = timedelta(seconds=30)


def train(args: argparse.Namespace) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(1)
    # Layers, width, heads, sequence length and vocabulary size.
    net = Gpt(6, 384, 6, 128, 256)
    adam = torch.optim.AdamW(net.parameters(), lr=0.001)

    def load_state(state: dict[str, dict[str, torch.Tensor]]) -> None:
        net.load_state_dict(state["net"])
        adam.load_state_dict(state["optimizer"])

    # Bind to loopback, because torchft and the store listen on all addresses by default.
    torchft.manager.ManagerServer = lambda **options: ManagerServer(
        **options | {"bind": f"{LOOPBACK}:0"}
    )
    listener = socket.create_server((LOOPBACK, 0))
    port = listener.getsockname()[1]
    store = torch.distributed.TCPStore(
        LOOPBACK, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
    )

    group = torchft.ProcessGroupGloo(timeout=TIMEOUT)
    manager = torchft.Manager(
        pg=group,
        load_state_dict=load_state,
        state_dict=lambda: {"net": net.state_dict(), "optimizer": adam.state_dict()},
        min_replica_size=1,
        replica_id=f"replica{args.replica}",
        rank=0,
        world_size=1,
        hostname=LOOPBACK,
        store_addr=LOOPBACK,
        store_port=store.port,
        lighthouse_addr=Path("lighthouse").read_text(),
        timeout=TIMEOUT,
        checkpoint_transport=PGTransport(group, TIMEOUT, torch.device("cpu")),
    )

    # torchft 0.2.0's DDP fails an assertion when a peer dies, so all-reduce one flat buffer instead.
    sizes = [parameter.numel() for parameter in net.parameters()]
    gradients = torch.zeros(sum(sizes))
    for parameter, view in zip(net.parameters(), gradients.split(sizes), strict=True):
        parameter.grad = view.view_as(parameter)

    optimizer = torchft.Optimizer(manager, adam)
    windows = TokenWindows(args.data)
    for batch in torch.utils.data.DataLoader(windows, args.batch, shuffle=True):
        log_begun(args.begun, args.replica, manager.batches_committed(), args.ranks)
        optimizer.zero_grad(set_to_none=False)
        next_token_loss(net, batch["tokens"]).backward()
        manager.allreduce(gradients).wait()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        optimizer.step()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--replica", type=int)
    parser.add_argument("--data")
    parser.add_argument("--batch", type=int, help="samples per process and step")
    parser.add_argument("--ranks", type=int)
    # The file in which the start of each step is logged.
    parser.add_argument("--begun")
    args = parser.parse_args()

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    if args.replica is not None:
        train(args)
        return

    # By default, the lighthouse waits 5 s for a dead replica and 60 s for one that is starting.
    lighthouse = LighthouseServer(
        f"{LOOPBACK}:0", 1, join_timeout_ms=100, quorum_tick_ms=10, heartbeat_timeout_ms=300
    )
    port = lighthouse.address().rpartition(":")[2]
    Path("lighthouse.new").write_text(f"http://{LOOPBACK}:{port}")
    Path("lighthouse.new").rename("lighthouse")
    signal.pause()


if __name__ == "__main__":
    main()
