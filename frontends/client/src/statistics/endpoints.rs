//! Computes an endpoint's CloudWatch metrics from its replicas' curves.

use std::collections::{BTreeMap, BTreeSet};

use api::histogram::Histogram;
use api::protocol::query::{Condition, Operator};
use api::records::{KIND_ENDPOINT, KIND_REPLICAS, ReplicasRecord};
use coordinator_core::kinds::alarm::Metric;
use coordinator_core::kinds::endpoint::{Endpoint, EndpointStatus};
use history::curves::{CurvePoint, CurveSelection, RunCurves};

use self::Formula::{Fraction, Gauge, Mean, PerInstance, Timing};
use super::periods::PeriodSeries;
use super::{add_usage, group_into_reports, usage_metrics_for_curves, usage_pattern};
use crate::client::ClusterClient;
use crate::error::{Optional, Result};

/// How a metric's samples are computed from curves.
#[derive(Clone, Copy, Debug)]
pub(super) enum Formula {
    /// Holds the names of the `(matching, total)` counter curves. Each event in `total` is a
    /// sample: 1 if it is also in `matching`, and otherwise 0.
    Fraction(&'static [&'static str], &'static [&'static str]),
    /// Each request is a sample: 1 divided by the number of replicas.
    PerInstance,
    /// Each point is a sample.
    Gauge(&'static str),
    /// The first curve holds a mean duration in seconds, and the second holds its number of
    /// samples.
    Mean(&'static str, &'static str),
    /// The durations in a [`Histogram`].
    Timing(&'static str),
}

/// Namespace, name, unit and formula.
type MetricDefinition = (&'static str, &'static str, &'static str, Formula);

const REQUESTS: &str = Metric::REQUESTS_NAMESPACE;
const INSTANCES: &str = Metric::INSTANCES_NAMESPACE;
const MICROS: &str = "Microseconds";
/// The curves that add up to all requests. Replicas count the requests that they receive, and
/// gateways count the error responses that they generate themselves.
const ALL_REQUEST_CURVES: &[&str] = &["requests", "gateway:4xx", "gateway:5xx"];

#[rustfmt::skip]
pub(super) const METRICS: &[MetricDefinition] = &[
    (REQUESTS, "Invocations", "None", Fraction(ALL_REQUEST_CURVES, ALL_REQUEST_CURVES)),
    (REQUESTS, "InvocationsPerInstance", "None", PerInstance),
    (REQUESTS, "Invocation4XXErrors", "None", Fraction(&["errors:4xx", "gateway:4xx"], ALL_REQUEST_CURVES)),
    (REQUESTS, "Invocation5XXErrors", "None", Fraction(&["errors:5xx", "gateway:5xx"], ALL_REQUEST_CURVES)),
    (REQUESTS, "InvocationModelErrors", "None", Fraction(&["errors:4xx", "errors:5xx", "gateway:5xx"], ALL_REQUEST_CURVES)),
    (REQUESTS, "ModelLatency", MICROS, Timing("latency")),
    (REQUESTS, "OverheadLatency", MICROS, Timing("overhead")),
    (REQUESTS, "DataCaptureLost", "Count", Gauge("capture:lost")),
    (REQUESTS, "ModelCacheHit", "None", Fraction(&["models:hits"], &["models:hits", "models:misses"])),
    (REQUESTS, "ModelLoadingWaitTime", MICROS, Mean("models:wait", "models:waits")),
    (REQUESTS, "ModelDownloadingTime", MICROS, Mean("models:download", "models:downloads")),
    (REQUESTS, "ModelLoadingTime", MICROS, Mean("models:load", "models:loads")),
    (REQUESTS, "ModelUnloadingTime", MICROS, Mean("models:unload", "models:unloads")),
    (INSTANCES, "LoadedModelCount", "None", Gauge("models:loaded")),
    (REQUESTS, "ApproximateBacklogSize", "Count", Gauge("backlog:size")),
    (REQUESTS, "ApproximateBacklogSizePerInstance", "Count", Gauge("backlog:per_replica")),
    (REQUESTS, "HasBacklogWithoutCapacity", "Count", Gauge("backlog:without_capacity")),
    (REQUESTS, "ApproximateAgeOfOldestRequest", "Seconds", Gauge("backlog:age")),
    (REQUESTS, "ExpiredRequests", "Count", Gauge("backlog:expired")),
];

/// Replicas on earlier releases report a few latency statistics instead of a histogram. Each
/// statistic stands for this fraction of the requests, chosen so that percentiles are never
/// underestimated.
const LEGACY_LATENCY_WEIGHTS: [(&str, f64); 5] =
    [("min", 0.0), ("p50", 0.5), ("p90", 0.4), ("p99", 0.09), ("max", 0.01)];
/// Replicas that report within the same window of this length count as running concurrently.
const CONCURRENCY_WINDOW_MS: u64 = 10_000;
/// How long after a workload has finished its points can still arrive.
const MAX_POINT_DELAY_MS: u64 = 60_000;
const WORKLOADS_PER_REQUEST: usize = 100;

pub(super) fn metric_definition(metric: &str) -> Option<&'static MetricDefinition> {
    METRICS.iter().find(|(_, name, ..)| *name == metric)
}

impl Formula {
    /// Returns the patterns of the curves that the formula needs.
    fn curve_patterns(self) -> Vec<String> {
        match self {
            Fraction(matching, total) => {
                matching.iter().chain(total).map(ToString::to_string).collect()
            }
            PerInstance => vec!["requests".into()],
            Gauge(curve) => vec![curve.into()],
            Mean(mean, count) => vec![mean.into(), count.into()],
            Timing(name) => {
                vec![Histogram::metric_pattern(name), format!("{name}:*"), "requests".into()]
            }
        }
    }

    /// Adds the samples from `runs` to `periods`.
    fn add_samples(self, runs: &[RunCurves], periods: &mut PeriodSeries) {
        let points_named = |names| runs.iter().flat_map(move |run| curve_points(run, names));
        match self {
            Fraction(matching, total) => {
                let mut sums = BTreeMap::<u64, [f64; 2]>::new();
                for (index, curves) in [matching, total].into_iter().enumerate() {
                    points_named(curves)
                        .for_each(|it| sums.entry(it.time_ms).or_default()[index] += it.value);
                }
                for (time_ms, [matching, total]) in sums {
                    periods.period_at(time_ms).add(1.0, matching);
                    periods.period_at(time_ms).add(0.0, total - matching);
                }
            }
            PerInstance => add_per_instance(runs, periods),
            Gauge(curve) => {
                for run in runs {
                    curve_points(run, &[curve]).for_each(|it| periods.add(it.time_ms, it.value));
                }
            }
            Mean(mean, count) => {
                for ((.., time_ms), report) in
                    runs.iter().flat_map(|run| group_into_reports(run, |_| true))
                {
                    let Some(seconds) = report.get(mean) else { continue };
                    periods
                        .period_at(time_ms)
                        .add(seconds * 1e6, report.get(count).map_or(1.0, |it| it.max(1.0)));
                }
            }
            Timing(name) => {
                for run in runs {
                    periods.add_histogram(name, &run.curves);
                    add_legacy_latencies(run, name, periods);
                }
            }
        }
    }
}

pub(super) fn curve_points<'a>(
    run: &'a RunCurves,
    names: &'a [&str],
) -> impl Iterator<Item = &'a CurvePoint> {
    run.curves.iter().filter(|it| names.contains(&it.metric.as_str())).flat_map(|it| &it.points)
}

