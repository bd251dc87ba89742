"""`cluster run NOTEBOOK.ipynb`: runs all cells and saves the result as a notebook and as HTML.

This module runs in the user's Python, which may be an old version.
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
from typing import TYPE_CHECKING, Any

import nbformat
from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError, DeadKernelError

from ..files import InputError, format_value
from . import environment
from .parameters import build_assignments

if TYPE_CHECKING:
    from nbformat import NotebookNode

# The same cell tags as papermill, which Jupyter users already know.
PARAMETERS_TAG = "parameters"
INJECTED_TAG = "injected-parameters"
KERNEL = "python3"
STOP_REQUESTED = threading.Event()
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
    """Echoes cell output to stdout and stderr, for the job log and the metrics parsed from it."""

    def process_message(self, message: dict[str, Any], cell: NotebookNode, cell_index: int) -> Any:
        if message["msg_type"] == "stream":
            content = message["content"]
            stream = sys.stderr if content["name"] == "stderr" else sys.stdout
            print(content["text"], end="", file=stream, flush=True)
        return super().process_message(message, cell, cell_index)


def read(path: Path) -> Any:
    """Reads a notebook and clears the outputs of earlier runs."""
    try:
        notebook = nbformat.reads(path.read_text(encoding="utf-8-sig"), as_version=4)
        cells = [cell for cell in notebook.cells if cell.cell_type == "code"]
    except Exception as error:  # noqa: BLE001 - nbformat has no common type for its errors.
        reason = str(error).partition("\n")[0]
        raise InputError(f"it is not a notebook that Jupyter can open: {reason}") from None

    language = notebook.metadata.get("kernelspec", {}).get("language") or "python"
    if not language.lower().startswith("python"):
        raise InputError(f"its language is {format_value(language)}, expected Python")

    for cell in cells:
        cell.outputs, cell.execution_count = [], None
    return notebook


def find_tagged_cells(notebook: NotebookNode, tag: str) -> list[int]:
    return [
        index
        for index, cell in enumerate(notebook.cells)
        if cell.cell_type == "code" and tag in cell.metadata.get("tags", [])
    ]


def inject_parameters(notebook: NotebookNode, args: list[str]) -> None:
    """Inserts a cell with the parameter overrides after the cell with their defaults."""
    # A cell injected by an earlier run would silently override the defaults.
    for index in reversed(find_tagged_cells(notebook, INJECTED_TAG)):
        del notebook.cells[index]
    if not args:
        return

    parameter_cells = find_tagged_cells(notebook, PARAMETERS_TAG)
    if len(parameter_cells) != 1:
        raise InputError(
            f"found {len(parameter_cells)} cells with the tag `{PARAMETERS_TAG}`, expected one that sets the "
            f"default of {format_value(args[0])}; options of `cluster run` go before the notebook"
        )

    cell = nbformat.v4.new_code_cell(
        build_assignments(notebook.cells[parameter_cells[0]].source, args)
    )
    cell.metadata.tags = [INJECTED_TAG]
    # Cell IDs were introduced in nbformat 4.5.
    if notebook.nbformat_minor < 5:
        cell.pop("id", None)
    notebook.cells.insert(parameter_cells[0] + 1, cell)


def create_kernel(folder: Path) -> dict[str, str]:
    """Creates a kernel that can import this interpreter's packages, and returns its environment.

    Packages from `%pip install` stay in `folder`, because other commands share this interpreter.
    """
    environment.create(folder)
    site_packages = next(folder.glob("lib/python*/site-packages"))
    variables = dict(os.environ, VIRTUAL_ENV=str(folder))
    for name, prefix in (("PATH", folder / "bin"), ("PYTHONPATH", site_packages)):
        variables[name] = f"{prefix}:{variables[name]}" if variables.get(name) else str(prefix)
    # Let the notebook import modules from its own folder.
    variables.pop("PYTHONSAFEPATH", None)
    return variables


def execute(notebook: NotebookNode, folder: Path, result_path: Path) -> str | None:
    """Runs the cells in `folder` until one fails. Returns the failure message, or None."""
    location = "its kernel"

    def stop() -> None:
        STOP_REQUESTED.set()
        manager.provisioner.process.terminate()

    def on_cell_start(cell: NotebookNode, cell_index: int) -> None:
        nonlocal location
        # Replace nbclient's signal handler, which raises an error and does not forward the signal to the cell.
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop)
        number = (
            cell_index
            + 1
            - sum(index <= cell_index for index in find_tagged_cells(notebook, INJECTED_TAG))
        )
        first_line = cell.source.strip().partition("\n")[0]
        location = f"cell {number} ({format_value(first_line)})"
        save(notebook, result_path)

    with tempfile.TemporaryDirectory() as scratch:
        client = Client(
            notebook, kernel_name=KERNEL, on_cell_execute=on_cell_start, startup_timeout=600
        )
        manager = client.create_kernel_manager()
        manager.kernel_spec_manager.kernel_dirs = [f"{scratch}/python/share/jupyter/kernels"]
        # Other users of the host cannot reach sockets in this folder.
        manager.transport, manager.ip = "ipc", f"{scratch}/socket"
        manager.connection_file = f"{scratch}/connection.json"
        variables = create_kernel(Path(scratch, "python"))

        try:
            client.execute(cwd=str(folder), env=variables, stdout=subprocess.DEVNULL)
        except CellExecutionError as error:
            if error.ename == "SystemExit" and error.evalue in ("", "0", "None"):
                return None
            print(error.traceback, file=sys.stderr)
            reason = " ".join(error.evalue.split())
            return f"{location} failed: {error.ename}: {reason:.300}"
        except DeadKernelError:
            if STOP_REQUESTED.is_set():
                return f"{location} was stopped"
            return f"{location} failed: the Python process crashed or ran out of memory"
    return None


def save(notebook: NotebookNode, path: Path) -> None:
    replace(path, nbformat.writes(notebook))


def replace(path: Path, text: str) -> None:
    """Writes a file so that a kill leaves either the previous or the complete new contents."""
    temp_path = path.with_name(f".{path.name}.partial")
    temp_path.write_text(text, encoding="utf-8", errors="replace")
    temp_path.replace(path)


def render_html(notebook: NotebookNode, path: Path, failure: str | None) -> str:
    """Renders the notebook as self-contained HTML without scripts."""
    import nbconvert
    from pygments.formatters import HtmlFormatter

    # If Cohort installed nbconvert, its templates are next to the package.
    os.environ["JUPYTER_PATH"] = str(Path(nbconvert.__file__).parents[1] / "share/jupyter")
    exporter = nbconvert.HTMLExporter(template_name="basic", embed_images=True)
    cells, _ = exporter.from_notebook_node(notebook, {"metadata": {"path": str(path.parent)}})

    highlight_css = HtmlFormatter().get_style_defs(".highlight")
    notice = f'<p class="failure">{html.escape(failure)}</p>' if failure else ""
    return (
        '<!DOCTYPE html><html lang="en"><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{html.escape(path.name)}</title><style>{highlight_css}{STYLE}</style>"
        f"<main>{notice}{cells}</main></html>"
    )


def run(path: Path, args: list[str], output: Path) -> str | None:
    notebook = read(path)
    inject_parameters(notebook, args)
    output.mkdir(parents=True, exist_ok=True)
    result_path = output / path.name
    failure = execute(notebook, path.parent.resolve(), result_path)

    # A stop request must not interrupt saving the result.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    save(notebook, result_path)
    try:
        replace(result_path.with_suffix(".html"), render_html(notebook, path, failure))
    except Exception as error:  # noqa: BLE001 - A rendering error must not hide the cells' outcome.
        print(f"cluster: the result is saved, but not as an HTML page: {error!r}", file=sys.stderr)
    return failure


def main() -> None:
    path = Path(sys.argv[1])
    output = Path(os.environ["CLUSTER_OUTPUT_DIR"])
    if os.environ.get("RANK", "0") != "0":
        output /= f"rank-{os.environ['RANK']}"

    try:
        failure = run(path, sys.argv[2:], output)
    except InputError as error:
        failure = str(error)

    if failure:
        print(f"{path.name}: {failure}", file=sys.stderr)
        # Use the same exit code as any other process that is stopped or rescheduled.
        sys.exit(128 + signal.SIGTERM if STOP_REQUESTED.is_set() else 1)


if __name__ == "__main__":
    main()
