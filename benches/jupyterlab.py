#!/usr/bin/env python3
"""Uses a notebook in headless Chromium, on a cluster of a coordinator and two workers: submits a job from a cell, installs a
package, stops and starts the notebook, kills its worker, and lets it become idle.

Usage: benches/jupyterlab.py CLUSTER FOLDER
Run it with a Python that has Playwright. FOLDER gets the cluster and the screenshots.
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from playwright.sync_api import Page, expect, sync_playwright

GUARD_SECONDS = 200
# What docs/guides/notebooks.md promises.
LOSS_SECONDS = 5
IDLE_SECONDS = 20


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


class Cluster:
    def __init__(self, program: str, folder: Path) -> None:
        self.program, self.folder = program, folder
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

    def __call__(self, *words: str) -> Any:
        command = [self.program, "--config", "coordinator.toml", "--json", *words]
        variables = os.environ | {"USER": "ann"}
        ended = subprocess.run(
            command, cwd=self.folder, env=variables, capture_output=True, text=True, check=False
        )
        assert ended.returncode == 0, ended
        return json.loads(ended.stdout.splitlines()[-1])

    def until(self, is_wanted: Callable[[Any], bool]) -> Any:
        deadline = time.time() + GUARD_SECONDS
        while not is_wanted(status := self("get", "notebook", "lab")["status"]):
            assert time.time() < deadline, status
            time.sleep(0.5)
        return status

    def close(self) -> None:
        for process in reversed(self.processes.values()):
            process.terminate()
            process.wait()


def check(what: str, found: str, expected: str) -> None:
    assert re.search(expected, found), f"{what}: found {found!r}, expected {expected!r}"
    print(f"ok: {what}", flush=True)


def work(page: Page, cluster: Cluster) -> None:
    (cluster.folder / "setup.sh").write_text("echo started >> starts.txt\n")
    open_notebook(page, cluster("notebook", "lab", "--start-script", "setup.sh")["link"])
    job = "!cluster example digits > /dev/null && cluster submit digits/job.toml --follow --set stop.max_steps=20 --set resources.ranks=1"
    check("a cell submits a job", run_cell(page, job), "succeeded")
    sdk = "import os, sagemaker\nassert '//127.0.0.1:' in os.environ['AWS_ENDPOINT_URL']\nit = sagemaker.Session()\nprint(it.sagemaker_client.list_training_jobs()['TrainingJobSummaries'][0]['TrainingJobName'], it.default_bucket(), sagemaker.get_execution_role())"
    check("the SDK sees it", run_cell(page, sdk), "digits cohort arn:")
    run_cell(page, "%pip install -q tabulate six==1.16.0")
    where = "!python -c 'import six, tabulate; print(six.__version__, tabulate.__file__)'"
    check("pip installs for this notebook", run_cell(page, where), r"1\.16\.0 .*/runs/lab/python/")
    page.screenshot(path=cluster.folder / "1-cells.png")
    # The last one is still open at the stop.
    run_cell(page, "!touch old gone && sleep 5 && mv old new && rm gone")
    run_cell(page, "file = open('open.txt', 'w'); file.write('kept'); file.flush()")
    page.keyboard.press("Control+s")


def stop_and_start(page: Page, cluster: Cluster) -> None:
    page.goto(cluster("console")["link"])
    page.get_by_role("link", name="Notebooks").click()
    page.screenshot(path=cluster.folder / "2-list.png")
    page.get_by_role("link", name="lab", exact=True).click()
    for action, state in (("Stop", "stopped"), ("Start", "running")):
        page.get_by_role("link", name=action, exact=True).click()
        page.get_by_role("button", name=action, exact=True).click()
        expect(page.locator(".heading .state")).to_have_text(re.compile(state, re.IGNORECASE))
        page.screenshot(path=cluster.folder / f"3-{state}.png")
    link = page.get_by_role("link", name="Open JupyterLab").evaluate("link => link.href")
    open_notebook(page, link)
    found = run_cell(
        page, "!echo * $(cat starts.txt open.txt); grep -c 'cluster submit' Untitled.ipynb"
    )
    expected = r"digits new open.txt starts.txt.* started started kept\s+[1-9]"
    check("the files survive a stop", found, expected)
    shared = run_cell(page, "import six; print(six.__version__, six.__file__)")
    check("the shared packages are unchanged", shared, r"^(?!1\.16\.0).*/environments/")


def kill_worker(page: Page, cluster: Cluster) -> None:
    run_cell(page, "!mv new newer; rm -r digits")
    count = "import time\nwhile True:\n    with open('clock', 'w') as it: it.write(str(time.time()))\n    time.sleep(0.25)"
    run_cell(page, count, waits=False)
    time.sleep(LOSS_SECONDS + 3)
    former = cluster("get", "notebook", "lab")["status"]["worker"]
    cluster.processes[former].kill()
    killed = time.time()
    cluster.until(lambda it: it["phase"] == "running" and it["worker"] != former)
    print(f"it runs on the other worker after {time.time() - killed:.0f} s")
    open_notebook(page, page.url.partition("/apps/")[0] + "/apps/lab/")
    check("a lost host", run_cell(page, "!echo *"), r"^(?!.*(digits|new )).*newer")
    lost = killed - float(run_cell(page, "!cat clock"))
    print(f"lost the changes of the last {lost:.1f} s")
    assert lost < LOSS_SECONDS
    page.screenshot(path=cluster.folder / "4-other-host.png")
    end_strays(cluster.folder / former)


def end_strays(worker: Path) -> None:
    """A real host would have taken the processes of its worker with it."""
    for environment in Path("/proc").glob("[0-9]*/environ"):
        try:
            if f"CLUSTER_METRICS_FILE={worker}/".encode() in environment.read_bytes():
                os.kill(int(environment.parent.name), signal.SIGKILL)
        except OSError:
            continue


def become_idle(page: Page, cluster: Cluster) -> None:
    cluster("stop", "lab")
    page.goto("about:blank")
    open_notebook(page, cluster("notebook", "lab", "--idle", f"{IDLE_SECONDS}s")["link"])
    run_cell(page, f"import time; time.sleep({2 * IDLE_SECONDS}); open('woke', 'w').close()", False)
    begun = time.time()
    page.goto("about:blank")
    status = cluster.until(lambda it: it["phase"] != "running")
    check("it stops when idle", status["reason"], "without activity")
    assert time.time() - begun > 3 * IDLE_SECONDS - 1
    cluster("download", "lab", "--output", "files")
    check("a silent cell is not idle", str(list(cluster.folder.glob("files/*/woke"))), "woke")


def main() -> None:
    folder = Path(sys.argv[2]).resolve()
    folder.mkdir(parents=True)
    cluster, hosts = Cluster(str(Path(sys.argv[1]).resolve()), folder), set()
    expect.set_options(timeout=GUARD_SECONDS * 1000)
    try:
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
            page = browser.new_page(ignore_https_errors=True)
            page.set_default_timeout(GUARD_SECONDS * 1000)
            page.on("request", lambda request: hosts.add(urlsplit(request.url).hostname))
            # JupyterLab asks for the kernel of a notebook that was closed before its first save.
            select = page.get_by_role("button", name=re.compile("^Select( Kernel)?$"))
            page.add_locator_handler(
                page.locator(".jp-Dialog").locator(select), lambda it: it.click()
            )
            page.on("dialog", lambda dialog: dialog.accept())
            try:
                for part in (work, stop_and_start, kill_worker, become_idle):
                    part(page, cluster)
            finally:
                page.screenshot(path=folder / "last.png")
        check("no other host is asked", str(hosts - {None, "127.0.0.1", "localhost"}), r"^set\(\)$")
    finally:
        cluster.close()


if __name__ == "__main__":
    main()
