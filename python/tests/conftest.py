import pytest

from cohort.serving import tables


@pytest.fixture(autouse=True)
def discard_notes_of_earlier_tests():
    # A server takes the notes after each request, but most tests call a reader without a server.
    tables.take_headers()
