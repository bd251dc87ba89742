//! Deployment recommendations, which load-test one model with several settings. Each setting in
//! turn gets its own replicas, and a task sends them requests. A new leader repeats only the test
//! that was running.

mod error;
mod results;

use api::ids::{ModelId, Name};
use api::records::{DesiredState, KIND_MODEL, KIND_REPLICAS, Phase, ReplicasRecord};
use api::resources::InstanceType;
use api::units::TimeSpan;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::error::RecommendationSpecError;
pub use self::results::{LoadTestMetrics, LoadTestResult};
use super::endpoint::VariantSpec;
use super::hooks::KindHooks;
use super::kind::{ChildAction, Kind, ListRow, ReconcilePlan, RecordOf};
use super::model::{self, Model, ModelState};
use super::view::ReconcileView;
use crate::decision::{Millis, Rejection, TaskWeight};
use crate::kinds::task::TaskType;
use crate::text::{format_count, truncate_for_record};
use crate::transaction::RecordKey;

/// The task that load-tests the replicas of one setting.
pub static LOAD_TEST_TASK: TaskType<LoadTest, LoadTestMetrics> =
    TaskType::new("run a load test", TaskWeight::HeavyWithHttp);
/// Maximum total size of the sample requests, so that they fit in a record as Base64.
pub const MAX_SAMPLE_BYTES: usize = 700 << 10;
/// Maximum requests per second. The leader's process sends them.
pub const MAX_RATE: f64 = 20_000.0;
const MAX_SETTINGS: usize = 100;
const MAX_REPLICAS: u32 = 256;
const MAX_DURATION: TimeSpan = TimeSpan::seconds(600);
/// How long replicas may wait for slots, and how long they may take to start.
const SLOT_TIMEOUT_MS: u64 = 15_000;
const START_TIMEOUT_MS: u64 = 30 * 60_000;

/// The record kind for deployment recommendations.
#[derive(Debug)]
pub struct Recommendation;

/// The settings to test, and the targets that they must meet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecommendationSpec {
    /// `NAME`, `NAME:VERSION` or `NAME@ALIAS`. The stored record pins the version that this
    /// resolved to at creation.
    pub model: String,
    /// The settings to test, in order.
    pub settings: Vec<DeploymentSetting>,
    /// The requests that are sent in turn.
    pub samples: SampleRequests,
    /// Requests per second. `None` uses half of each setting's maximum throughput.
    pub rate: Option<f64>,
    /// The limit for p99 latency.
    pub p99: Option<TimeSpan>,
    /// The limit for p95 latency.
    pub p95: Option<TimeSpan>,
    /// How long each setting is tested.
    pub duration: TimeSpan,
    /// The `CreateInferenceRecommendationsJob` request that created the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

/// One way to deploy the model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DeploymentSetting {
    /// Number of replicas.
    pub replicas: u32,
    /// Threads per replica.
    pub threads: u32,
    /// The maximum batch size. `None` uses the default.
    pub batch_max: Option<u32>,
    /// The preferred instance type for each replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceType>,
}

/// Requests for the model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SampleRequests {
    /// The content type of the requests.
    pub content_type: String,
    /// The request bodies, in Base64.
    pub bodies: Vec<String>,
}

/// The input of [`LOAD_TEST_TASK`].
#[derive(Debug, Serialize, Deserialize)]
pub struct LoadTest {
    /// The replica workload to test.
    pub workload: Name,
    /// The requests to send.
    pub samples: SampleRequests,
    /// See [`RecommendationSpec::rate`].
    pub rate: Option<f64>,
    /// How long to send them.
    pub duration: TimeSpan,
}

/// The status of a recommendation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecommendationStatus {
    /// The phase. A recommendation succeeds even if no setting meets the targets.
    pub phase: Phase,
    /// Why the recommendation is in this phase.
    pub reason: String,
    /// One result for each setting tested so far.
    pub tests: Vec<LoadTestResult>,
    /// The index in `tests` of the cheapest setting that meets the targets.
    pub best: Option<usize>,
    /// When the replicas for the current test were submitted.
    pub submitted_ms: Option<u64>,
    /// When the recommendation ended.
    pub ended_ms: Option<u64>,
}

