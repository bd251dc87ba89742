//! Stores and reads the metrics that users and gateways send. They are logged as points, either on
//! one run per namespace or on an endpoint's replica workload.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use api::protocol::query::{Condition, Operator};
use api::records::Phase;
use api::tracking::{KIND_RUN, LoggedPoint, Measurement, Number, RunEdit};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::alarm::{Metric, MetricOwner};
use coordinator_core::kinds::run::ExternalRun;
use history::curves::CurveSelection;

use super::periods::PeriodSeries;
use crate::client::ClusterClient;
use crate::error::{ClientError, Result};

/// The run tag that holds the namespace's name.
const NAMESPACE_TAG: &str = "metrics-namespace";
/// The name suffix of a companion curve, which records how many samples each point of the main
/// curve represents.
const COUNTS_SUFFIX: &str = "#";
/// The characters with a special meaning in a curve name.
const RESERVED_CHARS: &str = "%*#{},=[]";
const POINTS_PER_REQUEST: usize = 1_000;

/// Creates a point with a unique step, because identical points would be deduplicated.
fn unique_point(metric: String, time_ms: u64, value: f64) -> LoggedPoint {
    static NEXT_STEP: AtomicI64 = AtomicI64::new(0);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
    NEXT_STEP.fetch_max(now as i64, Ordering::Relaxed);
    let step = NEXT_STEP.fetch_add(1, Ordering::Relaxed);
    let time_ms = time_ms.cast_signed();
    LoggedPoint { metric, measurement: Measurement { step, time_ms, value: Number(value) } }
}

/// Encodes a metric as a curve name, such as `Latency{Shop=north,Till=3}[Seconds]`.
fn curve_name(metric: &Metric) -> String {
    let escape = |text: &str| {
        let escape_char = |character| {
            if RESERVED_CHARS.contains(character) {
                format!("%{:02X}", character as u8)
            } else {
                String::from(character)
            }
        };
        text.chars().map(escape_char).collect::<String>()
    };

    let pairs =
        metric.dimensions.iter().map(|(name, value)| format!("{}={}", escape(name), escape(value)));
    let pairs = Some(pairs.collect::<Vec<_>>().join(",")).filter(|pairs| !pairs.is_empty());
    let unit = metric.unit.as_deref().filter(|unit| *unit != "None");
    escape(&metric.name)
        + &pairs.map(|pairs| format!("{{{pairs}}}")).unwrap_or_default()
        + &unit.map(|unit| format!("[{}]", escape(unit))).unwrap_or_default()
}