fn add_per_instance(runs: &[RunCurves], periods: &mut PeriodSeries) {
    let curves = runs.iter().flat_map(|run| run.curves.iter().map(move |curve| (&run.id, curve)));
    let mut windows = BTreeMap::<_, (BTreeSet<_>, Vec<&CurvePoint>)>::new();
    for (workload, curve) in curves {
        for point in &curve.points {
            let (replicas, points) =
                windows.entry((&curve.variant, point.time_ms / CONCURRENCY_WINDOW_MS)).or_default();
            replicas.insert((workload, curve.rank));
            points.push(point);
        }
    }

    for (replicas, points) in windows.into_values() {
        points.iter().for_each(|it| {
            periods.period_at(it.time_ms).add(1.0 / replicas.len() as f64, it.value)
        });
    }
}

/// Adds the latencies from the generations (launches of the replicas) that reported no histogram.
fn add_legacy_latencies(run: &RunCurves, name: &str, periods: &mut PeriodSeries) {
    let histograms =
        run.curves.iter().filter(|it| Histogram::parse_statistic(name, &it.metric).is_some());
    let histogram_generations: BTreeSet<u32> =
        histograms.flat_map(|it| &it.points).map(|it| it.generation).collect();
    let mean = format!("{name}:mean");
    if curve_points(run, &[&mean]).all(|point| histogram_generations.contains(&point.generation)) {
        return;
    }

    for ((_, generation, time_ms), report) in
        group_into_reports(run, |it| Histogram::parse_statistic(name, it).is_none())
    {
        let reported_value = |curve: &str| report.get(curve).copied();
        let Some(mean) =
            reported_value(&mean).filter(|_| !histogram_generations.contains(&generation))
        else {
            continue;
        };
        let weighted_latency = |(statistic, weight)| {
            (reported_value(&format!("{name}:{statistic}")).unwrap_or(mean) * 1e6, weight)
        };
        let requests = reported_value("requests").unwrap_or_default();
        periods.period_at(time_ms).add_distribution(
            mean * 1e6,
            requests,
            &LEGACY_LATENCY_WEIGHTS.map(weighted_latency),
        );
    }
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    pub(super) async fn read_endpoint(
        &self,
        name: &str,
        metric: &Metric,
        periods: &mut PeriodSeries,
    ) -> Result<()> {
        let formula = metric_definition(&metric.name).map(|definition| definition.3);
        let usage = usage_pattern(&metric.name);
        let Some(curves) = formula.map(Formula::curve_patterns).or(usage.map(|it| vec![it.into()]))
        else {
            return Ok(());
        };

        let variant = metric.dimension(Metric::VARIANT_DIMENSION);
        let config = metric.dimension(Metric::CONFIG_DIMENSION);
        let (status, mut workloads) = self.endpoint_workloads(name).await?;
        let start = periods.times_ms.start.saturating_sub(MAX_POINT_DELAY_MS);
        workloads.retain(|workload| {
            workload.status.ended_ms.is_none_or(|ended_ms| ended_ms >= start)
                && variant
                    .is_none_or(|name| workload.spec.variant.as_deref().unwrap_or_default() == name)
        });

        let mut runs = self.workload_curves(&workloads, periods.selection(curves)).await?;
        for (run, workload) in runs.iter_mut().zip(&workloads) {
            // Requests mirrored to a shadow variant do not count as the endpoint's requests.
            let is_selected = |point: &CurvePoint| {
                let (served_config, is_shadow) = status.role_at(&workload.name, point.time_ms);
                (variant.is_some() || !is_shadow)
                    && config.is_none_or(|requested| {
                        served_config.is_some_and(|served_config| {
                            served_config.eq_ignore_ascii_case(requested)
                        })
                    })
            };
            run.curves.iter_mut().for_each(|curve| curve.points.retain(is_selected));
            periods.gaps.append(&mut run.gaps);
        }

        match formula {
            Some(formula) => formula.add_samples(&runs, periods),
            None => runs.iter().for_each(|run| add_usage(run, &metric.name, periods)),
        }
        Ok(())
    }

    /// Returns the metrics for which an endpoint has values.
    pub async fn endpoint_metrics(&self, name: &str) -> Result<BTreeSet<Metric>> {
        let (status, workloads) = self.endpoint_workloads(name).await?;
        // Select the empty name, which matches no metric, to get the names without any points.
        let selection =
            CurveSelection { metrics: vec![String::new()], ..CurveSelection::default() };

        let mut metrics = BTreeSet::new();
        for (run, workload) in
            self.workload_curves(&workloads, selection).await?.iter().zip(&workloads)
        {
            let has_curves = |formula: Formula| {
                formula.curve_patterns().iter().any(|it| run.metric_names.contains(it))
            };
            let request_metrics = METRICS
                .iter()
                .filter(|(.., formula)| has_curves(*formula))
                .map(|(namespace, metric, ..)| (*namespace, *metric));
            let usage = usage_metrics_for_curves(&run.metric_names)
                .into_iter()
                .map(|usage| (INSTANCES, usage));

            let variant = workload.spec.variant.as_deref().unwrap_or_default();
            let base_dimensions =
                [(Metric::ENDPOINT_DIMENSION, name), (Metric::VARIANT_DIMENSION, variant)];
            let roles = status.roles.iter().filter(|role| role.workload == workload.name);
            let configs: Vec<&str> = roles.filter_map(|role| role.config.as_deref()).collect();
            for (namespace, metric) in request_metrics.chain(usage) {
                metrics.insert(Metric::new(namespace, metric, &base_dimensions));
                for config in &configs {
                    let dimensions = [
                        base_dimensions[0],
                        base_dimensions[1],
                        (Metric::CONFIG_DIMENSION, config),
                    ];
                    metrics.insert(Metric::new(namespace, metric, &dimensions));
                }
            }
        }
        Ok(metrics)
    }

    /// Returns an endpoint's status and its replica workloads, which outlive the endpoint.
    async fn endpoint_workloads(
        &self,
        name: &str,
    ) -> Result<(EndpointStatus, Vec<ReplicasRecord>)> {
        let name = name.to_lowercase();
        let filter =
            vec![Condition::new("parent", Operator::Equal, format!("{KIND_ENDPOINT}/{name}"))];
        let mut workloads = self.records(KIND_REPLICAS, filter).await?;
        let status = self
            .record::<Endpoint>(&name)
            .await
            .optional()?
            .map(|it| it.status)
            .unwrap_or_default();

        // Endpoints from the first release have only a workload, and no endpoint record.
        if workloads.is_empty() {
            workloads.extend(self.replicas(&name).await.optional()?);
        }
        Ok((status, workloads))
    }

    /// Returns the curves of each workload separately. A variant's workloads can run concurrently,
    /// and must not be merged.
    pub(super) async fn workload_curves(
        &self,
        workloads: &[ReplicasRecord],
        selection: CurveSelection,
    ) -> Result<Vec<RunCurves>> {
        let mut all_runs = Vec::new();
        for chunk in workloads.chunks(WORKLOADS_PER_REQUEST) {
            let runs = chunk.iter().map(|it| format!("@{}", it.id)).collect();
            let kind = Some(KIND_ENDPOINT.into());
            all_runs.extend(
                self.metrics(&CurveSelection {
                    runs,
                    kind,
                    skips_earlier_segments: true,
                    ..selection.clone()
                })
                .await?,
            );
        }
        Ok(all_runs)
    }
}
