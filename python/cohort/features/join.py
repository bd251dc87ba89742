"""Point-in-time joins: each row gets what the online store had for its id at its time."""

from ..files import Refusal, shown
from ..reading import quoted
from .job import READ_AS, Group, Job, find, microseconds

# One number orders the events of an id: by time, then records after deletions, then by write.
TICK = f"CAST({1 << 60} AS HUGEINT)"
KEPT = 1 << 59


def events(job: Job, group: Group, features: list[str]) -> str:
    time = microseconds(quoted(group.event_time), group.type_of(group.event_time))
    columns = [f"{quoted(group.identifier)} AS id", f"{time} AS moment", "is_deleted AS gone"]
    columns += [f"epoch_us(api_invocation_time) + if(is_deleted, 0, {KEPT}) AS tie"]
    columns += [f"{quoted(name)} AS f{number}" for number, name in enumerate(features)]
    named = f"SELECT {', '.join(columns)} FROM ({job.history(group)})"
    return f"SELECT *, moment * {TICK} + tie AS position FROM ({named})"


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
    rows = f"(SELECT *, {moment} AS moment FROM {frame.sql})"
    tables = f"(SELECT *, (moment + 1) * {TICK} - 1 AS position FROM {rows}) r"
    columns = {name: f"r.{it.sql}" for name, it in frame.columns.items()}
    taken, matches = {it.lower() for it in columns}, []
    for number, (key, group) in enumerate(zip(keys, groups, strict=True)):
        own = (group.identifier, group.event_time)
        features, g = [it["name"] for it in group.features if it["name"] not in own], f"g{number}"
        tables += f" ASOF LEFT JOIN ({events(job, group, features)}) {g}"
        tables += f" ON r.{frame.columns[key].sql} = {g}.id AND r.position >= {g}.position"
        age = group.ttl_seconds if task["max_age"] is None else task["max_age"]
        is_fresh = "true" if age is None else f"r.moment - {g}.moment <= {round(age * 1e6)}"
        matches.append(f"NOT {g}.gone AND {is_fresh}")
        for at, feature in enumerate(features):
            # An endpoint names them in the same way.
            name = f"{group.name}.{feature}" if feature.lower() in taken else feature
            if name.lower() in taken:
                raise Refusal(f"two columns would be named {shown(name)}: join in two steps")
            taken.add(name.lower())
            columns[name] = f"CASE WHEN {matches[-1]} THEN {g}.f{at} END"
    for name in {find(list(columns), it) for it in task["without"]}:
        del columns[name]
    found = [f"{sql} AS c{at}" for at, sql in enumerate(columns.values())]
    found += [f"{sql} AS m{at}" for at, sql in enumerate(matches)]
    job.db.all(f"CREATE TABLE joined AS SELECT r.place, {', '.join(found)} FROM {tables}")
    named = (f"c{at} AS {quoted(name)}" for at, name in enumerate(columns))
    job.write(f"SELECT {', '.join(named)} FROM joined ORDER BY joined.place")
    counts = (f"count(*) FILTER (m{at})" for at in range(len(groups)))
    matched = job.db.one(f"SELECT {', '.join(counts)} FROM joined")
    job.details["matched"] = {it.name: count for it, count in zip(groups, matched, strict=True)}
