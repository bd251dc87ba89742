"""Makes the baseline of data, and checks other data against it."""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from ..files import Refusal, counted, files_in, listed, shown
from . import charts, constraints, datasets, dates, drift, features, probe, report, watch
from .answers import Meaning
from .constraints import violation
from .features import Layout
from .job import Job, Json, NoData, Violation
from .profile import Profile, profile
from .tables import Table
from .watch_checks import Check, Compared, reference

MOST_CHARTS = 120


def analyze(job: Job) -> None:
    job.title = "Data quality"
    statistics = job.read("baseline_statistics", "statistics.json")
    rules = job.read("baseline_constraints", "constraints.json")
    if source := job.get("baseline_dataset"):
        try:
            statistics, suggested, _ = baseline(job, Path(source))
        except NoData:
            raise Refusal(f"the baseline {shown(source, 200)} has no rows") from None
        rules = rules or suggested
        job.counts["rows of the baseline"] = statistics["dataset"]["item_count"]
    if statistics is None and rules is None:
        job.title = "Baseline of data quality"
        statistics, suggested, profiles = baseline(job, job.source())
        job.expect_rows(job.rows)
        describe(job, [(None, it, None) for it in profiles])
    else:
        statistics, suggested = check(job, statistics or {"features": []}, rules)
        if job.is_set("suggest_baseline"):
            unreadable, rows, untested = job.unreadable.copy(), job.rows, job.untested
            statistics, suggested, _ = baseline(job, job.source())
            job.unreadable, job.rows, job.untested = unreadable, rows, untested
    job.write("statistics.json", statistics, indent=None)
    job.write("constraints.json", suggested)


def excluded(job: Job) -> list[str]:
    words = (job.get("exclude_features_attribute") or "").split(",")
    return [word.strip() for word in words if word.strip()]


def method(job: Job, default: str | None = None) -> str | None:
    chosen = job.get("categorical_drift_method") or default
    if chosen not in (None, *constraints.METHODS):
        raise Refusal(f"categorical_drift_method is {shown(chosen)}: use ChiSquared or LInfinity")
    return chosen


def described(rows: watch.Rows, name: str, like: str) -> Profile:
    """`like` is the type in the baseline."""
    table, column = rows.table, datasets.column_of(rows.table, name)
    if like == "Unknown" and not (
        column["type"] in ("integer", "number") or column.get("usual") or column.get("is_blank")
    ):
        like = "String"
    found = profile(rows.job.database, table.source, table.columns[name], name, like)
    found.is_time = name in rows.times
    return found


def why_blind(table: Table, column: Profile) -> str:
    """Why a column has no distribution."""
    if not column.present:
        return "it has no value in the baseline"
    doubt = datasets.column_of(table, column.name).get("doubt")
    return doubt or ("its dates cannot be read" if column.is_time else "it is an id or free text")


def baseline(job: Job, source: Path) -> tuple[Json, Json, list[Profile]]:
    label, model = job.get("label") or job.get("ground_truth_attribute"), probe.layout(job)
    is_named = bool(model and model["layout"].get("has_header", True))
    layout = Layout(label=label, like=model | {"label": None} if model and is_named else None)
    # To a model without a layout, `BERN` may be another town than `Bern`.
    layout.merges = is_named or not job.get("watched_endpoint")
    meaning = Meaning.of(job, model)
    table = features.read(job, source, layout, meaning)
    if not table.rows:
        job.expect_rows(0)
    job.rows, used = table.rows, datasets.needed(model, table.columns)
    left_out = [features.column(table, it, "an excluded column") for it in excluded(job)]
    if label is not None:
        label = features.column(table, label, "the label")
    elif model and used and model.get("label") is not None:
        name = model["layout"]["columns"][model["label"]]["name"]
        label = name if name in table.columns and name not in used else None
    like = features.like_baseline(table, label, model)
    rows = watch.Rows(job, table.without([label]), model or {}, meaning)
    form = datasets.format_of(job, files_in(source))
    if job.get("watched_endpoint") and not used and form.kind != "capture":
        rows.as_typed = datasets.as_typed(job, source, form, table).without([label])
    table = rows.table
    if not table.without(left_out).columns:
        raise Refusal("no column is left to analyze: exclude fewer")
    rows.find_hidden(None)
    profiles = [described(rows, it, "Unknown") for it in table.without(left_out).columns]
    blind = [it for it in profiles if not (len(it.points) or it.is_categorical)]
    spellings = {it.name: list(it.categories) for it in profiles if it.is_categorical}
    for it in like["layout"]["columns"] if layout.merges else ():
        if it["type"] == "text" and it["name"] not in used:
            it["categories"] = spellings.get(it["name"])
    watched: Json = watch.baseline(rows, [it.name for it in blind]) | {"like": like}
    watched |= {} if model is None else {"model": model}
    seen = watch.loaded(watched["dates"]) | watch.loaded(watched["amounts"])
    job.untested = {
        it.name: why_blind(table, it)
        for it in blind
        if not (it.name in seen and len(seen[it.name].points))
    }
    dataset = {
        "item_count": table.rows,
        "columns": list(table.columns),
        "label": label,
        "output_columns_position": "START" if layout.outputs_first else "END",
    }
    statistics = {"version": 0.0, "dataset": dataset, "features": [it.to_json() for it in profiles]}
    statistics["watched"] = watched | {"untested": job.untested}
    return statistics, constraints.suggest(profiles, method(job)), profiles


