"""Point-in-time joins: each row gets what the online store had for its id at its time."""

from ..files import Refusal, listed, shown
from ..reading import quoted, zones
from .job import READ_AS, Group, Job, find, microseconds


def look_up(job: Job, group: Group, rows: str, features: list[str]) -> str:
    """The features f0, f1, … by the `place` of those rows (place, id, moment) that have some."""
    time = microseconds(quoted(group.event_time), group.type_of(group.event_time))
    columns = [f"{quoted(group.identifier)} AS id", f"{time} AS moment"]
    columns += ["is_deleted", "api_invocation_time"]
    columns += [f"{quoted(name)} AS f{number}" for number, name in enumerate(features)]
    events = f"(SELECT {', '.join(columns)} FROM ({job.history(group)}))"
    age = group.ttl_seconds if job.task["max_age"] is None else job.task["max_age"]
    # The first step sorts all events, so it gets only their ids and times.
    table = f"found{next(job.db.numbers)}"
    job.db.all(
        f"CREATE TABLE {table} AS SELECT r.place, e.id, e.moment FROM {rows} r "
        f"ASOF JOIN {events} e ON r.id = e.id AND r.moment >= e.moment"
        + ("" if age is None else f" WHERE r.moment - e.moment <= {round(age * 1e6)}")
    )
    # Of equal events, the last record counts. A deletion needs a later event.
    order = "PARTITION BY place ORDER BY is_deleted, api_invocation_time DESC"
    job.db.all(
        f"CREATE TABLE {table}_values AS FROM {table} JOIN {events} USING (id, moment) "
        f"QUALIFY row_number() OVER ({order}) = 1 AND NOT is_deleted"
    )
    return f"{table}_values"


def run(job: Job) -> None:
    task, groups, names = job.task, job.groups(), job.names()
    keys, time = [find(names, it) for it in task["keys"]], find(names, task["time"])
    types: dict[str, str] = {}
    for key, group in zip(keys, groups, strict=True):
        job.check_offline(group)
        kind = READ_AS[group.type_of(group.identifier)]
        if types.setdefault(key, kind) != kind:
            raise Refusal(f"the ids in {shown(key)} are text in one group and numbers in another")
    frame = job.read_with_times(types, time)
    moment = microseconds(frame.columns[time].sql, frame.columns[time].type)
    is_text = not task["file"].endswith(".parquet")
    columns = {name: zones.written(it) if is_text else it.sql for name, it in frame.columns.items()}
    if not is_text and (zoned := [name for name, it in frame.columns.items() if it.offset]):
        job.notes.append(
            f"Parquet has the times of {listed(zoned)} in UTC; CSV keeps their offsets"
        )
    # An endpoint does not get these columns, so their names are free for features.
    own_names = {it.lower() for it in names}
    without = [it for it in task["without"] if it.lower() not in own_names]
    for name in {find(names, it) for it in task["without"] if it not in without}:
        del columns[name]
    taken, tables, matched = {it.lower() for it in columns}, f"{frame.sql} r", {}
    for key, group in zip(keys, groups, strict=True):
        own = (group.identifier, group.event_time)
        features = [it["name"] for it in group.features if it["name"] not in own]
        rows = (
            f"(SELECT place, {frame.columns[key].sql} AS id, {moment} AS moment FROM {frame.sql})"
        )
        found = look_up(job, group, rows, features)
        tables += f" LEFT JOIN {found} ON r.place = {found}.place"
        (matched[group.name],) = job.db.one(f"SELECT count(*) FROM {found}")
        for at, feature in enumerate(features):
            # An endpoint names them in the same way.
            full = f"{group.name}.{feature}"
            is_left_out = full.lower() in map(str.lower, without)
            name = full if feature.lower() in taken or is_left_out else feature
            if name.lower() in taken:
                raise Refusal(f"two columns would be named {shown(name)}: join in two steps")
            taken.add(name.lower())
            columns[name] = f"{found}.f{at}"
    for name in {find(list(columns), it) for it in without}:
        del columns[name]
    named = (f"{sql} AS {quoted(name)}" for name, sql in columns.items())
    job.write(f"SELECT {', '.join(named)} FROM {tables} ORDER BY r.place")
    job.details["matched"] = matched
