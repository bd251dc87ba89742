#!/usr/bin/env python3
"""Uses a notebook in headless Chromium, on a cluster of a coordinator and two workers: calls the cluster from a cell, installs a
package, stops and starts the notebook in the console, kills its worker, and lets it become idle.

Usage: benches/jupyterlab.py CLUSTER FOLDER
Run it with a Python that has Playwright. FOLDER gets the cluster and the screenshots.
"""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

from browser import Cluster, check, chromium
from playwright.sync_api import Page, expect

# What docs/guides/notebooks.md promises.
LOSS_SECONDS = 5
IDLE_SECONDS = 30


def accept_kernels(page: Page) -> None:
    """JupyterLab opens the former notebooks again, and asks for the kernel of one that was never saved."""
    select = page.locator(".jp-Dialog").get_by_role("button", name=re.compile("^Select( Kernel)?$"))
    page.add_locator_handler(select, lambda button: button.click())


def open_notebook(page: Page, link: str) -> None:
    """Opens JupyterLab, and a new notebook in it."""
    page.goto(link)
    page.get_by_role("button", name=re.compile("^New Launcher")).first.click()
    page.locator(".jp-LauncherCard[data-category=Notebook]:visible").first.click()
    # JupyterLab skips a cell that is run before its kernel is connected.
    expect(page.locator(".jp-Notebook:visible .jp-CodeCell")).to_have_count(1)
    expect(page.locator("#jp-main-statusbar")).to_contain_text("Python 3 | Idle")


def run_cell(page: Page, code: str, waits: bool = True) -> str:
    """Runs code in the last cell of the open notebook, and returns its output."""
    cells = page.locator(".jp-Notebook:visible .jp-CodeCell")
    cell = cells.nth(cells.count() - 1)
    cell.locator(".cm-content").fill(code)
    page.keyboard.press("Shift+Enter")
    expect(cell.locator(".jp-InputPrompt")).to_have_text(re.compile(r"\d" if waits else r"\*"))
    return cell.locator(".jp-OutputArea").inner_text().strip() if waits else ""


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


class Hosts(Cluster):
    def __init__(self, program: str, folder: Path) -> None:
        super().__init__(program, folder, "--config", "coordinator.toml")
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        subprocess.run([program, "certs", "--output", folder / "tls"], check=True)
        port, http, apps = free_port(), free_port(), free_port()
        for name in ("coordinator", "w1", "w2"):
            (folder / f"{name}.toml").write_text(
                f'[cluster]\ndir = "{folder}/{name}"\ntoken_file = "{folder}/tls/token"\n'
                f'[coordinator]\nmembers = [{{ node = 1, address = "127.0.0.1:{port}" }}]\n'
                f'[store]\nuri = "file://{folder}/store"\n'
                f'[http]\nlisten = "127.0.0.1:{http}"\napps_port = {apps}\n'
                f'[tls]\nca = "{folder}/tls/ca.pem"\ncertificate = "{folder}/tls/host.pem"\n'
                f'key = "{folder}/tls/host.key"\n'
            )
            role = [name] if name == "coordinator" else ["worker", "--name", name, "--slots", "2"]
            with (folder / f"{name}.log").open("w") as log:
                command = [program, "--config", f"{folder}/{name}.toml", *role]
                self.processes[name] = subprocess.Popen(command, stdout=log, stderr=log)

    def close(self) -> None:
        for process in reversed(self.processes.values()):
            process.terminate()
            process.wait()


def work(page: Page, cluster: Hosts) -> None:
    (cluster.folder / "setup.sh").write_text("echo started >> starts.txt\n")
    open_notebook(page, cluster("notebook", "lab", "--start-script", "setup.sh")["link"])
    check(
        "a cell has the program", run_cell(page, "!cluster example digits && cluster workers"), "w2"
    )
    sdk = "import os, sagemaker\nassert '//127.0.0.1:' in os.environ['AWS_ENDPOINT_URL']\nit = sagemaker.Session()\nprint(it.sagemaker_client.list_notebook_instances()['NotebookInstances'][0]['NotebookInstanceName'], it.default_bucket(), sagemaker.get_execution_role())"
    check("the SDK sees the cluster", run_cell(page, sdk), "lab cohort arn:")
    run_cell(page, "%pip install -q tabulate six==1.16.0")
    where = "!python -c 'import six, tabulate; print(six.__version__, tabulate.__file__)'"
    check("pip installs for this notebook", run_cell(page, where), r"1\.16\.0 .*/runs/lab/python/")
    page.screenshot(path=cluster.folder / "1-cells.png")
    # The last one is still open at the stop.
    run_cell(page, "!touch old gone && sleep 5 && mv old new && rm gone")
    run_cell(page, "file = open('open.txt', 'w'); file.write('kept'); file.flush()")
    page.keyboard.press("Control+s")


