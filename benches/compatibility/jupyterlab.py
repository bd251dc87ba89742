#!/usr/bin/env python3
"""Drives a notebook in headless Chromium, on a cluster with one coordinator and two workers.

Calls the cluster from a cell, installs a package, stops and starts the notebook from the console, kills its worker,
and lets it go idle.

Usage: benches/compatibility/jupyterlab.py CLUSTER FOLDER

Requires Playwright. The cluster and the screenshots are written to FOLDER.
"""

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

from playwright.sync_api import Page, expect

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.browser import check, chromium
from harness.cluster import Cluster, free_ports
from harness.notebooks import accept_kernels, open_notebook, run_cell

# Losing a host may lose at most this many seconds of file changes, according to docs/guides/notebooks.md.
MAX_LOST_SECONDS = 5
IDLE_SECONDS = 30


class TwoWorkerCluster(Cluster):
    def __init__(self, program: str, folder: Path) -> None:
        super().__init__(program, folder, "--config", "coordinator.toml")
        subprocess.run([program, "certs", "--output", folder / "tls"], check=True)

        port, http_port, apps_port = free_ports(3)
        for name in ("coordinator", "w1", "w2"):
            (folder / f"{name}.toml").write_text(
                f'[cluster]\ndir = "{folder}/{name}"\ntoken_file = "{folder}/tls/token"\n'
                f'[coordinator]\nmembers = [{{ node = 1, address = "127.0.0.1:{port}" }}]\n'
                f'[store]\nuri = "file://{folder}/store"\n'
                f'[http]\nlisten = "127.0.0.1:{http_port}"\napps_port = {apps_port}\n'
                f'[tls]\nca = "{folder}/tls/ca.pem"\ncertificate = "{folder}/tls/host.pem"\n'
                f'key = "{folder}/tls/host.key"\n'
            )

            role = [name] if name == "coordinator" else ["worker", "--name", name, "--slots", "2"]
            self.spawn(
                name, [self.program, "--config", f"{folder}/{name}.toml", *role], f"{name}.log"
            )


def check_cells(page: Page, cluster: TwoWorkerCluster) -> None:
    (cluster.folder / "setup.sh").write_text("echo started >> starts.txt\n")
    open_notebook(page, cluster.run_json("notebook", "lab", "--start-script", "setup.sh")["link"])
    check(
        "a cell has the program", run_cell(page, "!cluster example digits && cluster workers"), "w2"
    )

    sdk_cell = "import os, sagemaker\nassert '//127.0.0.1:' in os.environ['AWS_ENDPOINT_URL']\nit = sagemaker.Session()\nprint(it.sagemaker_client.list_notebook_instances()['NotebookInstances'][0]['NotebookInstanceName'], it.default_bucket(), sagemaker.get_execution_role())"
    check("the SDK sees the cluster", run_cell(page, sdk_cell), "lab cohort arn:")

    run_cell(page, "%pip install -q tabulate six==1.16.0")
    locate_packages_cell = (
        "!python -c 'import six, tabulate; print(six.__version__, tabulate.__file__)'"
    )
    check(
        "pip installs for this notebook",
        run_cell(page, locate_packages_cell),
        r"1\.16\.0 .*/runs/lab/python/",
    )
    page.screenshot(path=cluster.folder / "1-cells.png")

    # Rename and delete files, and leave one open when the notebook stops.
    run_cell(page, "!touch old gone && sleep 5 && mv old new && rm gone")
    run_cell(page, "file = open('open.txt', 'w'); file.write('kept'); file.flush()")
    page.keyboard.press("Control+s")


