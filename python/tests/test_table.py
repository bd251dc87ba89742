"""The client of the reader of tables."""

import json
import random
import re

from cohort import table
from cohort.files import Refusal

USUAL = {
    "integer": ["0", "7", "-12", "2024", "123456789012345", ""],
    "number": ["0", "1.250", "-0.5", "12.10", "2", "1.234", "-0.0", ""],
    "boolean": ["true", "false", ""],
    "date": ["2024-01-30", "1999-02-28", ""],
    "timestamp": ["2024-01-30 23:59:00", "2024-12-01 00:00:00", ""],
    "text": ["red", "New York", "<=50K", "NA", "007", "1.0", "Total", "12:30", "a/b (c)", ""],
}
ODD = [
    *["007", "-0", "1e5", "+1", "1.", ".5", " 1", "red ", "RED", "True", "nan", "NA", "1 2", "1:2"],
    *["2023-02-29", "2024-04-31", "03/04/2024", "2024-01-30 24:00:00", "$5", "5%", "-99", "é"],
    *['"red"', "a;b", "a|b", "a\tb", "#x", "sep=x", "[1]", "Col 0", "col_1", "COL2", "1,5", "a\nb"],
]
FORMS = ["csv", "csv", "csv with a header", "{MEMBERS}\n", '{"instances": [{MEMBERS}]}']
FORMS += ["[VALUES]", "[[VALUES]]", '{"instances": [{"features": [VALUES]}]}']
CONVENTIONS = [{"decimal": ","}, {"unit": "%"}, {"unit": "$"}, {"zone": "offset"}]
CONVENTIONS += [{"date_format": "%Y-%d-%m"}, {"has_no_groups": True}, {"decimal": "."}]


def model(rng):
    columns = []
    for at in range(rng.randint(1, 5)):
        kind = rng.choice(list(USUAL))
        column = {"name": rng.choice([f"col_{at}"] * 9 + [str(2024 + at)]), "type": kind}
        if kind == "text" and rng.random() < 0.5:
            column["categories"] = [*USUAL[kind][:-2], "Col 0", "COL2"]
        columns.append(column | (rng.choice(CONVENTIONS) if rng.random() < 0.1 else {}))
    layout = {"columns": columns, "has_header": rng.random() < 0.8}
    layout |= rng.choice([{}] * 8 + [{"separator": ";"}, {"missing": ["0"]}])
    return table.inputs(layout, range(len(columns)), None)


def written(rng, form, names, cells):
    if "csv" in form:
        header = (",".join(names) + "\n") * ("header" in form)
        return header + ",".join(cells) + rng.choice(["", "\n", "\r\n"])
    is_bare = [re.fullmatch(r"-?[\d.]+|true|false", it) and rng.random() < 0.9 for it in cells]
    pairs = zip(cells, is_bare, strict=True)
    values = [it if bare else json.dumps(it or rng.choice([None, None, ""])) for it, bare in pairs]
    members = ", ".join(f'"{name}": {it}' for name, it in zip(names, values, strict=True))
    return form.replace("VALUES", ",".join(values)).replace("MEMBERS", members)


def outcome(body, content_type, options):
    try:
        found = table.parse(body, content_type, **options)
    except Refusal as refusal:
        return str(refusal)
    form = found.layout["has_header"], found.layout["separator"]
    return found.names, found.cells, found.rows, found.notes, found.unknown, form


def test_a_clean_row_is_read_as_by_the_reader_without_asking_it(monkeypatch):
    rng, asked, spared, ask = random.Random(0), [], 0, table._READER.ask
    monkeypatch.setattr(table._READER, "ask", lambda *it: asked.append(1) or ask(*it))
    for _ in range(250):
        like = model(rng)
        columns = like["layout"]["columns"]
        types = {it["name"]: it["type"] for it in columns if it["type"] in ("integer", "text")}
        options = {"like": like} | rng.choice([{}, {"is_lenient": True}, {"types": types}])
        names, form = [it["name"] for it in columns], rng.choice(FORMS)
        kind = rng.choice(
            ["text/csv", "text/csv; exact=1"] if "csv" in form else ["application/json"]
        )
        for _ in range(20):
            cells = [rng.choice(ODD if rng.random() < 0.1 else USUAL[it["type"]]) for it in columns]
            body = written(rng, form, names, cells).encode()
            asked.clear()
            found = outcome(body, kind, options)
            if not asked:
                spared += 1
                # It does not know this copy.
                assert found == outcome(body, kind, options | {"like": dict(like)}), (body, like)
                assert asked
    assert spared > 500


def test_values_are_told_as_they_were_first_written(tmp_path):
    files = [tmp_path / "rows.csv"]
    rows = 'name;größe;ok\r\n né ;1,50; TRUE\r\n" a;b";2;"false "\r\nné;1,50;true\r\n"x""y";;\r\n'
    files[0].write_bytes(rows.encode("utf-16"))
    names = {"né": " né ", "a;b": " a;b", 'x"y': 'x"y'}
    assert table.spellings(files, tmp_path, "name") == names
    assert table.spellings(files, tmp_path, "ok") == {"true": " TRUE", "false": "false "}
    assert table.spellings(files, tmp_path, "absent") == {}