def stop_and_start(page: Page, cluster: Hosts) -> None:
    page.goto(cluster("console")["link"])
    page.get_by_role("link", name="Notebooks").click()
    page.get_by_role("link", name="lab", exact=True).click()
    for action, state in (("Stop", "stopped"), ("Start", "running")):
        page.get_by_role("link", name=action, exact=True).click()
        page.get_by_role("button", name=action, exact=True).click()
        expect(page.locator(".heading .state")).to_have_text(re.compile(state, re.IGNORECASE))
        page.screenshot(path=cluster.folder / f"2-{state}.png")
    link = page.get_by_role("link", name="Open JupyterLab").evaluate("link => link.href")
    open_notebook(page, link)
    found = run_cell(
        page, "!echo * $(cat starts.txt open.txt); grep -c 'cluster example' Untitled.ipynb"
    )
    expected = r"digits new open.txt starts.txt.* started started kept\s+[1-9]"
    check("the files survive a stop", found, expected)
    shared = run_cell(page, "import six; print(six.__version__, six.__file__)")
    check("the shared packages are unchanged", shared, r"^(?!1\.16\.0).*/environments/")


def kill_worker(page: Page, cluster: Hosts) -> None:
    run_cell(page, "!mv new newer; rm -r digits")
    # A file that is rewritten all the time is only saved when that ends.
    count = "import time\nclock = open('clock', 'a')\nwhile True:\n    print(time.time(), file=clock, flush=True)\n    time.sleep(0.25)"
    run_cell(page, count, waits=False)
    time.sleep(LOSS_SECONDS + 3)
    former = cluster("get", "notebook", "lab")["status"]["worker"]
    cluster.processes[former].kill()
    killed = time.time()
    cluster.until("notebook", "lab", lambda it: it["phase"] == "running" and it["worker"] != former)
    print(f"it runs on the other worker after {time.time() - killed:.0f} s")
    open_notebook(page, page.url.partition("/apps/")[0] + "/apps/lab/")
    check("a lost host", run_cell(page, "!echo *"), r"^(?!.*(digits|new )).*newer")
    lost = killed - float(run_cell(page, "!tail -n 1 clock"))
    print(f"lost the changes of the last {lost:.1f} s")
    assert lost < LOSS_SECONDS
    page.screenshot(path=cluster.folder / "3-other-host.png")
    end_strays(cluster.folder / former)


def end_strays(worker: Path) -> None:
    """A real host would have taken the processes of its worker with it."""
    for environment in Path("/proc").glob("[0-9]*/environ"):
        try:
            if f"CLUSTER_METRICS_FILE={worker}/".encode() in environment.read_bytes():
                os.kill(int(environment.parent.name), signal.SIGKILL)
        except OSError:
            continue


def become_idle(page: Page, cluster: Hosts) -> None:
    cluster("stop", "lab")
    page.goto("about:blank")
    open_notebook(page, cluster("notebook", "lab", "--idle", f"{IDLE_SECONDS}s")["link"])
    run_cell(page, f"import time; time.sleep({2 * IDLE_SECONDS}); open('woke', 'w').close()", False)
    begun = time.time()
    page.goto("about:blank")
    status = cluster.until("notebook", "lab", lambda it: it["phase"] != "running")
    check("it stops when idle", status["reason"], "without activity")
    assert time.time() - begun > 3 * IDLE_SECONDS - 1
    cluster("download", "lab", "--output", "files")
    check("a silent cell is not idle", str(list(cluster.folder.glob("files/*/woke"))), "woke")


def main() -> None:
    folder = Path(sys.argv[2]).resolve()
    folder.mkdir(parents=True)
    cluster = Hosts(sys.argv[1], folder)
    try:
        with chromium(folder) as new_page:
            page = new_page()
            accept_kernels(page)
            for part in (work, stop_and_start, kill_worker, become_idle):
                part(page, cluster)
    finally:
        cluster.close()


if __name__ == "__main__":
    main()
