"""Tests how command-line arguments override the parameters cell of a notebook."""

from datetime import UTC, date, datetime
from pathlib import Path

import pytest

from cohort.files import InputError
from cohort.notebook.parameters import build_assignments

PARAMETERS_CELL = """
%matplotlib inline
zip_code = "10115"
rate, epochs = 0.1, 3
fast = False
layers = [64]
shape = (1, 2)
day: str | None = None
anything = None
first: datetime.date = pick()
last = date.today() - timedelta(days=1)
until = datetime.datetime.now()
folder = Path("data")
price: Decimal = Decimal(1)
"""


@pytest.mark.parametrize(
    ("args", "name", "expected"),
    [
        (["--zip-code", "007"], "zip_code", "007"),
        (["zip_code=1e3"], "zip_code", "1e3"),
        (["--zip_code='\"\n+print()#\\ü"], "zip_code", "'\"\n+print()#\\ü"),
        (["--zip_code", ""], "zip_code", ""),
        (["--rate", "-1"], "rate", -1.0),
        (["--rate", "inf"], "rate", float("inf")),
        (["--epochs", "12345678901234567891"], "epochs", 12345678901234567891),
        (["--fast", "--epochs", "1"], "fast", True),
        (["--fast", "FALSE"], "fast", False),
        (["--layers", '[1, "a", true]'], "layers", [1, "a", True]),
        (["--shape", "[3, 4]"], "shape", (3, 4)),
        (["--day", "20240102"], "day", "20240102"),
        (["--anything", "2024-01-02"], "anything", "2024-01-02"),
        (["--first", "2026-03-01"], "first", date(2026, 3, 1)),
        (["--last", "2026-03-01"], "last", date(2026, 3, 1)),
        (["--until", "2026-03-01T12:00Z"], "until", datetime(2026, 3, 1, 12, tzinfo=UTC)),
        (["--folder", "007"], "folder", Path("007")),
        (["--anything", "2.5"], "anything", 2.5),
        (["--anything", "1,5"], "anything", "1,5"),
        (["--anything", "print()"], "anything", "print()"),
    ],
)
def test_a_parameter_keeps_the_type_of_its_default(args, name, expected):
    variables = {}
    exec(build_assignments(PARAMETERS_CELL, args), variables)  # noqa: S102
    assert (variables[name], type(variables[name])) == (expected, type(expected))


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["--gpus", "1"], "no parameter `gpus`; it has `zip_code`, `rate`"),
        (["--rate", "0,1"], "`rate` is `0,1`, expected a number"),
        (["--epochs", "true"], "expected a number"),
        (["--fast", "no"], "expected true or false"),
        (["--layers", "64"], "expected a list"),
        (["--first", "01.03.2026"], "expected a date such as"),
        (["--price", "0.1"], "no value can be given"),
        (["--rate"], "needs a value"),
        (["-p", "rate", "1"], "expected a parameter as `--NAME VALUE`"),
    ],
)
def test_invalid_arguments_are_rejected(args, message):
    with pytest.raises(InputError, match=message):
        build_assignments(PARAMETERS_CELL, args)


@pytest.mark.parametrize(
    ("declaration", "expected"),
    [
        ("Sequence[str] = ['a']", [1]),
        ("Sequence[str] = ('a',)", (1,)),
        ("Optional[Sequence[str]] = None", [1]),
        ("typing.Optional[Tuple[str]] = None", (1,)),
        ("Union[None, str] = None", "[1]"),
        ("'None | str' = None", "[1]"),
        ("str | list[str] = []", [1]),
        ("Literal['int'] = 'int'", "[1]"),
    ],
)
def test_only_the_outer_name_of_an_annotation_counts(declaration, expected):
    assert build_assignments(f"x: {declaration}", ["x=[1]"]).endswith(f"x = {expected!r}")


def test_an_override_is_rejected_if_the_cell_already_uses_the_default():
    cell = 'day = "x"; path = f"data/{day}.csv"; all = [day for _ in "ab"]; rate = 1'
    for args in ["rate=2"], ["path=p"], ["day=Y", "path=p", "all=[]"]:
        assert len(build_assignments(cell, args).splitlines()) == 1 + len(args)
    for statement in "path = f'data/{day}.csv'", "paths['a'] = day", "os.mkdir(day)":
        with pytest.raises(InputError, match="would use the default of `day`"):
            build_assignments(f"day = 'x'; {statement}", ["--day", "Y"])
