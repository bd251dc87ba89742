"""Turns a table into records, in the order of their events: few files of the offline store then
get rows at a time. The result has the number of each row, and its values: as the columns of a
Parquet file, or for the command line of earlier releases as lines of JSON."""

from ..files import Refusal, listed, shown
from ..reading import Frame, literal
from .job import READ_AS, Job, Json, find, microseconds, sql_type

# The type of a new feature, by that of its column.
STORED_AS = {"integer": "integer", "number": "float", "boolean": "integer"}


def event_time(job: Job, frame: Frame, name: str, kind: str) -> str:
    """The times of a column as a feature of this type has them."""
    column = frame.columns[name]
    time = microseconds(column.sql, column.type)
    if kind == "string":
        text = f"strftime(make_timestamp({time}), '%Y-%m-%dT%H:%M:%S.%fZ')"
        return f"replace({text}, '.000000Z', 'Z')"
    if kind == "integer":
        job.refuse_first(frame, name, f"{time} % 1000000 != 0", "expected whole seconds")
        return f"{time} // 1000000"
    return column.sql if column.type == "number" else f"{time} / 1e6"


def value(job: Job, frame: Frame, name: str, feature: Json) -> str:
    column = frame.columns[name]
    if feature.get("collection"):
        # As texts, so that the feature store checks each of them, and nothing is rounded.
        cast = f"TRY_CAST({column.sql} AS VARCHAR[])"
        is_wrong = f"{column.sql} IS NOT NULL AND {cast} IS NULL"
        job.refuse_first(frame, name, is_wrong, "expected a list such as [1, 2]")
        return cast
    return f"CAST({column.sql} AS {sql_type(feature)})"


def run(job: Job) -> None:
    task, names = job.task, job.names()
    left_out = {find(names, it) for it in task["without"]}
    names = [it for it in names if it not in left_out]
    key, time = find(names, task["identifier"]), find(names, task["event_time"])
    known = {it["name"].lower(): it for it in task["features"]}
    absent = [it["name"] for it in task["features"]]
    absent = [it for it in absent if it.lower() not in {name.lower() for name in names}]
    if task["is_new"] and absent:
        find(names, absent[0])
    if not task["is_new"] and (extra := [it for it in names if it.lower() not in known]):
        raise Refusal(
            f"the group has no feature {listed(extra)}: leave columns out with --without, "
            "or add features with `cluster features change --add`"
        )
    if absent:
        job.notes.append(f"the table has no column {listed(absent)}, so its records have no value")
    types, first = {}, job.read({}, limit=100).columns
    for name in names:
        feature = known.get(name.lower())
        # Numbers can be written as true and false.
        if (
            feature
            and name != time
            and (feature["type"] == "string" or first[name].type != "boolean")
        ):
            types[name] = "text" if feature.get("collection") else READ_AS[feature["type"]]
        elif (name == key and first[name].type == "text") or (
            not feature and name != time and first[name].type in ("date", "timestamp")
        ):
            # As written, as later loads will have them.
            types[name] = "text"
    frame = job.read_with_times(types, time)
    job.refuse_first(frame, key, f"{frame.columns[key].sql} IS NULL", "expected an id")
    features, fields, columns = [], [], ["place + 1"]
    for name in names:
        own = {key: task["identifier"], time: task["event_time"]}.get(name, name)
        kind = STORED_AS.get(frame.columns[name].type, "string")
        feature = known.get(name.lower()) or {"name": own, "type": kind}
        if name == key and feature["type"] == "float":
            raise Refusal(f"the ids in {shown(key)} are fractions: add --feature {own}:string")
        if name == time:
            sql = event_time(job, frame, name, feature["type"])
        else:
            sql = value(job, frame, name, feature)
        features.append(feature)
        fields.append(f"{literal(feature['name'])}, {sql}")
        columns.append(f"to_json({sql})::VARCHAR" if feature.get("collection") else sql)
    line = f"json_array(place + 1, json_object({', '.join(fields)}))"
    file, order = literal(str(job.folder / task["file"])), frame.columns[time].sql
    form = "csv, HEADER false, QUOTE '', DELIMITER '\x01'"
    if task.get("is_parquet"):
        line = ", ".join(f"{sql} AS value{at}" for at, sql in enumerate(columns))
        # The reader holds a whole group of rows, and a row can be large.
        form = "parquet, ROW_GROUP_SIZE 2048"
        job.details["is_parquet"] = True
    (job.rows,) = job.db.one(
        f"COPY (SELECT {line} FROM {frame.sql} ORDER BY {order}, place) TO {file} (FORMAT {form})"
    )
    job.details["features"] = features
