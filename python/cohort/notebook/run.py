"""`cluster run NOTEBOOK.ipynb`: runs all cells, and saves the result as a notebook and as a page.

It runs in the user's own Python, which may be an old one.
"""

from __future__ import annotations

import asyncio
import html
import os
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import Any

import nbformat
from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError, DeadKernelError

from ..files import Refusal, shown
from . import environment
from .parameters import assignments

# The tags of papermill, which Jupyter's users know.
PARAMETERS, INJECTED = "parameters", "injected-parameters"
KERNEL = "python3"
STOPPED = threading.Event()
STYLE = """
body { max-width: 960px; margin: 24px auto; padding: 0 16px; font: 15px/1.5 system-ui, sans-serif }
pre { margin: 0; font-size: 13px; white-space: pre-wrap; overflow-wrap: anywhere }
img, svg { max-width: 100%; height: auto }
table { border-collapse: collapse; border: 0; font-size: 13px }
th, td { padding: 3px 10px; border: 0; border-bottom: 1px solid #e1e5ea }
.input_area { padding: 8px 12px; border: 1px solid #e1e5ea; border-radius: 6px }
.input_area .highlight { background: none }
.input_prompt { margin-top: 14px; color: #586271; font: 12px monospace }
.output_subarea { padding: 8px 12px; overflow-x: auto }
.output_stderr, .output_error, .failure { background: #fdf1f0 }
.failure { padding: 10px 14px; border: 1px solid #b3261e; border-radius: 6px }
.output_prompt, .anchor-link { display: none }
"""


class Client(NotebookClient):  # type: ignore[misc]
    """Also prints what the cells print, for the log and its metrics."""

    def process_message(self, message: dict[str, Any], cell: Any, cell_index: int) -> Any:
        if message["msg_type"] == "stream":
            content = message["content"]
            stream = sys.stderr if content["name"] == "stderr" else sys.stdout
            print(content["text"], end="", file=stream, flush=True)
        return super().process_message(message, cell, cell_index)


def read(path: Path) -> Any:
    """The notebook without the outputs of earlier runs."""
    try:
        notebook = nbformat.reads(path.read_text(encoding="utf-8-sig"), as_version=4)
        cells = [cell for cell in notebook.cells if cell.cell_type == "code"]
    except Exception as error:  # noqa: BLE001 - nbformat has no common type for its errors.
        reason = str(error).partition("\n")[0]
        raise Refusal(f"it is no notebook that Jupyter can open: {reason}") from None
    language = notebook.metadata.get("kernelspec", {}).get("language") or "python"
    if not language.lower().startswith("python"):
        raise Refusal(f"its language is {shown(language)}, expected Python")
    for cell in cells:
        cell.outputs, cell.execution_count = [], None
    return notebook


def tagged(notebook: Any, tag: str) -> list[int]:
    return [
        at
        for at, cell in enumerate(notebook.cells)
        if cell.cell_type == "code" and tag in cell.metadata.get("tags", [])
    ]


def inject(notebook: Any, words: list[str]) -> None:
    """Adds a cell with the given parameters after the one with their defaults."""
    # Those of an earlier run would override the defaults unnoticed.
    for at in reversed(tagged(notebook, INJECTED)):
        del notebook.cells[at]
    if not words:
        return
    places = tagged(notebook, PARAMETERS)
    if len(places) != 1:
        raise Refusal(
            f"found {len(places)} cells with the tag `{PARAMETERS}`, expected one that sets the "
            f"default of {shown(words[0])}; options of `cluster run` go before the notebook"
        )
    cell = nbformat.v4.new_code_cell(assignments(notebook.cells[places[0]].source, words))
    cell.metadata.tags = [INJECTED]
    if notebook.nbformat_minor < 5:
        cell.pop("id", None)
    notebook.cells.insert(places[0] + 1, cell)


def make_kernel(folder: Path) -> dict[str, str]:
    """Makes a kernel that sees the packages of this Python, and returns its variables.

    What `%pip install` adds stays in the folder, because other commands share this Python.
    """
    environment.create(folder)
    own = next(folder.glob("lib/python*/site-packages"))
    variables = dict(os.environ, VIRTUAL_ENV=str(folder))
    for name, first in (("PATH", folder / "bin"), ("PYTHONPATH", own)):
        variables[name] = f"{first}:{variables[name]}" if variables.get(name) else str(first)
    # The notebook imports the modules beside it.
    variables.pop("PYTHONSAFEPATH", None)
    return variables


