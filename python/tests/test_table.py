"""Tests the Python client of the table reader."""

import json
import random
import re

from cohort import table
from cohort.files import InputError

TYPICAL_CELLS = {
    "integer": ["0", "7", "-12", "2024", "123456789012345", ""],
    "number": ["0", "1.250", "-0.5", "12.10", "2", "1.234", "-0.0", ""],
    "boolean": ["true", "false", ""],
    "date": ["2024-01-30", "1999-02-28", ""],
    "timestamp": ["2024-01-30 23:59:00", "2024-12-01 00:00:00", ""],
    "text": ["red", "New York", "<=50K", "NA", "007", "1.0", "Total", "12:30", "a/b (c)", ""],
}
EDGE_CASE_CELLS = [
    *["007", "-0", "1e5", "+1", "1.", ".5", " 1", "red ", "RED", "True", "nan", "NA", "1 2", "1:2"],
    *["2023-02-29", "2024-04-31", "03/04/2024", "2024-01-30 24:00:00", "$5", "5%", "-99", "é"],
    *['"red"', "a;b", "a|b", "a\tb", "#x", "sep=x", "[1]", "Col 0", "col_1", "COL2", "1,5", "a\nb"],
]
BODY_FORMATS = ["csv", "csv", "csv with a header", "{MEMBERS}\n", '{"instances": [{MEMBERS}]}']
BODY_FORMATS += ["[VALUES]", "[[VALUES]]", '{"instances": [{"features": [VALUES]}]}']
COLUMN_CONVENTIONS = [{"decimal": ","}, {"unit": "%"}, {"unit": "$"}, {"zone": "offset"}]
COLUMN_CONVENTIONS += [{"date_format": "%Y-%d-%m"}, {"has_no_groups": True}, {"decimal": "."}]


def random_input_schema(rng):
    columns = []
    for index in range(rng.randint(1, 5)):
        kind = rng.choice(list(TYPICAL_CELLS))
        column = {"name": rng.choice([f"col_{index}"] * 9 + [str(2024 + index)]), "type": kind}
        if kind == "text" and rng.random() < 0.5:
            column["categories"] = [*TYPICAL_CELLS[kind][:-2], "Col 0", "COL2"]
        columns.append(column | (rng.choice(COLUMN_CONVENTIONS) if rng.random() < 0.1 else {}))

    layout = {"columns": columns, "has_header": rng.random() < 0.8}
    layout |= rng.choice([{}] * 8 + [{"separator": ";"}, {"missing": ["0"]}])
    return table.inputs(layout, range(len(columns)), None)


def format_body(rng, body_format, names, cells):
    if "csv" in body_format:
        header = (",".join(names) + "\n") * ("header" in body_format)
        return header + ",".join(cells) + rng.choice(["", "\n", "\r\n"])

    unquoted_flags = [
        re.fullmatch(r"-?[\d.]+|true|false", cell) and rng.random() < 0.9 for cell in cells
    ]
    pairs = zip(cells, unquoted_flags, strict=True)
    values = [
        cell if is_unquoted else json.dumps(cell or rng.choice([None, None, ""]))
        for cell, is_unquoted in pairs
    ]
    members = ", ".join(f'"{name}": {value}' for name, value in zip(names, values, strict=True))
    return body_format.replace("VALUES", ",".join(values)).replace("MEMBERS", members)


def parse_or_error(body, content_type, options):
    try:
        result = table.parse(body, content_type, **options)
    except InputError as error:
        return str(error)
    dialect = result.layout["has_header"], result.layout["separator"]
    return result.names, result.cells, result.rows, result.notes, result.unknown, dialect


def test_the_fast_path_for_clean_rows_matches_the_reader(monkeypatch):
    rng = random.Random(0)
    reader_calls = []
    fast_path_count = 0
    call_reader = table._READER.ask
    monkeypatch.setattr(
        table._READER, "ask", lambda *args: reader_calls.append(1) or call_reader(*args)
    )

    for _ in range(250):
        schema = random_input_schema(rng)
        columns = schema["layout"]["columns"]
        types = {
            column["name"]: column["type"]
            for column in columns
            if column["type"] in ("integer", "text")
        }
        options = {"like": schema} | rng.choice([{}, {"is_lenient": True}, {"types": types}])
        names = [column["name"] for column in columns]
        body_format = rng.choice(BODY_FORMATS)
        content_type = rng.choice(
            ["text/csv", "text/csv; exact=1"] if "csv" in body_format else ["application/json"]
        )

        for _ in range(20):
            cells = [
                rng.choice(EDGE_CASE_CELLS if rng.random() < 0.1 else TYPICAL_CELLS[column["type"]])
                for column in columns
            ]
            body = format_body(rng, body_format, names, cells).encode()
            reader_calls.clear()
            result = parse_or_error(body, content_type, options)
            if not reader_calls:
                fast_path_count += 1
                # A copy of the schema is not cached, which forces a call to the reader.
                assert result == parse_or_error(
                    body, content_type, options | {"like": dict(schema)}
                ), (body, schema)
                assert reader_calls

    assert fast_path_count > 500


def test_spellings_returns_the_first_raw_form_of_each_value(tmp_path):
    files = [tmp_path / "rows.csv"]
    rows = 'name;größe;ok\r\n né ;1,50; TRUE\r\n" a;b";2;"false "\r\nné;1,50;true\r\n"x""y";;\r\n'
    files[0].write_bytes(rows.encode("utf-16"))
    names = {"né": " né ", "a;b": " a;b", 'x"y': 'x"y'}
    assert table.spellings(files, tmp_path, "name") == names
    assert table.spellings(files, tmp_path, "ok") == {"true": " TRUE", "false": "false "}
    assert table.spellings(files, tmp_path, "absent") == {}
