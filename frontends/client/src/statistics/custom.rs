//! Metrics that users and gateways send. They are logged points, of a run for each namespace or of a workload of replicas.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use api::protocol::query::{Condition, Operator};
use api::records::Phase;
use api::tracking::{KIND_RUN, Log, LoggedPoint, Measured, Number};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::alarm::{Metric, Owner};
use coordinator_core::kinds::run::Outside;
use history::curves::Selection;

use super::periods::Periods;
use crate::client::ClusterClient;
use crate::error::{ClientError, Result};

/// The tag of the run of a namespace, which names it.
const NAMESPACE_TAG: &str = "metrics-namespace";
/// What the name of a curve ends with that says for how many samples some points of another one stand.
const COUNTS: &str = "#";
/// The characters that have a meaning in the name of a curve.
const RESERVED: &str = "%*#{},=[]";
const POINTS_AT_ONCE: usize = 1_000;

/// A point whose step no other one has. Equal points would count once.
fn point(metric: String, time_ms: u64, value: f64) -> LoggedPoint {
    static LAST: AtomicI64 = AtomicI64::new(0);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
    LAST.fetch_max(now as i64, Ordering::Relaxed);
    let (step, time_ms) = (LAST.fetch_add(1, Ordering::Relaxed), time_ms.cast_signed());
    LoggedPoint { metric, measured: Measured { step, time_ms, value: Number(value) } }
}

/// `Latency{Shop=north,Till=3}[Seconds]`.
fn curve_of(metric: &Metric) -> String {
    let escaped = |text: &str| {
        let each = |it| {
            if RESERVED.contains(it) { format!("%{:02X}", it as u8) } else { String::from(it) }
        };
        text.chars().map(each).collect::<String>()
    };
    let pairs =
        metric.dimensions.iter().map(|(name, it)| format!("{}={}", escaped(name), escaped(it)));
    let pairs = Some(pairs.collect::<Vec<_>>().join(",")).filter(|pairs| !pairs.is_empty());
    let unit = metric.unit.as_deref().filter(|unit| *unit != "None");
    escaped(&metric.name)
        + &pairs.map(|pairs| format!("{{{pairs}}}")).unwrap_or_default()
        + &unit.map(|unit| format!("[{}]", escaped(unit))).unwrap_or_default()
}