@contextmanager
def reading(what: str) -> Iterator[None]:
    """Users edit these files, so any part may be missing or have another type."""
    try:
        yield
    except KeyError as error:
        raise Refusal(f"found no {error} in {what}: make the baseline again") from None
    except (TypeError, ValueError, AttributeError, IndexError) as error:
        raise Refusal(f"cannot use {what} ({error}): make the baseline again") from None


def completed(job: Job, dataset: Json, before: dict[str, Profile]) -> Json:
    """What a baseline of an earlier release lacks, from its data.

    Empty if these are gone or have changed.
    """
    if (uri := job.get("baseline_data_uri")) is None:
        return {}
    other = Job({**job.settings, "label": dataset.get("label") or ""}, job.database)
    try:
        statistics, _, profiles = baseline(other, datasets.local(job, uri, is_patient=False))
    except (Refusal, NoData, OSError):
        return {}
    means = [
        (before[it.name].moments.get("mean"), it.moments.get("mean"))
        for it in profiles
        if it.name in before
    ]
    if other.rows != dataset.get("item_count") or not all(
        math.isclose(a, b) for a, b in means if a and b
    ):
        return {}
    found: Json = statistics["watched"]
    # That release took all dates and amounts for text.
    texts = {name for name, it in before.items() if it.type == "String"}
    columns = found.pop("like")["layout"]["columns"]
    found["hidden"] |= {
        it["name"]: it
        for it in columns
        if it["name"] in texts and it["type"] not in ("text", "boolean")
    }
    found["amounts"] += [it.to_json() for it in profiles if it.name in texts and len(it.points)]
    found["made_at"] = dates.seconds(job.get("baseline_time")) or found["made_at"]
    job.is_reference = True
    return found | {"of_baseline": [name for name, it in found.items() if it]}


