"""Converts a table to feature store records.

Records are sorted by event time, so that only a few offline store files are written at once. The result holds each
row's number and values, as Parquet columns or, for older CLI releases, as JSON Lines.
"""

from ..files import InputError, format_list, format_value
from ..reading import Frame, literal
from .job import READER_TYPES, Job, Json, epoch_micros_sql, find_column, sql_type

# Maps a column type to the type of a feature created from it.
FEATURE_TYPES = {"integer": "integer", "number": "float", "boolean": "integer"}


def event_time_sql(job: Job, frame: Frame, name: str, kind: str) -> str:
    """Returns SQL that converts a time column to the feature type `kind`."""
    column = frame.columns[name]
    micros = epoch_micros_sql(column.sql, column.type)
    if kind == "string":
        text = f"strftime(make_timestamp({micros}), '%Y-%m-%dT%H:%M:%S.%fZ')"
        return f"replace({text}, '.000000Z', 'Z')"
    if kind == "integer":
        job.reject_first_match(frame, name, f"{micros} % 1000000 != 0", "expected whole seconds")
        return f"{micros} // 1000000"
    return column.sql if column.type == "number" else f"{micros} / 1e6"


def feature_value_sql(job: Job, frame: Frame, name: str, feature: Json) -> str:
    column = frame.columns[name]
    if feature.get("collection"):
        # Keep the elements as strings, so that the feature store validates each and nothing is rounded.
        cast = f"TRY_CAST({column.sql} AS VARCHAR[])"
        is_invalid = f"{column.sql} IS NOT NULL AND {cast} IS NULL"
        job.reject_first_match(frame, name, is_invalid, "expected a list such as [1, 2]")
        return cast
    return f"CAST({column.sql} AS {sql_type(feature)})"


def run(job: Job) -> None:
    task = job.task
    names = job.names()
    excluded_columns = {find_column(names, it) for it in task["without"]}
    names = [it for it in names if it not in excluded_columns]
    id_column = find_column(names, task["identifier"])
    time_column = find_column(names, task["event_time"])

    features_by_name = {it["name"].lower(): it for it in task["features"]}
    missing_features = [it["name"] for it in task["features"]]
    missing_features = [
        it for it in missing_features if it.lower() not in {name.lower() for name in names}
    ]
    if task["is_new"] and missing_features:
        # Raises the error for a missing column.
        find_column(names, missing_features[0])
    if not task["is_new"] and (
        unknown_columns := [it for it in names if it.lower() not in features_by_name]
    ):
        raise InputError(
            f"the group has no feature {format_list(unknown_columns)}: exclude columns with --without, "
            "or add features with `cluster features change --add`"
        )
    if missing_features:
        job.notes.append(
            f"the table has no column {format_list(missing_features)}, so its records have no value"
        )

    types = {}
    sample_columns = job.read({}, limit=100).columns
    for name in names:
        feature = features_by_name.get(name.lower())
        # A numeric feature may be given as true and false.
        if (
            feature
            and name != time_column
            and (feature["type"] == "string" or sample_columns[name].type != "boolean")
        ):
            types[name] = "text" if feature.get("collection") else READER_TYPES[feature["type"]]
        elif (name == id_column and sample_columns[name].type == "text") or (
            not feature
            and name != time_column
            and sample_columns[name].type in ("date", "timestamp")
        ):
            # Keep the original text, to match what later loads will store.
            types[name] = "text"

    frame = job.read_with_times(types, time_column)
    job.reject_first_match(
        frame, id_column, f"{frame.columns[id_column].sql} IS NULL", "expected an id"
    )

    features = []
    fields = []
    # `place` is the zero-based row index.
    columns = ["place + 1"]
    for name in names:
        feature_name = {id_column: task["identifier"], time_column: task["event_time"]}.get(
            name, name
        )
        inferred_type = FEATURE_TYPES.get(frame.columns[name].type, "string")
        feature = features_by_name.get(name.lower()) or {
            "name": feature_name,
            "type": inferred_type,
        }
        if name == id_column and feature["type"] == "float" and task["is_new"]:
            raise InputError(
                f"the ids in {format_value(id_column)} are not integers: add --feature {feature_name}:string"
            )

        if name == time_column:
            sql = event_time_sql(job, frame, name, feature["type"])
        else:
            sql = feature_value_sql(job, frame, name, feature)
        features.append(feature)
        fields.append(f"{literal(feature['name'])}, {sql}")
        columns.append(f"to_json({sql})::VARCHAR" if feature.get("collection") else sql)

    select_list = f"json_array(place + 1, json_object({', '.join(fields)}))"
    file = literal(str(job.folder / task["file"]))
    order = frame.columns[time_column].sql
    # A single unquoted CSV column of JSON values is JSON Lines.
    file_format = "csv, HEADER false, QUOTE '', DELIMITER '\x01'"
    if task.get("is_parquet"):
        select_list = ", ".join(f"{sql} AS value{index}" for index, sql in enumerate(columns))
        # The consumer holds a whole row group in memory, and rows can be large.
        file_format = "parquet, ROW_GROUP_SIZE 2048"
        job.details["is_parquet"] = True

    (job.rows,) = job.db.one(
        f"COPY (SELECT {select_list} FROM {frame.sql} ORDER BY {order}, place) TO {file} (FORMAT {file_format})"
    )
    job.details["features"] = features