/// The reverse. `None` for a curve of counts.
fn metric_of(namespace: &str, curve: &str) -> Option<Metric> {
    let plain = |text: &str| {
        let undo =
            |text: String, it: char| text.replace(&format!("%{:02X}", it as u8), &it.to_string());
        RESERVED.chars().rev().fold(text.to_owned(), undo)
    };
    let (rest, unit) = curve.trim_end_matches(']').split_once('[').unwrap_or((curve, "None"));
    let (name, pairs) = rest.trim_end_matches('}').split_once('{').unwrap_or((rest, ""));
    let pairs = pairs.split(',').filter_map(|pair| pair.split_once('='));
    (!curve.ends_with(COUNTS)).then(|| Metric {
        namespace: namespace.to_owned(),
        name: plain(name),
        dimensions: pairs.map(|(name, value)| (plain(name), plain(value))).collect(),
        unit: Some(plain(unit)),
    })
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Adds values to metrics, each with its time in milliseconds and the number of samples for which it stands. One without samples counts
    /// only as a minimum or maximum.
    pub async fn put_metrics(&self, values: &[(Metric, u64, f64, f64)]) -> Result<()> {
        let (mut runs, project) = (BTreeMap::<_, Vec<LoggedPoint>>::new(), self.project().await?);
        let mut run_ids = BTreeMap::new();
        for (metric, time_ms, value, count) in values {
            metric.check().map_err(|error| ClientError::Invalid(error.to_string()))?;
            if metric.owner() != Owner::User {
                return Err(ClientError::Invalid(format!(
                    "the cluster measures the metrics in `{}`: choose another namespace",
                    metric.namespace
                )));
            }
            if !(value.is_finite() && count.is_finite() && *count >= 0.0) {
                return Err(ClientError::Invalid(format!(
                    "found {count} samples of {value} for {metric}: expected finite numbers, and no negative count"
                )));
            }
            if !run_ids.contains_key(&metric.namespace) {
                run_ids.insert(&metric.namespace, self.namespace_run(metric, &project).await?);
            }
            let run_id = run_ids[&metric.namespace].clone();
            let points = runs.entry((run_id, &metric.namespace)).or_default();
            let own = point(curve_of(metric), *time_ms, *value);
            // First, so that no reader sees the value without it.
            if *count != 1.0 {
                let measured = Measured { value: Number(*count), ..own.measured };
                points.push(LoggedPoint { metric: own.metric.clone() + COUNTS, measured });
            }
            points.push(own);
        }
        for ((run, namespace), points) in runs {
            for some in points.chunks(POINTS_AT_ONCE) {
                match self.log_points(&run, some.to_vec()).await {
                    Err(ClientError::NotFound(_)) => {
                        self.create_namespace(&run, namespace).await?;
                        self.log_points(&run, some.to_vec()).await?;
                    }
                    logged => logged?,
                }
            }
        }
        Ok(())
    }

    /// The id of the run with the values of a metric's namespace. It begins with the cluster's tag, so that clusters on one
    /// store do not mix their values, unless the run is older than the tag.
    async fn namespace_run(&self, metric: &Metric, project: &str) -> Result<String> {
        let untagged = metric.run_id(project);
        let tag = self.whoami().await?.cluster_tag;
        if tag.is_empty() {
            return Ok(untagged);
        }
        match self.run(&format!("@{untagged}")).await {
            Err(ClientError::NotFound(_)) => Ok(format!("{tag}{}", &untagged[tag.len()..])),
            found => found.map(|_| untagged),
        }
    }

    async fn create_namespace(&self, run: &str, namespace: &str) -> Result<()> {
        let log = Log {
            run: run.to_owned(),
            creates: true,
            title: Some(namespace.to_owned()),
            phase: Some(Phase::Succeeded),
            tags: [(NAMESPACE_TAG.to_owned(), Some(namespace.to_owned()))].into(),
            ..Log::default()
        };
        match self.log(log).await {
            Ok(_) | Err(ClientError::Exists(_) | ClientError::Conflict(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Adds values that were measured just now to the curves of the workload of replicas with this id.
    pub async fn report(&self, workload: &str, values: BTreeMap<String, f64>) -> Result<()> {
        let now = api::now_ms();
        let points = values.into_iter().map(|(curve, value)| point(curve, now, value));
        self.log_points(workload, points.collect()).await
    }

    /// The metrics that were sent to a namespace, or to any.
    pub async fn custom_metrics(&self, namespace: Option<&str>) -> Result<BTreeSet<Metric>> {
        let field = format!("tags.{NAMESPACE_TAG}");
        let condition = match namespace {
            Some(namespace) => Condition::new(&field, Operator::Equal, namespace),
            None => Condition::new(&field, Operator::Contains, ""),
        };
        let mut all = BTreeSet::new();
        for run in self.records::<RecordOf<Outside>>(KIND_RUN, vec![condition]).await? {
            let Some(namespace) = run.tags.get(NAMESPACE_TAG) else { continue };
            let curves = run.status.tracking.metrics.keys();
            let metrics = curves.filter_map(|curve| metric_of(namespace, curve));
            all.extend(metrics.map(|metric| Metric { unit: None, ..metric }));
        }
        Ok(all)
    }

    pub(super) async fn read_custom(&self, metric: &Metric, to: &mut Periods) -> Result<()> {
        let name = curve_of(&Metric { unit: None, ..metric.clone() });
        let selection = Selection {
            runs: vec![format!("@{}", self.namespace_run(metric, &self.project().await?).await?)],
            kind: Some(KIND_RUN.into()),
            keeps_steps: true,
            ..to.selection(vec![format!("{name}[*"), format!("{name}{COUNTS}"), name])
        };
        let run = self.curves(&selection).await?.pop().unwrap_or_default();
        let counts = run.curves.iter().filter(|curve| curve.metric.ends_with(COUNTS));
        let counts: HashMap<_, _> =
            counts.flat_map(|it| &it.points).map(|it| (it.step, it.value)).collect();
        for curve in run.curves.iter().filter(|curve| !curve.points.is_empty()) {
            let unit = metric_of(&metric.namespace, &curve.metric).and_then(|it| it.unit);
            let Some(unit) = unit.filter(|it| metric.unit.as_ref().is_none_or(|asked| asked == it))
            else {
                continue;
            };
            to.unit = unit;
            for point in &curve.points {
                let period = to.at(point.time_ms);
                period.include(point.value);
                period.add(point.value, counts.get(&point.step).copied().unwrap_or(1.0));
            }
        }
        to.gaps = run.gaps;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_metric_reads_back_from_the_name_of_its_curve() {
        let texts = ["a", "%2A", "*", "a{b=c}", "x[y]#", "},{", "%%25", "ü 1"];
        for (name, other) in texts.iter().flat_map(|name| texts.map(|other| (*name, other))) {
            for dimensions in [&[][..], &[(name, other), ("b", name)]] {
                for unit in ["None", other] {
                    let metric =
                        Metric { unit: Some(unit.into()), ..Metric::new("n", name, dimensions) };
                    assert_eq!(metric_of("n", &curve_of(&metric)), Some(metric));
                }
            }
        }
    }
}