/// Decodes a curve name. Returns `None` for a curve of sample counts.
fn parse_curve_name(namespace: &str, curve: &str) -> Option<Metric> {
    let unescape = |text: &str| {
        let unescape_char = |text: String, character: char| {
            text.replace(&format!("%{:02X}", character as u8), &character.to_string())
        };
        RESERVED_CHARS.chars().rev().fold(text.to_owned(), unescape_char)
    };

    let (rest, unit) = curve.trim_end_matches(']').split_once('[').unwrap_or((curve, "None"));
    let (name, pairs) = rest.trim_end_matches('}').split_once('{').unwrap_or((rest, ""));
    let pairs = pairs.split(',').filter_map(|pair| pair.split_once('='));
    (!curve.ends_with(COUNTS_SUFFIX)).then(|| Metric {
        namespace: namespace.to_owned(),
        name: unescape(name),
        dimensions: pairs.map(|(name, value)| (unescape(name), unescape(value))).collect(),
        unit: Some(unescape(unit)),
    })
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Stores `(metric, time_ms, value, sample_count)` entries. A value with a sample count of zero
    /// affects only the minimum and maximum.
    pub async fn put_metrics(&self, values: &[(Metric, u64, f64, f64)]) -> Result<()> {
        let mut points_by_run = BTreeMap::<_, Vec<LoggedPoint>>::new();
        let project = self.project().await?;
        let mut run_ids = BTreeMap::new();
        for (metric, time_ms, value, count) in values {
            metric.validate().map_err(|error| ClientError::Invalid(error.to_string()))?;
            if metric.owner() != MetricOwner::User {
                return Err(ClientError::Invalid(format!(
                    "the cluster itself publishes the metrics in `{}`: choose another namespace",
                    metric.namespace
                )));
            }
            if !(value.is_finite() && count.is_finite() && *count >= 0.0) {
                return Err(ClientError::Invalid(format!(
                    "found {count} samples of {value} for {metric}: expected finite numbers, and no negative count"
                )));
            }

            if !run_ids.contains_key(&metric.namespace) {
                run_ids.insert(&metric.namespace, self.namespace_run_id(metric, &project).await?);
            }
            let run_id = run_ids[&metric.namespace].clone();
            let points = points_by_run.entry((run_id, &metric.namespace)).or_default();

            let value_point = unique_point(curve_name(metric), *time_ms, *value);
            // Log the count first, so that no reader sees the value without it.
            if *count != 1.0 {
                let count_measurement =
                    Measurement { value: Number(*count), ..value_point.measurement };
                points.push(LoggedPoint {
                    metric: value_point.metric.clone() + COUNTS_SUFFIX,
                    measurement: count_measurement,
                });
            }
            points.push(value_point);
        }

        for ((run, namespace), points) in points_by_run {
            for chunk in points.chunks(POINTS_PER_REQUEST) {
                match self.log_points(&run, chunk.to_vec()).await {
                    Err(ClientError::NotFound(_)) => {
                        self.create_namespace(&run, namespace).await?;
                        self.log_points(&run, chunk.to_vec()).await?;
                    }
                    result => result?,
                }
            }
        }
        Ok(())
    }

    /// Returns the id of the run that holds a metric's namespace. The id starts with a tag that
    /// identifies the cluster, so that clusters that share a store do not mix their values. A run
    /// that already exists under the untagged id keeps that id.
    async fn namespace_run_id(&self, metric: &Metric, project: &str) -> Result<String> {
        let untagged_id = metric.run_id(project);
        let tag = self.whoami().await?.cluster_tag;
        if tag.is_empty() {
            return Ok(untagged_id);
        }

        match self.run(&format!("@{untagged_id}")).await {
            Err(ClientError::NotFound(_)) => Ok(format!("{tag}{}", &untagged_id[tag.len()..])),
            result => result.map(|_| untagged_id),
        }
    }

    async fn create_namespace(&self, run: &str, namespace: &str) -> Result<()> {
        let edit = RunEdit {
            run: run.to_owned(),
            create_run: true,
            title: Some(namespace.to_owned()),
            phase: Some(Phase::Succeeded),
            tags: [(NAMESPACE_TAG.to_owned(), Some(namespace.to_owned()))].into(),
            ..RunEdit::default()
        };
        match self.log_run(edit).await {
            Ok(_) | Err(ClientError::Exists(_) | ClientError::Conflict(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Adds values with the current time to the curves of the replica workload with this id.
    pub async fn report_metrics(
        &self,
        workload: &str,
        values: BTreeMap<String, f64>,
    ) -> Result<()> {
        let now = api::now_ms();
        let points = values.into_iter().map(|(curve, value)| unique_point(curve, now, value));
        self.log_points(workload, points.collect()).await
    }

    /// Returns the metrics that were sent to `namespace`, or to any namespace if it is `None`.
    pub async fn custom_metrics(&self, namespace: Option<&str>) -> Result<BTreeSet<Metric>> {
        let field = format!("tags.{NAMESPACE_TAG}");
        let condition = match namespace {
            Some(namespace) => Condition::new(&field, Operator::Equal, namespace),
            None => Condition::new(&field, Operator::Contains, ""),
        };

        let mut all_metrics = BTreeSet::new();
        for run in self.records::<RecordOf<ExternalRun>>(KIND_RUN, vec![condition]).await? {
            let Some(namespace) = run.tags.get(NAMESPACE_TAG) else { continue };
            let curves = run.status.tracking.metrics.keys();
            let metrics = curves.filter_map(|curve| parse_curve_name(namespace, curve));
            all_metrics.extend(metrics.map(|metric| Metric { unit: None, ..metric }));
        }
        Ok(all_metrics)
    }

    pub(super) async fn read_custom(
        &self,
        metric: &Metric,
        periods: &mut PeriodSeries,
    ) -> Result<()> {
        let name = curve_name(&Metric { unit: None, ..metric.clone() });
        let selection = CurveSelection {
            runs: vec![format!(
                "@{}",
                self.namespace_run_id(metric, &self.project().await?).await?
            )],
            kind: Some(KIND_RUN.into()),
            keeps_zero_steps: true,
            ..periods.selection(vec![format!("{name}[*"), format!("{name}{COUNTS_SUFFIX}"), name])
        };
        let run = self.curves_or_empty(&selection).await?.pop().unwrap_or_default();

        let counts = run.curves.iter().filter(|curve| curve.metric.ends_with(COUNTS_SUFFIX));
        let counts: HashMap<_, _> =
            counts.flat_map(|it| &it.points).map(|it| (it.step, it.value)).collect();

        for curve in run.curves.iter().filter(|curve| !curve.points.is_empty()) {
            let unit = parse_curve_name(&metric.namespace, &curve.metric).and_then(|it| it.unit);
            let Some(unit) =
                unit.filter(|it| metric.unit.as_ref().is_none_or(|requested| requested == it))
            else {
                continue;
            };
            periods.unit = unit;
            for point in &curve.points {
                let period = periods.period_at(point.time_ms);
                period.update_extremes(point.value);
                period.add(point.value, counts.get(&point.step).copied().unwrap_or(1.0));
            }
        }

        periods.gaps = run.gaps;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_round_trip_through_curve_names() {
        let samples = ["a", "%2A", "*", "a{b=c}", "x[y]#", "},{", "%%25", "ü 1"];
        for (name, other) in samples.iter().flat_map(|name| samples.map(|other| (*name, other))) {
            for dimensions in [&[][..], &[(name, other), ("b", name)]] {
                for unit in ["None", other] {
                    let metric =
                        Metric { unit: Some(unit.into()), ..Metric::new("n", name, dimensions) };
                    assert_eq!(parse_curve_name("n", &curve_name(&metric)), Some(metric));
                }
            }
        }
    }
}