def execute(notebook: Any, folder: Path, result: Path) -> str | None:
    """Runs the cells in a folder until one fails, and says why it has."""
    place = "its kernel"

    def stop() -> None:
        STOPPED.set()
        manager.provisioner.process.terminate()

    def begin(cell: Any, cell_index: int) -> None:
        nonlocal place
        # nbclient's own handler ends in an error, and the cell would not get the signal.
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop)
        number = cell_index + 1 - sum(at <= cell_index for at in tagged(notebook, INJECTED))
        first = cell.source.strip().partition("\n")[0]
        place = f"cell {number} ({shown(first)})"
        save(notebook, result)

    with tempfile.TemporaryDirectory() as scratch:
        client = Client(notebook, kernel_name=KERNEL, on_cell_execute=begin, startup_timeout=600)
        manager = client.create_kernel_manager()
        manager.kernel_spec_manager.kernel_dirs = [f"{scratch}/python/share/jupyter/kernels"]
        # Other users of the host cannot reach sockets in this folder.
        manager.transport, manager.ip = "ipc", f"{scratch}/socket"
        manager.connection_file = f"{scratch}/connection.json"
        variables = make_kernel(Path(scratch, "python"))
        try:
            client.execute(cwd=str(folder), env=variables, stdout=subprocess.DEVNULL)
        except CellExecutionError as error:
            if error.ename == "SystemExit" and error.evalue in ("", "0", "None"):
                return None
            print(error.traceback, file=sys.stderr)
            reason = " ".join(error.evalue.split())
            return f"{place} failed: {error.ename}: {reason:.300}"
        except DeadKernelError:
            if STOPPED.is_set():
                return f"{place} was stopped"
            return f"{place} failed: its Python has crashed or run out of memory"
    return None


def save(notebook: Any, path: Path) -> None:
    replace(path, nbformat.writes(notebook))


def replace(path: Path, text: str) -> None:
    """A kill leaves the former file or the whole new one."""
    partial = path.with_name(f".{path.name}.partial")
    partial.write_text(text, encoding="utf-8", errors="replace")
    partial.replace(path)


def page(notebook: Any, path: Path, failure: str | None) -> str:
    """The result as HTML that needs no script and no other file."""
    import nbconvert
    from pygments.formatters import HtmlFormatter

    # If Cohort has added the package, its templates are beside it.
    os.environ["JUPYTER_PATH"] = str(Path(nbconvert.__file__).parents[1] / "share/jupyter")
    exporter = nbconvert.HTMLExporter(template_name="basic", embed_images=True)
    cells, _ = exporter.from_notebook_node(notebook, {"metadata": {"path": str(path.parent)}})
    colours = HtmlFormatter().get_style_defs(".highlight")
    notice = f'<p class="failure">{html.escape(failure)}</p>' if failure else ""
    return (
        '<!DOCTYPE html><html lang="en"><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{html.escape(path.name)}</title><style>{colours}{STYLE}</style>"
        f"<main>{notice}{cells}</main></html>"
    )


def run(path: Path, words: list[str], output: Path) -> str | None:
    notebook = read(path)
    inject(notebook, words)
    output.mkdir(parents=True, exist_ok=True)
    result = output / path.name
    failure = execute(notebook, path.parent.resolve(), result)
    # A stop must not cut the result short.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    save(notebook, result)
    try:
        replace(result.with_suffix(".html"), page(notebook, path, failure))
    except Exception as error:  # noqa: BLE001 - It must not hide how the cells have ended.
        print(f"cluster: the result is saved, but not as a page: {error!r}", file=sys.stderr)
    return failure


def main() -> None:
    path, output = Path(sys.argv[1]), Path(os.environ["CLUSTER_OUTPUT_DIR"])
    if os.environ.get("RANK", "0") != "0":
        output /= f"rank-{os.environ['RANK']}"
    try:
        failure = run(path, sys.argv[2:], output)
    except Refusal as refusal:
        failure = str(refusal)
    if failure:
        print(f"{path.name}: {failure}", file=sys.stderr)
        # It ends as any program that is stopped or has to move.
        sys.exit(128 + signal.SIGTERM if STOPPED.is_set() else 1)


if __name__ == "__main__":
    main()