impl RecommendationSpec {
    /// Validates everything that does not depend on the model.
    ///
    /// # Errors
    /// Returns a message with the invalid value and what was expected.
    pub fn validate(&self) -> Result<(), RecommendationSpecError> {
        let max_replicas = self.settings.iter().map(|setting| setting.replicas).max().unwrap_or(1);
        let bytes = self.samples.bodies.iter().map(String::len).sum::<usize>() / 4 * 3;
        for (label, actual, max) in [
            ("settings", self.settings.len(), MAX_SETTINGS),
            ("replicas", max_replicas as usize, MAX_REPLICAS as usize),
            ("bytes of requests", bytes, MAX_SAMPLE_BYTES),
        ] {
            if !(1..=max).contains(&actual) {
                return Err(RecommendationSpecError::CountOutOfRange {
                    quantity: label,
                    count: actual,
                    max,
                });
            }
        }

        if self
            .settings
            .iter()
            .any(|it| it.replicas == 0 || it.threads == 0 || it.batch_max == Some(0))
        {
            return Err(RecommendationSpecError::ZeroSetting);
        }

        if let Some(rate) = self.rate.filter(|rate| !(*rate > 0.0 && *rate <= MAX_RATE)) {
            return Err(RecommendationSpecError::RateOutOfRange { rate });
        }

        match (TimeSpan::millis(100).0..=MAX_DURATION.0).contains(&self.duration.0) {
            true => Ok(()),
            false => Err(RecommendationSpecError::DurationOutOfRange { duration: self.duration }),
        }
    }
}

impl Kind for Recommendation {
    const NAME: &'static str = "recommendation";
    const COLUMNS: &'static [&'static str] = &["model", "done", "total"];
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "Load tests find the cheapest way to deploy a model.",
        "cluster recommend MODEL --p99 50ms --rate 500",
    ];
    /// A load test serves no users, so the model needs no approval.
    const HOOKS: &'static KindHooks = &KindHooks { skips_approval: true, ..KindHooks::NONE };
    type Spec = RecommendationSpec;
    type Status = RecommendationStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let name = format!("recommendation `{}`", record.name);
        if previous.is_some() {
            return Err(Rejection::Exists(format!("{name} already exists: choose another name")));
        }

        record
            .spec
            .validate()
            .map_err(|problem| Rejection::Invalid(format!("{name}: {problem}")))?;
        record.spec.model = model::find(view.records(), &record.spec.model)?.id;
        Ok(())
    }

    fn row(RecordOf::<Self> { spec, status, created_ms, .. }: &RecordOf<Self>) -> ListRow {
        let values = [json!(spec.model), status.tests.len().into(), spec.settings.len().into()];
        let columns = Self::COLUMNS.iter().zip(values);
        ListRow::new(status.phase, &status.reason, *created_ms, status.ended_ms)
            .with_columns(columns)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let children = view.children::<ReplicasRecord>(KIND_REPLICAS);
        let mut plan = ReconcilePlan::default();
        if record.status.ended_ms.is_some() {
            return plan;
        }

        let final_state = match record.desired_state {
            DesiredState::Running => advance(record, &children, view, &mut plan),
            _ => Some((Phase::Stopped, "stopped by a user".into())),
        };

        let status = &mut record.status;
        status.best = results::best_index(&status.tests);
        if let Some((phase, reason)) = final_state {
            status.phase = phase;
            status.reason = truncate_for_record(&reason);
            status.ended_ms = Some(view.now.0);
            plan = ReconcilePlan {
                actions: children.iter().filter_map(stop_action).collect(),
                ..ReconcilePlan::default()
            };
        }
        plan
    }
}

fn stop_action(child: &ReplicasRecord) -> Option<ChildAction> {
    let is_running = !child.status.phase.is_terminal() && child.status.phase != Phase::Stopping;
    is_running.then(|| ChildAction::Stop(RecordKey::new(KIND_REPLICAS, child.id.as_str())))
}

/// Returns the name of the replica workload for the setting at `index`.
pub fn workload_name(recommendation: &Name, index: usize) -> Name {
    let name = format!(
        "{}--{}",
        format!("{:.56}", recommendation.as_str()).trim_end_matches('-'),
        index + 1
    );
    name.parse().unwrap_or_else(|_| recommendation.clone())
}