def check(job: Job, statistics: Json, rules: Json | None) -> tuple[Json, Json]:
    """Returns the statistics and the constraints of the current data."""
    with reading("the statistics of the baseline"):
        before = {str(it["name"]): Profile.of_json(it) for it in statistics["features"]}
        dataset, own = dict(statistics.get("dataset", {})), dict(statistics.get("watched", {}))
        if "like" not in own:
            # These are the statistics of a window.
            own = {}
    with reading("the constraints of the baseline"):
        if rules is None:
            rules = constraints.suggest([], None)
            rules["features"] = [{"name": k, "inferred_type": v.type} for k, v in before.items()]
        ruled = {str(it["name"]): it for it in rules["features"]}
        options = {name: constraints.options(rules, it) for name, it in ruled.items()}
        general = constraints.options(rules, {})
    if not before:
        job.note("Drift was not tested, because the baseline has no statistics.")
    layout = Layout(
        dataset.get("columns") or list(before or ruled),
        dataset.get("label") or job.get("label"),
        dataset.get("output_columns_position") != "END",
        excluded(job),
        not job.is_set("never_guess_label"),
    )
    first = reference(job) or ({} if own else completed(job, dataset, before))
    model = own.get("model", first.get("model"))
    model = probe.layout(job) if model is None else model
    types = {name: str(it.get("inferred_type")) for name, it in ruled.items()}
    layout.like, layout.is_earlier = (
        own.get("like") or features.like_earlier(layout.names, types),
        not own,
    )
    layout.watches_answers = bool(job.get("watched_endpoint") or own.get("answers"))
    meaning = Meaning.of(job, model)
    table = features.read(job, job.source(), layout, meaning)
    job.expect_rows(table.rows + layout.misfits.total())
    width = len(layout.names)
    if not layout.guesses and layout.label is None and layout.misfits[width - 1] > job.rows / 2:
        raise Refusal(
            f"the rows have {counted(width - 1, 'value')}, and the baseline has {width} columns: "
            "name the one that they lack with --label"
        )
    names = Table("", dict.fromkeys(layout.names, ""), 0)
    # An index counts the columns of the request, which lacks the label.
    inputs = names.without(layout.answered | layout.unanswered)
    ignored = {layout.label, *layout.excluded}
    if not layout.has_dropped:
        ignored |= {inputs.find(it) for it in layout.excluded}
    rows = watch.Rows(job, table.without([layout.label, *layout.answered]), model or {}, meaning)
    rows.find_hidden((own or first).get("hidden"), not own)
    whole, table = replace(rows, table=table), table.without([*ignored, *watch.ANSWERS.values()])
    job.untested = {}

    times = layout.period or period(job)
    clock = dates.Clock((own or first).get("made_at", times[0]), *times) if times else None
    tests, columns = list[constraints.Test](), list[Compared]()
    for name in table.columns:
        feature, old = ruled.get(name), before.get(name)
        if feature is None and name in layout.names:
            continue
        expected = str((feature or {}).get("inferred_type", "Unknown"))
        new = described(whole, name, expected)
        is_score = name in layout.answered and new.integers < new.numbers
        if is_score and expected != "Fractional":
            job.untested[name] = "it is a label, and the model gives scores"
            old = feature = None
        found = None
        if feature is not None:
            chosen = options[name]
            if old:
                found = drift.between(
                    old, new, str(method(job, chosen["categorical_drift_method"]))
                )
                if clock and (advanced := dates.of_numbers(old, new, clock)):
                    job.note(f"The numbers of {shown(name)} are taken as times that advance.")
                    found = advanced
            if chosen["evaluate_constraints"] == "Enabled":
                with reading(f"the constraints of {shown(name)}"):
                    tests += constraints.tests(feature, chosen, old, new, found)
            if chosen["emit_metrics"] == "Enabled":
                job.metrics[f"feature_non_null_{name}"] = new.present / table.rows
                if found:
                    job.metrics[f"feature_baseline_drift_{name}"] = found.distance
        columns.append((old, new, found))
    blind = [(old, new) for old, new, found in columns if old and new.present and not found]
    for old, new in blind:
        why = (
            "the window has no value of the baseline's type"
            if len(old.points)
            else why_blind(table, replace(old, is_time=new.is_time))
        )
        job.untested[new.name] = own.get("untested", {}).get(new.name, why)
    more = Check(rows, own, first, rules, times)
    if table.rows:
        lacks = layout.lacks_answers.most_common(1)
        with reading("the statistics of the baseline"):
            more.run(ruled, [new.name for _, new in blind], lacks[0][0] if lacks else "")
    job.violations = distinct(constraints.failed(tests + more.tests))
    job.warnings = distinct(constraints.failed(more.advice))
    if general["evaluate_constraints"] == "Enabled":
        wanted = [k for k in ruled if options[k]["evaluate_constraints"] == "Enabled"]
        if used := datasets.needed(model, layout.names):
            spare = [it for it in wanted if it not in {*used, *table.columns, *ignored}]
            job.untested |= dict.fromkeys(
                spare, "the model does not use it, and the requests lack it"
            )
            wanted = [it for it in wanted if it not in spare]
        job.violations += column_violations(job, table, layout, set(wanted) - ignored, list(ruled))
    replaced = {new.name for _, new, _ in more.compared}
    describe(job, [it for it in columns if it[1].name not in replaced] + more.compared)

    profiles = [new for _, new, _ in columns]
    entries = [it.to_json() for it in profiles]
    for entry, (_, _, found) in zip(entries, columns, strict=True):
        if found:
            entry["baseline_drift"] = vars(found)
    current = {"version": 0.0, "dataset": {"item_count": table.rows}, "features": entries}
    current["watched"] = more.found | ({} if model is None else {"model": model})
    return current, constraints.suggest(profiles, method(job))


