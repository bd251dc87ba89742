"""Point-in-time joins: each row gets the features that the online store held for its ID at its time."""

from ..files import InputError, format_list, format_value
from ..monitor.partitions import PARTITION_MACRO
from ..reading import quoted, zones
from .job import READER_TYPES, SQL_TYPES, FeatureGroup, Job, epoch_micros_sql, find_column
from .time_spans import span_of_join


def look_up_features(job: Job, group: FeatureGroup, rows: str, features: list[str]) -> str:
    """Returns SQL for the features f0, f1, … of each matching row, in that row's partition.

    `rows` has the columns `place` (the row index, which keys the result), `id` and `moment` (the time).
    """
    db = job.db
    event_time = epoch_micros_sql(quoted(group.event_time), group.type_of(group.event_time))
    columns = [f"{quoted(group.identifier)} AS id", f"{event_time} AS moment"]
    columns += ["is_deleted", "api_invocation_time"]
    columns += [f"{quoted(name)} AS f{index}" for index, name in enumerate(features)]
    max_age = group.ttl_seconds if job.task["max_age"] is None else job.task["max_age"]
    first_us, last_us = db.reduce(rows, [("min(moment)", "min"), ("max(moment)", "max")])
    history = job.history(group, span_of_join(first_us, last_us, max_age))

    events = db.by_key(f"SELECT {', '.join(columns)} FROM ({history})", ["id"])
    id_type = SQL_TYPES[group.type_of(group.identifier)]
    requests = f"SELECT place, {PARTITION_MACRO} AS home, id::{id_type} AS id, moment FROM {rows}"

    # The ASOF join sorts all events, so select only their IDs and times.
    name = f"found{next(db.numbers)}"
    matches = db.cache(
        name,
        f"SELECT r.place, r.home, e.id, e.moment FROM {db.by_key(requests, ['id'])} r "
        f"ASOF JOIN {events} e ON r.id = e.id AND r.moment >= e.moment"
        + ("" if max_age is None else f" WHERE r.moment - e.moment <= {round(max_age * 1e6)}"),
    )

    # For equal event times, the last record written wins. A deletion only takes effect if its event time is later
    # than the record's.
    order = "PARTITION BY place ORDER BY is_deleted, api_invocation_time DESC"
    values = db.cache(
        f"{name}_values",
        f"FROM {matches} JOIN {events} USING (id, moment) "
        f"QUALIFY row_number() OVER ({order}) = 1 AND NOT is_deleted",
    )
    return db.shuffle(f"FROM {values}", "home")


def run(job: Job) -> None:
    task = job.task
    groups = job.groups()
    names = job.names()
    keys = [find_column(names, it) for it in task["keys"]]
    time_column = find_column(names, task["time"])
    types: dict[str, str] = {}
    for key, group in zip(keys, groups, strict=True):
        job.check_offline(group)
        id_type = READER_TYPES[group.type_of(group.identifier)]
        if types.setdefault(key, id_type) != id_type:
            raise InputError(
                f"the ids in {format_value(key)} are text in one group and numbers in another"
            )

    frame = job.read_with_times(types, time_column)
    row_time = epoch_micros_sql(frame.columns[time_column].sql, frame.columns[time_column].type)
    is_csv = not task["file"].endswith(".parquet")
    columns = {
        name: zones.text_output_sql(column) if is_csv else column.sql
        for name, column in frame.columns.items()
    }
    if not is_csv and (
        zoned_columns := [name for name, column in frame.columns.items() if column.offset]
    ):
        job.notes.append(
            f"Parquet has the times of {format_list(zoned_columns)} in UTC; CSV keeps their offsets"
        )

    # Endpoints do not receive excluded columns, so features may reuse their names.
    input_names = {it.lower() for it in names}
    excluded_features = [it for it in task["without"] if it.lower() not in input_names]
    for name in {find_column(names, it) for it in task["without"] if it not in excluded_features}:
        del columns[name]

    used_names = {it.lower() for it in columns}
    from_clause = f"{frame.sql} r"
    match_counts = {}
    for key, group in zip(keys, groups, strict=True):
        key_features = (group.identifier, group.event_time)
        features = [it["name"] for it in group.features if it["name"] not in key_features]
        rows = (
            f"(SELECT place, {frame.columns[key].sql} AS id, {row_time} AS moment FROM {frame.sql})"
        )
        matches = look_up_features(job, group, rows, features)
        alias = f"m{next(job.db.numbers)}"
        from_clause += f" LEFT JOIN {matches} {alias} ON r.place = {alias}.place"
        match_counts[group.name] = job.db.count(matches)

        for index, feature in enumerate(features):
            # Endpoints that look up features must name them the same way.
            qualified_name = f"{group.name}.{feature}"
            is_excluded = qualified_name.lower() in map(str.lower, excluded_features)
            name = qualified_name if feature.lower() in used_names or is_excluded else feature
            if name.lower() in used_names:
                raise InputError(
                    f"two columns would be named {format_value(name)}: join in two steps"
                )
            used_names.add(name.lower())
            columns[name] = f"{alias}.f{index}"

    for name in {find_column(list(columns), it) for it in excluded_features}:
        del columns[name]
    select_list = (f"{sql} AS {quoted(name)}" for name, sql in columns.items())
    job.write(f"SELECT {', '.join(select_list)} FROM {from_clause} ORDER BY r.place")
    job.details["matched"] = match_counts