/// Advances the load tests. Returns the terminal phase and reason once the recommendation has
/// ended.
fn advance(
    RecordOf::<Recommendation> { name, spec, status, .. }: &mut RecordOf<Recommendation>,
    children: &[ReplicasRecord],
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) -> Option<(Phase, String)> {
    let fail = |reason: String| Some((Phase::Failed, reason));
    if let Some(refusal) = &view.rejection {
        return fail(refusal.clone());
    }

    let model_record = view.get::<RecordOf<Model>>(KIND_MODEL, &spec.model);
    let model: ModelId = match model_record
        .as_ref()
        .map(|model_record| (model::id(model_record), model::state(model_record)))
    {
        None => return fail(format!("model `{}` was deleted", spec.model)),
        Some((id, ModelState::Failed(reason))) => {
            return fail(format!("model `{id}` has no files: {reason}"));
        }
        Some((id, ModelState::Importing)) => {
            status.reason = format!("waiting for the import of `{id}`");
            return None;
        }
        Some((id, ModelState::Ready(_))) => id,
    };

    while let Some(setting) = spec.settings.get(status.tests.len()) {
        let workload = workload_name(name, status.tests.len());
        let number = status.tests.len() + 1;
        status.phase = Phase::Running;
        status.reason = format!("test {number} of {}: {setting}", spec.settings.len());

        let Some(submitted_ms) = status.submitted_ms else {
            let is_smaller =
                |test: &&LoadTestResult| test.lacks_slots && test.setting.is_within(setting);
            if let Some(smaller_test) = status.tests.iter().find(is_smaller) {
                status
                    .tests
                    .push(LoadTestResult { setting: setting.clone(), ..smaller_test.clone() });
                continue;
            }

            // The previous test's replicas would compete for slots and CPUs.
            if children.iter().any(|child| !child.status.phase.is_terminal()) {
                plan.actions.extend(children.iter().filter_map(stop_action));
                return None;
            }

            let mut variant = VariantSpec::new("test", model);
            variant.replicas = setting.replicas;
            variant.instance = setting.instance.clone();
            variant.serving.threads = Some(setting.threads);
            variant.serving.batch_max = setting.batch_max;
            plan.actions.push(ChildAction::Submit(variant.to_replicas_spec(&workload).into()));
            status.submitted_ms = Some(view.now.0);
            return None;
        };

        let Some(child) = children.iter().find(|child| child.name == workload) else {
            return fail(format!("its replicas `{workload}` were deleted"));
        };
        let replica_status = &child.status;
        let desired_replicas = setting.replicas as usize;
        let mut test = LoadTestResult::new(setting.clone(), replica_status);
        if replica_status.phase.is_terminal()
            || replica_status.phase == Phase::Stopping
            || replica_status.failures > 0
        {
            let cause = replica_status
                .first_cause
                .as_ref()
                .map_or(replica_status.reason.clone(), |it| it.cause.to_string());
            test.failure =
                Some(truncate_for_record(&format!("{cause}; see `cluster logs {workload}`")));
        } else if let Some(result) = LOAD_TEST_TASK.result(view, workload.as_str()) {
            match result {
                Ok(metrics) => test.record_metrics(metrics, spec),
                Err(error) => test.failure = Some(truncate_for_record(&error)),
            }
        } else if replica_status.replicas.len() == desired_replicas {
            let RecommendationSpec { rate, duration, .. } = *spec;
            let input = LoadTest {
                workload: workload.clone(),
                samples: spec.samples.clone(),
                rate,
                duration,
            };
            plan.tasks.push(LOAD_TEST_TASK.task(workload.as_str(), &input));
            return None;
        } else {
            test.lacks_slots = replica_status.gang.len() < desired_replicas;
            let timeout_ms = if test.lacks_slots { SLOT_TIMEOUT_MS } else { START_TIMEOUT_MS };
            let deadline = Millis(submitted_ms).max(view.leader_since).plus(timeout_ms);
            if view.now < deadline {
                plan.wake_at = Some(deadline);
                return None;
            }
            test.failure =
                Some(truncate_for_record(&match (test.lacks_slots, replica_status.gang.len()) {
                    (true, 0) => format!("no room: {}", replica_status.reason),
                    (true, placed) => {
                        format!("no room for more than {}", format_count(placed, "replica"))
                    }
                    (false, _) => format!("not ready in time: {}", replica_status.reason),
                }));
        }

        // A model or a request that does not work at all would fail in every test.
        let fatal_error =
            test.failure.clone().filter(|_| status.tests.is_empty() && !test.lacks_slots);
        status.tests.push(test);
        status.submitted_ms = None;
        if let Some(reason) = fatal_error {
            return fail(reason);
        }
    }

    Some(results::final_state(&status.tests))
}
