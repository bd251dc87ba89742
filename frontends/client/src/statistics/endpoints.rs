//! The metrics of endpoints, and the curves of their replicas from which each is computed.

use std::collections::{BTreeMap, BTreeSet};

use api::histogram::Histogram;
use api::protocol::query::{Condition, Operator};
use api::records::{KIND_ENDPOINT, KIND_REPLICAS, ReplicasRecord};
use coordinator_core::kinds::alarm::Metric;
use coordinator_core::kinds::endpoint::{Endpoint, EndpointStatus};
use history::curves::{Point, Run, Selection};

use self::Formula::{Gauge, Mean, PerInstance, Share, Timing};
use super::periods::Periods;
use super::{add_usage, reports, usage_among, usage_pattern};
use crate::client::ClusterClient;
use crate::error::{Optional, Result};

/// How the samples of a metric follow from curves.
#[derive(Clone, Copy, Debug)]
pub(super) enum Formula {
    /// Each event that the second curves count is a sample: 1 if the first ones count it too, and else 0.
    Share(&'static [&'static str], &'static [&'static str]),
    /// Each request is a sample: 1 divided by the number of replicas.
    PerInstance,
    /// Each point is a sample.
    Gauge(&'static str),
    /// The first curve has the mean, in seconds, of as many durations as the second one counts.
    Mean(&'static str, &'static str),
    /// The durations in a [`Histogram`].
    Timing(&'static str),
}

/// Namespace, name, unit and formula.
type Row = (&'static str, &'static str, &'static str, Formula);

const REQUESTS: &str = Metric::REQUESTS;
const INSTANCES: &str = Metric::INSTANCES;
const MICROS: &str = "Microseconds";
/// Replicas count the requests that they get, and gateways those that they answer themselves.
const ALL: &[&str] = &["requests", "gateway:4xx", "gateway:5xx"];

#[rustfmt::skip]
pub(super) const METRICS: &[Row] = &[
    (REQUESTS, "Invocations", "None", Share(ALL, ALL)),
    (REQUESTS, "InvocationsPerInstance", "None", PerInstance),
    (REQUESTS, "Invocation4XXErrors", "None", Share(&["errors:4xx", "gateway:4xx"], ALL)),
    (REQUESTS, "Invocation5XXErrors", "None", Share(&["errors:5xx", "gateway:5xx"], ALL)),
    (REQUESTS, "InvocationModelErrors", "None", Share(&["errors:4xx", "errors:5xx", "gateway:5xx"], ALL)),
    (REQUESTS, "ModelLatency", MICROS, Timing("latency")),
    (REQUESTS, "OverheadLatency", MICROS, Timing("overhead")),
    (REQUESTS, "DataCaptureLost", "Count", Gauge("capture:lost")),
    (REQUESTS, "ModelCacheHit", "None", Share(&["models:hits"], &["models:hits", "models:misses"])),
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

/// Replicas of earlier releases have no histogram. The part of their requests for which each figure stands, so that
/// percentiles are never too low.
const FORMER_LATENCIES: [(&str, f64); 5] =
    [("min", 0.0), ("p50", 0.5), ("p90", 0.4), ("p99", 0.09), ("max", 0.01)];
/// Replicas that report within the same such time count as running together.
const TOGETHER_MS: u64 = 10_000;
/// Points can come so much later than the end of their workload.
const LATE_MS: u64 = 60_000;
const WORKLOADS_AT_ONCE: usize = 100;

pub(super) fn row(metric: &str) -> Option<&'static Row> {
    METRICS.iter().find(|(_, name, ..)| *name == metric)
}

impl Formula {
    /// The patterns of the curves that it needs.
    fn curves(self) -> Vec<String> {
        match self {
            Share(ones, all) => ones.iter().chain(all).map(ToString::to_string).collect(),
            PerInstance => vec!["requests".into()],
            Gauge(curve) => vec![curve.into()],
            Mean(mean, count) => vec![mean.into(), count.into()],
            Timing(name) => vec![Histogram::pattern(name), format!("{name}:*"), "requests".into()],
        }
    }

    /// Adds the samples of some workloads.
    fn add(self, runs: &[Run], to: &mut Periods) {
        let each = |names| runs.iter().flat_map(move |run| points(run, names));
        match self {
            Share(ones, all) => {
                let mut sums = BTreeMap::<u64, [f64; 2]>::new();
                for (place, curves) in [ones, all].into_iter().enumerate() {
                    each(curves)
                        .for_each(|it| sums.entry(it.time_ms).or_default()[place] += it.value);
                }
                for (time_ms, [ones, all]) in sums {
                    to.at(time_ms).add(1.0, ones);
                    to.at(time_ms).add(0.0, all - ones);
                }
            }
            PerInstance => add_per_instance(runs, to),
            Gauge(curve) => {
                for run in runs {
                    points(run, &[curve]).for_each(|it| to.add(it.time_ms, it.value));
                }
            }
            Mean(mean, count) => {
                for ((.., time_ms), report) in runs.iter().flat_map(|run| reports(run, |_| true)) {
                    let Some(seconds) = report.get(mean) else { continue };
                    to.at(time_ms)
                        .add(seconds * 1e6, report.get(count).map_or(1.0, |it| it.max(1.0)));
                }
            }
            Timing(name) => {
                for run in runs {
                    to.add_histogram(name, &run.curves);
                    add_former_latencies(run, name, to);
                }
            }
        }
    }
}

pub(super) fn points<'a>(run: &'a Run, names: &'a [&str]) -> impl Iterator<Item = &'a Point> {
    run.curves.iter().filter(|it| names.contains(&it.metric.as_str())).flat_map(|it| &it.points)
}

fn add_per_instance(runs: &[Run], to: &mut Periods) {
    let curves = runs.iter().flat_map(|run| run.curves.iter().map(move |curve| (&run.id, curve)));
    let mut together = BTreeMap::<_, (BTreeSet<_>, Vec<&Point>)>::new();
    for (workload, curve) in curves {
        for point in &curve.points {
            let (replicas, points) =
                together.entry((&curve.variant, point.time_ms / TOGETHER_MS)).or_default();
            replicas.insert((workload, curve.rank));
            points.push(point);
        }
    }
    for (replicas, points) in together.into_values() {
        points.iter().for_each(|it| to.at(it.time_ms).add(1.0 / replicas.len() as f64, it.value));
    }
}

fn add_former_latencies(run: &Run, name: &str, to: &mut Periods) {
    let histograms = run.curves.iter().filter(|it| Histogram::part(name, &it.metric).is_some());
    let newer: BTreeSet<u32> =
        histograms.flat_map(|it| &it.points).map(|it| it.generation).collect();
    let mean = format!("{name}:mean");
    if points(run, &[&mean]).all(|point| newer.contains(&point.generation)) {
        return;
    }
    for ((_, generation, time_ms), report) in reports(run, |it| Histogram::part(name, it).is_none())
    {
        let get = |curve: &str| report.get(curve).copied();
        let Some(mean) = get(&mean).filter(|_| !newer.contains(&generation)) else { continue };
        let part = |(figure, part)| (get(&format!("{name}:{figure}")).unwrap_or(mean) * 1e6, part);
        let requests = get("requests").unwrap_or_default();
        to.at(time_ms).add_spread(mean * 1e6, requests, &FORMER_LATENCIES.map(part));
    }
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    pub(super) async fn read_endpoint(
        &self,
        name: &str,
        metric: &Metric,
        to: &mut Periods,
    ) -> Result<()> {
        let (formula, usage) = (row(&metric.name).map(|row| row.3), usage_pattern(&metric.name));
        let Some(curves) = formula.map(Formula::curves).or(usage.map(|it| vec![it.into()])) else {
            return Ok(());
        };
        let (variant, config) =
            (metric.dimension(Metric::VARIANT), metric.dimension(Metric::CONFIG));
        let (status, mut workloads) = self.replicas_of(name).await?;
        let start = to.times_ms.start.saturating_sub(LATE_MS);
        workloads.retain(|one| {
            one.status.ended_ms.is_none_or(|ended| ended >= start)
                && variant
                    .is_none_or(|name| one.spec.variant.as_deref().unwrap_or_default() == name)
        });
        let mut runs = self.curves_of(&workloads, to.selection(curves)).await?;
        for (run, workload) in runs.iter_mut().zip(&workloads) {
            // The copies that a shadow gets are no requests of the endpoint.
            let is_meant = |point: &Point| {
                let (served, is_shadow) = status.role(&workload.name, point.time_ms);
                (variant.is_some() || !is_shadow)
                    && config.is_none_or(|it| {
                        served.is_some_and(|served| served.eq_ignore_ascii_case(it))
                    })
            };
            run.curves.iter_mut().for_each(|curve| curve.points.retain(is_meant));
            to.gaps.append(&mut run.gaps);
        }
        match formula {
            Some(formula) => formula.add(&runs, to),
            None => runs.iter().for_each(|run| add_usage(run, &metric.name, to)),
        }
        Ok(())
    }

    /// The metrics that an endpoint has values of.
    pub async fn endpoint_metrics(&self, name: &str) -> Result<BTreeSet<Metric>> {
        let (status, workloads) = self.replicas_of(name).await?;
        // No metric has an empty name, so no points are read.
        let selection = Selection { metrics: vec![String::new()], ..Selection::default() };
        let mut all = BTreeSet::new();
        for (run, workload) in self.curves_of(&workloads, selection).await?.iter().zip(&workloads) {
            let has = |formula: Formula| formula.curves().iter().any(|it| run.names.contains(it));
            let own = METRICS.iter().filter(|row| has(row.3)).map(|row| (row.0, row.1));
            let usage = usage_among(&run.names).into_iter().map(|usage| (INSTANCES, usage));
            let variant = workload.spec.variant.as_deref().unwrap_or_default();
            let plain = [(Metric::ENDPOINT, name), (Metric::VARIANT, variant)];
            let roles = status.roles.iter().filter(|role| role.workload == workload.name);
            let configs: Vec<&str> = roles.filter_map(|role| role.config.as_deref()).collect();
            for (namespace, metric) in own.chain(usage) {
                all.insert(Metric::new(namespace, metric, &plain));
                for config in &configs {
                    let dimensions = [plain[0], plain[1], (Metric::CONFIG, config)];
                    all.insert(Metric::new(namespace, metric, &dimensions));
                }
            }
        }
        Ok(all)
    }

    /// An endpoint and its workloads, which outlive it.
    async fn replicas_of(&self, name: &str) -> Result<(EndpointStatus, Vec<ReplicasRecord>)> {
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
        // The first release had no record of the endpoint.
        if workloads.is_empty() {
            workloads.extend(self.replicas(&name).await.optional()?);
        }
        Ok((status, workloads))
    }

    /// A run for each workload. Those of one variant can run at the same time, and must not be joined.
    pub(super) async fn curves_of(
        &self,
        workloads: &[ReplicasRecord],
        selection: Selection,
    ) -> Result<Vec<Run>> {
        let mut all = Vec::new();
        for some in workloads.chunks(WORKLOADS_AT_ONCE) {
            let (runs, kind) =
                (some.iter().map(|it| format!("@{}", it.id)).collect(), Some(KIND_ENDPOINT.into()));
            all.extend(
                self.metrics(&Selection { runs, kind, skips_earlier: true, ..selection.clone() })
                    .await?,
            );
        }
        Ok(all)
    }
}
