"""Creates data quality baselines and checks data against them.

A *window* is the period of traffic that one monitor run covers. The `watched` entry of the statistics holds
Cohort's additions to SageMaker's format, such as profiles of dates and model responses.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from ..files import InputError, format_count, format_list, format_value, list_data_files
from . import charts, constraints, datasets, dates, drift, features, probe, report, watch
from .answers import ResponseParser
from .constraints import violation
from .features import ColumnMapping
from .job import Job, Json, NoData, Violation
from .profile import ColumnProfile, profile
from .tables import Table
from .watch_checks import ProfileComparison, WindowCheck, load_reference_statistics

MAX_CHARTS = 120


def analyze(job: Job) -> None:
    job.title = "Data quality"
    statistics = job.read("baseline_statistics", "statistics.json")
    rules = job.read("baseline_constraints", "constraints.json")

    if source := job.get("baseline_dataset"):
        try:
            statistics, suggested_constraints, _ = create_baseline(job, Path(source))
        except NoData:
            raise InputError(f"the baseline {format_value(source, 200)} has no rows") from None
        rules = rules or suggested_constraints
        job.counts["rows of the baseline"] = statistics["dataset"]["item_count"]

    if statistics is None and rules is None:
        job.title = "Data quality baseline"
        statistics, suggested_constraints, profiles = create_baseline(job, job.source())
        job.expect_rows(job.rows)
        add_report_sections(job, [(None, it, None) for it in profiles])
    else:
        statistics, suggested_constraints = check(job, statistics or {"features": []}, rules)
        if job.is_set("suggest_baseline"):
            # Building a baseline overwrites these results of the check, so restore them afterwards.
            unreadable = job.unreadable.copy()
            rows = job.rows
            untested = job.untested
            statistics, suggested_constraints, _ = create_baseline(job, job.source())
            job.unreadable = unreadable
            job.rows = rows
            job.untested = untested

    job.write("statistics.json", statistics, indent=None)
    job.write("constraints.json", suggested_constraints)


def excluded_columns(job: Job) -> list[str]:
    words = (job.get("exclude_features_attribute") or "").split(",")
    return [word.strip() for word in words if word.strip()]


def categorical_drift_method(job: Job, default: str | None = None) -> str | None:
    method_name = job.get("categorical_drift_method") or default
    if method_name not in (None, *constraints.CATEGORICAL_DRIFT_METHODS):
        raise InputError(
            f"categorical_drift_method is {format_value(method_name)}: use ChiSquared or LInfinity"
        )
    return method_name


def profile_column(rows: watch.MonitoredRows, name: str, like: str) -> ColumnProfile:
    """Profiles a column. `like` is its type in the baseline."""
    table, column = rows.table, datasets.column_info(rows.table, name)
    if like == "Unknown" and not (
        column["type"] in ("integer", "number") or column.get("usual") or column.get("is_blank")
    ):
        like = "String"

    result = profile(rows.job.database, table.source, table.columns[name], name, like)
    result.is_time = name in rows.times
    return result


def untestable_reason(table: Table, column: ColumnProfile) -> str:
    """Explains why a column has no distribution to compare."""
    if not column.present:
        return "it has no value in the baseline"
    text_reason = datasets.column_info(table, column.name).get("doubt")
    return text_reason or (
        "its dates cannot be read" if column.is_time else "it is an id or free text"
    )


def create_baseline(job: Job, source: Path) -> tuple[Json, Json, list[ColumnProfile]]:
    label = job.get("label") or job.get("ground_truth_attribute")
    model = probe.layout(job)
    has_header = bool(model and model["layout"].get("has_header", True))
    mapping = ColumnMapping(
        label=label, like=model | {"label": None} if model and has_header else None
    )
    # Do not merge category spellings for a model without an input layout, because it may treat `BERN` and `Bern`
    # differently.
    mapping.merges = has_header or not job.get("watched_endpoint")

    response_parser = ResponseParser.of(job, model)
    table = features.read(job, source, mapping, response_parser)
    if not table.rows:
        job.expect_rows(0)

    job.rows, model_features = table.rows, datasets.model_columns(model, table.columns)
    excluded_names = [
        features.resolve_column(table, it, "an excluded column") for it in excluded_columns(job)
    ]
    if label is not None:
        label = features.resolve_column(table, label, "the label")
    elif model and model_features and model.get("label") is not None:
        name = model["layout"]["columns"][model["label"]]["name"]
        label = name if name in table.columns and name not in model_features else None

    input_layout = features.like_baseline(table, label, model)
    rows = watch.MonitoredRows(job, table.without([label]), model or {}, response_parser)
    data_format = datasets.format_of(job, list_data_files(source))
    if job.get("watched_endpoint") and not model_features and data_format.kind != "capture":
        rows.as_typed = datasets.with_original_text(job, source, data_format, table).without(
            [label]
        )
    table = rows.table
    if not table.without(excluded_names).columns:
        raise InputError("no column is left to analyze: exclude fewer")

    rows.detect_dates_and_amounts(None)
    profiles = [profile_column(rows, it, "Unknown") for it in table.without(excluded_names).columns]
    untestable = [it for it in profiles if not (len(it.points) or it.is_categorical)]
    categories_by_column = {it.name: list(it.categories) for it in profiles if it.is_categorical}
    for column in input_layout["layout"]["columns"] if mapping.merges else ():
        if column["type"] == "text" and column["name"] not in model_features:
            column["categories"] = categories_by_column.get(column["name"])

    extra_statistics: Json = watch.build_baseline(rows, [it.name for it in untestable]) | {
        "like": input_layout
    }
    extra_statistics |= {} if model is None else {"model": model}
    derived_profiles = watch.profiles_from_json(
        extra_statistics["dates"]
    ) | watch.profiles_from_json(extra_statistics["amounts"])
    job.untested = {
        it.name: untestable_reason(table, it)
        for it in untestable
        if not (it.name in derived_profiles and len(derived_profiles[it.name].points))
    }

    dataset = {
        "item_count": table.rows,
        "columns": list(table.columns),
        "label": label,
        "output_columns_position": "START" if mapping.outputs_first else "END",
    }
    statistics = {"version": 0.0, "dataset": dataset, "features": [it.to_json() for it in profiles]}
    statistics["watched"] = extra_statistics | {"untested": job.untested}
    return statistics, constraints.suggest(profiles, categorical_drift_method(job)), profiles


@contextmanager
def report_malformed(description: str) -> Iterator[None]:
    """Reports missing or mistyped fields as input errors, since users edit the baseline files by hand."""
    try:
        yield
    except KeyError as error:
        raise InputError(f"found no {error} in {description}: recreate the baseline") from None
    except (TypeError, ValueError, AttributeError, IndexError) as error:
        raise InputError(f"cannot use {description} ({error}): recreate the baseline") from None


def backfill_legacy_baseline(
    job: Job, dataset: Json, baseline_profiles: dict[str, ColumnProfile]
) -> Json:
    """Recomputes the statistics missing from an earlier release's baseline, using its original data.

    Returns an empty dict if the data is gone or has changed.
    """
    if (uri := job.get("baseline_data_uri")) is None:
        return {}

    baseline_job = Job({**job.settings, "label": dataset.get("label") or ""}, job.database)
    try:
        statistics, _, profiles = create_baseline(
            baseline_job, datasets.local_path(job, uri, is_required=False)
        )
    except (InputError, NoData, OSError):
        return {}

    means = [
        (baseline_profiles[it.name].moments.get("mean"), it.moments.get("mean"))
        for it in profiles
        if it.name in baseline_profiles
    ]
    if baseline_job.rows != dataset.get("item_count") or not all(
        math.isclose(a, b) for a, b in means if a and b
    ):
        return {}

    extra_statistics: Json = statistics["watched"]
    # The earlier release treated all dates and amounts as text.
    text_columns = {name for name, it in baseline_profiles.items() if it.type == "String"}
    columns = extra_statistics.pop("like")["layout"]["columns"]
    # `hidden` lists the text columns that really hold dates or amounts.
    extra_statistics["hidden"] |= {
        it["name"]: it
        for it in columns
        if it["name"] in text_columns and it["type"] not in ("text", "boolean")
    }
    extra_statistics["amounts"] += [
        it.to_json() for it in profiles if it.name in text_columns and len(it.points)
    ]
    extra_statistics["made_at"] = (
        dates.parse_timestamp(job.get("baseline_time")) or extra_statistics["made_at"]
    )
    job.is_reference = True
    return extra_statistics | {"of_baseline": [name for name, it in extra_statistics.items() if it]}


def check(job: Job, statistics: Json, rules: Json | None) -> tuple[Json, Json]:
    """Checks the current data, and returns its statistics and suggested constraints."""
    with report_malformed("the baseline statistics"):
        baseline_profiles = {
            str(it["name"]): ColumnProfile.from_json(it) for it in statistics["features"]
        }
        dataset = dict(statistics.get("dataset", {}))
        baseline_extras = dict(statistics.get("watched", {}))
        if "like" not in baseline_extras:
            # The statistics come from a monitoring window, not from a baseline job.
            baseline_extras = {}

    with report_malformed("the baseline constraints"):
        if rules is None:
            rules = constraints.suggest([], None)
            rules["features"] = [
                {"name": k, "inferred_type": v.type} for k, v in baseline_profiles.items()
            ]
        constrained_features = {str(it["name"]): it for it in rules["features"]}
        options = {
            name: constraints.feature_options(rules, it)
            for name, it in constrained_features.items()
        }
        global_options = constraints.feature_options(rules, {})
    if not baseline_profiles:
        job.note("Drift was not tested, because the baseline has no statistics.")

    mapping = ColumnMapping(
        dataset.get("columns") or list(baseline_profiles or constrained_features),
        dataset.get("label") or job.get("label"),
        dataset.get("output_columns_position") != "END",
        excluded_columns(job),
        not job.is_set("never_guess_label"),
    )

    reference_extras = load_reference_statistics(job) or (
        {} if baseline_extras else backfill_legacy_baseline(job, dataset, baseline_profiles)
    )
    model = baseline_extras.get("model", reference_extras.get("model"))
    model = probe.layout(job) if model is None else model
    types = {name: str(it.get("inferred_type")) for name, it in constrained_features.items()}
    mapping.like = baseline_extras.get("like") or features.legacy_request_layout(
        mapping.names, types
    )
    mapping.is_legacy_baseline = not baseline_extras
    mapping.watches_answers = bool(job.get("watched_endpoint") or baseline_extras.get("answers"))

    response_parser = ResponseParser.of(job, model)
    table = features.read(job, job.source(), mapping, response_parser)
    job.expect_rows(table.rows + mapping.misfits.total())
    width = len(mapping.names)
    if not mapping.guesses and mapping.label is None and mapping.misfits[width - 1] > job.rows / 2:
        raise InputError(
            f"the rows have {format_count(width - 1, 'value')}, and the baseline has {width} columns: "
            "specify the missing column with --label"
        )

    baseline_columns = Table("", dict.fromkeys(mapping.names, ""), 0)
    # Indices refer to the request's columns, which do not include the label.
    inputs = baseline_columns.without(mapping.answered | mapping.unanswered)
    ignored_columns = {mapping.label, *mapping.excluded}
    if not mapping.has_dropped:
        ignored_columns |= {inputs.find(it) for it in mapping.excluded}

    rows = watch.MonitoredRows(
        job, table.without([mapping.label, *mapping.answered]), model or {}, response_parser
    )
    rows.detect_dates_and_amounts(
        (baseline_extras or reference_extras).get("hidden"), not baseline_extras
    )
    all_rows = replace(rows, table=table)
    table = table.without([*ignored_columns, *watch.PREDICTION_COLUMNS.values()])
    job.untested = {}

    window = mapping.period or window_period(job)
    window_times = (
        dates.WindowTimes((baseline_extras or reference_extras).get("made_at", window[0]), *window)
        if window
        else None
    )
    tests = list[constraints.CheckResult]()
    columns = list[ProfileComparison]()
    for name in table.columns:
        feature = constrained_features.get(name)
        baseline_profile = baseline_profiles.get(name)
        if feature is None and name in mapping.names:
            continue

        expected_type = str((feature or {}).get("inferred_type", "Unknown"))
        current_profile = profile_column(all_rows, name, expected_type)
        is_score = name in mapping.answered and current_profile.integers < current_profile.numbers
        if is_score and expected_type != "Fractional":
            job.untested[name] = "it is a label, and the model returns scores"
            baseline_profile = feature = None

        column_drift = None
        if feature is not None:
            column_options = options[name]
            if baseline_profile:
                column_drift = drift.measure_drift(
                    baseline_profile,
                    current_profile,
                    str(categorical_drift_method(job, column_options["categorical_drift_method"])),
                )
                if window_times and (
                    time_drift := dates.numeric_time_drift(
                        baseline_profile, current_profile, window_times
                    )
                ):
                    job.note(
                        f"The numbers in {format_value(name)} are treated as increasing timestamps."
                    )
                    column_drift = time_drift
            if column_options["evaluate_constraints"] == "Enabled":
                with report_malformed(f"the constraints of {format_value(name)}"):
                    tests += constraints.check_feature(
                        feature, column_options, baseline_profile, current_profile, column_drift
                    )
            if column_options["emit_metrics"] == "Enabled":
                job.metrics[f"feature_non_null_{name}"] = current_profile.present / table.rows
                if column_drift:
                    job.metrics[f"feature_baseline_drift_{name}"] = column_drift.distance
        columns.append((baseline_profile, current_profile, column_drift))

    untestable = [
        (baseline_profile, current_profile)
        for baseline_profile, current_profile, column_drift in columns
        if baseline_profile and current_profile.present and not column_drift
    ]
    for baseline_profile, current_profile in untestable:
        reason = (
            "the window has no value of the baseline's type"
            if len(baseline_profile.points)
            else untestable_reason(
                table, replace(baseline_profile, is_time=current_profile.is_time)
            )
        )
        job.untested[current_profile.name] = baseline_extras.get("untested", {}).get(
            current_profile.name, reason
        )

    extra_checks = WindowCheck(rows, baseline_extras, reference_extras, rules, window)
    if table.rows:
        missing_response_reasons = mapping.lacks_answers.most_common(1)
        with report_malformed("the baseline statistics"):
            extra_checks.run(
                constrained_features,
                [current_profile.name for _, current_profile in untestable],
                missing_response_reasons[0][0] if missing_response_reasons else "",
            )
    job.violations = deduplicate_drift(
        constraints.significant_violations(tests + extra_checks.tests)
    )
    job.warnings = deduplicate_drift(constraints.significant_violations(extra_checks.advice))

    if global_options["evaluate_constraints"] == "Enabled":
        required_columns = [
            k for k in constrained_features if options[k]["evaluate_constraints"] == "Enabled"
        ]
        if model_features := datasets.model_columns(model, mapping.names):
            unused_columns = [
                it
                for it in required_columns
                if it not in {*model_features, *table.columns, *ignored_columns}
            ]
            job.untested |= dict.fromkeys(
                unused_columns, "the model does not use it, and the requests omit it"
            )
            required_columns = [it for it in required_columns if it not in unused_columns]
        job.violations += column_violations(
            job, table, mapping, set(required_columns) - ignored_columns, list(constrained_features)
        )

    replaced_names = {current_profile.name for _, current_profile, _ in extra_checks.compared}
    add_report_sections(
        job, [it for it in columns if it[1].name not in replaced_names] + extra_checks.compared
    )

    profiles = [current_profile for _, current_profile, _ in columns]
    entries = [it.to_json() for it in profiles]
    for entry, (_, _, column_drift) in zip(entries, columns, strict=True):
        if column_drift:
            entry["baseline_drift"] = vars(column_drift)

    current_statistics = {
        "version": 0.0,
        "dataset": {"item_count": table.rows},
        "features": entries,
    }
    current_statistics["watched"] = extra_checks.found | ({} if model is None else {"model": model})
    return current_statistics, constraints.suggest(profiles, categorical_drift_method(job))


def window_period(job: Job) -> tuple[float, float] | None:
    """Returns the start and end of the monitoring window, if set."""
    start, end = (dates.parse_timestamp(job.get(it)) for it in ("start_time", "end_time"))
    return (start, end) if start and end else None


def deduplicate_drift(violations: Sequence[Violation]) -> list[Violation]:
    """Keeps one drift violation per name.

    A model's class and score drift together, as do a column and the features derived from it.
    """
    unique_violations = list[Violation]()
    drifting_names = set[str]()
    for candidate in violations:
        if candidate.check.endswith("drift_check"):
            if candidate.name in drifting_names:
                continue
            drifting_names.add(candidate.name)
        unique_violations.append(candidate)
    return unique_violations


def column_violations(
    job: Job,
    table: Table,
    mapping: ColumnMapping,
    required_columns: set[str],
    constrained_features: Sequence[str],
) -> Iterator[Violation]:
    width = len(mapping.names) - len(mapping.answered | mapping.unanswered)
    for value_count, rows in mapping.misfits.most_common(5):
        name, check = (
            ("Missing columns", "missing") if value_count < width else ("Extra columns", "extra")
        )
        text = f"{format_count(rows, 'row')} with {format_count(value_count, 'value')}; expected {width}."
        yield violation(name, f"{check}_column_check", text, 2 * rows / job.rows)

    if mapping.misfits:
        job.counts["rows with other columns"] = mapping.misfits.total()
    if mapping.unanswered - table.columns.keys():
        label = format_list(sorted(mapping.unanswered))
        job.note(
            f"The rows have one value fewer than the baseline. {label} is assumed to be the label."
        )
    if not table.rows:
        return

    for name in constrained_features:
        if (
            name in required_columns
            and name not in table.columns
            and name not in mapping.unanswered
        ):
            text = "The baseline has this column, but the data does not."
            # The last argument is a sort weight: larger weights are listed first.
            yield violation(name, "missing_column_check", text, 2)
    for name in table.columns:
        if name not in mapping.names and name not in constrained_features:
            text = "The data has this column, but the baseline does not."
            yield violation(name, "extra_column_check", text, 0)


def add_report_sections(job: Job, columns: list[ProfileComparison]) -> None:
    is_check = job.violations is not None
    names = {it.name for it in job.violations or ()}
    flagged_names = {
        current_profile.name
        for _, current_profile, column_drift in columns
        if current_profile.name in names
        or (
            column_drift
            and current_profile.subject in names
            and column_drift.distance > drift.TOLERANCE * 10
        )
    }
    columns = sorted(
        columns, key=lambda it: (it[1].name not in flagged_names, -it[2].distance if it[2] else 0)
    )

    rows = []
    cards = list[report.Html]()
    for baseline_profile, current_profile, column_drift in columns:
        type_name = "Date" if current_profile.is_time else current_profile.type
        missing = (
            f"{current_profile.missing / (current_profile.present + current_profile.missing):.1%}"
        )
        row: list[object] = [
            report.highlight(current_profile.name, current_profile.name in flagged_names),
            type_name,
            missing,
        ]
        row += [format_statistic(current_profile, it) for it in ("mean", "std_dev", "min", "max")]
        if is_check:
            row += [
                baseline_profile and format_statistic(baseline_profile, "mean"),
                column_drift and column_drift.distance,
            ]
            row += [column_drift and constraints.format_p_value(column_drift.p_value)]
        rows.append(row)
        if (column_drift or len(current_profile.points) or current_profile.is_categorical) and len(
            cards
        ) < MAX_CHARTS:
            caption = f"distance {column_drift.distance:.3f}" if column_drift else type_name
            svg = distribution_chart(
                [baseline_profile, current_profile]
                if baseline_profile and column_drift
                else [current_profile]
            )
            cards.append(
                report.card(
                    current_profile.name, caption, svg, current_profile.name in flagged_names
                )
            )

    headers = ["Column", "Type", "Missing", "Mean", "Deviation", "Minimum", "Maximum"]
    headers += ["Baseline mean", "Distance", "Test"] if is_check else []
    legend = charts.legend(["baseline", "current"]) if is_check else None
    job.sections += [
        report.section("Distributions", legend, report.grid(cards)),
        report.section("Columns", report.table(headers, rows, texts=2)),
    ]


def format_statistic(column: ColumnProfile, name: str) -> float | str | None:
    if (value := column.moments.get(name)) is None or not column.is_time:
        return value
    return f"{value / dates.DAY:,.0f} days" if name == "std_dev" else dates.format_date(value)


def distribution_chart(profiles: Sequence[ColumnProfile]) -> report.Html:
    if len(profiles[0].points):
        return charts.histogram(
            [(it.points, it.weights) for it in profiles],
            dates.format_date if profiles[0].is_time else report.format_number,
        )

    frequencies = [{k: n / it.present for k, n in it.categories.items()} for it in profiles]
    values = sorted(
        frequencies[0] | frequencies[-1], key=lambda k: -max(it.get(k, 0) for it in frequencies)
    )[:7]
    return charts.bars(values, [[it.get(k, 0) for k in values] for it in frequencies], "{:.1%}")