def check_restart(page: Page, cluster: TwoWorkerCluster) -> None:
    page.goto(cluster.run_json("console")["link"])
    page.get_by_role("link", name="Notebooks").click()
    page.get_by_role("link", name="lab", exact=True).click()
    for action, state in (("Stop", "stopped"), ("Start", "running")):
        page.get_by_role("link", name=action, exact=True).click()
        page.get_by_role("button", name=action, exact=True).click()
        expect(page.locator(".heading .state")).to_have_text(re.compile(state, re.IGNORECASE))
        page.screenshot(path=cluster.folder / f"2-{state}.png")

    link = page.get_by_role("link", name="Open JupyterLab").evaluate("link => link.href")
    open_notebook(page, link)
    output = run_cell(
        page, "!echo * $(cat starts.txt open.txt); grep -c 'cluster example' Untitled.ipynb"
    )
    expected = r"digits new open.txt starts.txt.* started started kept\s+[1-9]"
    check("the files survive a stop", output, expected)

    shared_package = run_cell(page, "import six; print(six.__version__, six.__file__)")
    check("the shared packages are unchanged", shared_package, r"^(?!1\.16\.0).*/environments/")


def check_worker_loss(page: Page, cluster: TwoWorkerCluster) -> None:
    run_cell(page, "!mv new newer; rm -r digits")
    # Append to the file. If it were constantly rewritten, it would not be saved until the rewriting stopped.
    clock_cell = "import time\nclock = open('clock', 'a')\nwhile True:\n    print(time.time(), file=clock, flush=True)\n    time.sleep(0.25)"
    run_cell(page, clock_cell, wait_for_output=False)
    time.sleep(MAX_LOST_SECONDS + 3)

    old_worker = cluster.run_json("get", "notebook", "lab")["status"]["worker"]
    cluster.processes[old_worker].kill()
    killed_at = time.time()
    cluster.wait_for_status(
        "notebook", "lab", lambda it: it["phase"] == "running" and it["worker"] != old_worker
    )
    print(f"it runs on the other worker after {time.time() - killed_at:.0f} s")

    open_notebook(page, page.url.partition("/apps/")[0] + "/apps/lab/")
    check("a lost host", run_cell(page, "!echo *"), r"^(?!.*(digits|new )).*newer")
    lost_seconds = killed_at - float(run_cell(page, "!tail -n 1 clock"))
    print(f"lost the changes of the last {lost_seconds:.1f} s")
    assert lost_seconds < MAX_LOST_SECONDS
    page.screenshot(path=cluster.folder / "3-other-host.png")
    kill_leftover_processes(cluster.folder / old_worker)


def kill_leftover_processes(worker_dir: Path) -> None:
    """Kills the dead worker's leftover processes, as losing a real host would."""
    for environment in Path("/proc").glob("[0-9]*/environ"):
        try:
            if f"CLUSTER_METRICS_FILE={worker_dir}/".encode() in environment.read_bytes():
                os.kill(int(environment.parent.name), signal.SIGKILL)
        except OSError:
            continue


def check_idle_shutdown(page: Page, cluster: TwoWorkerCluster) -> None:
    cluster.run_json("stop", "lab")
    page.goto("about:blank")
    open_notebook(page, cluster.run_json("notebook", "lab", "--idle", f"{IDLE_SECONDS}s")["link"])
    # `False` means not to wait for the cell's output.
    run_cell(page, f"import time; time.sleep({2 * IDLE_SECONDS}); open('woke', 'w').close()", False)
    started_at = time.time()

    page.goto("about:blank")
    status = cluster.wait_for_status("notebook", "lab", lambda it: it["phase"] != "running")
    check("it stops when idle", status["reason"], "without activity")
    # The cell runs for two idle periods, and a third must pass before the notebook stops.
    assert time.time() - started_at > 3 * IDLE_SECONDS - 1

    cluster.run_json("download", "lab", "--output", "files")
    check("a silent cell is not idle", str(list(cluster.folder.glob("files/*/woke"))), "woke")


def main() -> None:
    folder = Path(sys.argv[2]).resolve()
    folder.mkdir(parents=True)
    cluster = TwoWorkerCluster(sys.argv[1], folder)
    try:
        with chromium(folder) as new_page:
            page = new_page()
            accept_kernels(page)
            for scenario in (check_cells, check_restart, check_worker_loss, check_idle_shutdown):
                scenario(page, cluster)
    finally:
        cluster.close()


if __name__ == "__main__":
    main()
