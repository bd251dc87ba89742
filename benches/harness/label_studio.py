"""Drives Label Studio in a browser page."""

from playwright.sync_api import Page, expect


def choose_class(page: Page, name: str) -> None:
    page.locator(".lsf-choice, .lsf-label").filter(has_text=name).get_by_text(name).click()


def submit(page: Page, button: str = "submit") -> None:
    """Clicks the button and waits until the editor has fetched the next item, if any."""
    with page.expect_response(lambda response: "next_task" in response.url):
        page.get_by_test_id(f"bottombar-{button}-button").click()
    expect(page.get_by_role("radio", checked=True)).to_have_count(0)


def label_images(page: Page, classes: list[str]) -> None:
    """Labels the next items with `classes`, in order."""
    for name in classes:
        choose_class(page, name)
        submit(page)