def period(job: Job) -> tuple[float, float] | None:
    """That of a monitor's window."""
    start, end = (dates.seconds(job.get(it)) for it in ("start_time", "end_time"))
    return (start, end) if start and end else None


def distinct(violations: Sequence[Violation]) -> list[Violation]:
    """The class and the score of the answers drift together, and so do a column and its feature."""
    found, drifting = list[Violation](), set[str]()
    for it in violations:
        if it.check.endswith("drift_check"):
            if it.name in drifting:
                continue
            drifting.add(it.name)
        found.append(it)
    return found


def column_violations(
    job: Job, table: Table, layout: Layout, wanted: set[str], ruled: Sequence[str]
) -> Iterator[Violation]:
    width = len(layout.names) - len(layout.answered | layout.unanswered)
    for found, rows in layout.misfits.most_common(5):
        name, check = (
            ("Missing columns", "missing") if found < width else ("Extra columns", "extra")
        )
        text = f"{counted(rows, 'row')} with {counted(found, 'value')}; expected {width}."
        yield violation(name, f"{check}_column_check", text, 2 * rows / job.rows)
    if layout.misfits:
        job.counts["rows with other columns"] = layout.misfits.total()
    if layout.unanswered - table.columns.keys():
        label = listed(sorted(layout.unanswered))
        job.note(f"The rows have one value fewer than the baseline. {label} is taken as the label.")
    if not table.rows:
        return
    for name in ruled:
        if name in wanted and name not in table.columns and name not in layout.unanswered:
            text = "The baseline has this column, and the data do not."
            yield violation(name, "missing_column_check", text, 2)
    for name in table.columns:
        if name not in layout.names and name not in ruled:
            text = "The data have this column, and the baseline does not."
            yield violation(name, "extra_column_check", text, 0)


def describe(job: Job, columns: list[Compared]) -> None:
    is_check, names = job.violations is not None, {it.name for it in job.violations or ()}
    bad = {
        new.name
        for _, new, found in columns
        if new.name in names
        or (found and new.subject in names and found.distance > drift.TOLERANCE * 10)
    }
    columns = sorted(
        columns, key=lambda it: (it[1].name not in bad, -it[2].distance if it[2] else 0)
    )
    rows, cards = [], list[report.Html]()
    for old, new, found in columns:
        kind, missing = (
            "Date" if new.is_time else new.type,
            f"{new.missing / (new.present + new.missing):.1%}",
        )
        row: list[object] = [report.marked(new.name, new.name in bad), kind, missing]
        row += [moment(new, it) for it in ("mean", "std_dev", "min", "max")]
        if is_check:
            row += [old and moment(old, "mean"), found and found.distance]
            row += [found and constraints.p_text(found.p_value)]
        rows.append(row)
        if (found or len(new.points) or new.is_categorical) and len(cards) < MOST_CHARTS:
            caption = f"distance {found.distance:.3f}" if found else kind
            drawing = chart([old, new] if old and found else [new])
            cards.append(report.card(new.name, caption, drawing, new.name in bad))
    heads = ["Column", "Type", "Missing", "Mean", "Deviation", "Minimum", "Maximum"]
    heads += ["Mean of the baseline", "Distance", "Test"] if is_check else []
    legend = charts.legend(["baseline", "current"]) if is_check else None
    job.sections += [
        report.section("Distributions", legend, report.grid(cards)),
        report.section("Columns", report.table(heads, rows, texts=2)),
    ]


def moment(column: Profile, name: str) -> float | str | None:
    if (value := column.moments.get(name)) is None or not column.is_time:
        return value
    return f"{value / dates.DAY:,.0f} days" if name == "std_dev" else dates.day(value)


def chart(sides: Sequence[Profile]) -> report.Html:
    if len(sides[0].points):
        return charts.histogram(
            [(it.points, it.weights) for it in sides],
            dates.day if sides[0].is_time else report.number,
        )
    shares = [{k: n / it.present for k, n in it.categories.items()} for it in sides]
    values = sorted(shares[0] | shares[-1], key=lambda k: -max(it.get(k, 0) for it in shares))[:7]
    return charts.bars(values, [[it.get(k, 0) for k in values] for it in shares], "{:.1%}")
