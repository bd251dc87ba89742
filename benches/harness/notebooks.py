"""Drives JupyterLab in a browser page."""

import re

from playwright.sync_api import Page, expect


def accept_kernels(page: Page) -> None:
    """Accepts the kernel dialog that JupyterLab shows when it reopens an unsaved notebook."""
    select_button = page.locator(".jp-Dialog").get_by_role(
        "button", name=re.compile("^Select( Kernel)?$")
    )
    page.add_locator_handler(select_button, lambda button: button.click())


def open_notebook(page: Page, link: str) -> None:
    """Opens JupyterLab, and a new notebook in it."""
    page.goto(link)
    page.get_by_role("button", name=re.compile("^New Launcher")).first.click()
    page.locator(".jp-LauncherCard[data-category=Notebook]:visible").first.click()
    # JupyterLab skips a cell that is run before its kernel is connected.
    expect(page.locator(".jp-Notebook:visible .jp-CodeCell")).to_have_count(1)
    expect(page.locator("#jp-main-statusbar")).to_contain_text("Python 3 | Idle")


def run_cell(page: Page, code: str, wait_for_output: bool = True) -> str:
    """Runs code in the last cell of the open notebook, and returns its output."""
    cells = page.locator(".jp-Notebook:visible .jp-CodeCell")
    cell = cells.nth(cells.count() - 1)
    cell.locator(".cm-content").fill(code)
    page.keyboard.press("Shift+Enter")
    expect(cell.locator(".jp-InputPrompt")).to_have_text(
        re.compile(r"\d" if wait_for_output else r"\*")
    )
    return cell.locator(".jp-OutputArea").inner_text().strip() if wait_for_output else ""
