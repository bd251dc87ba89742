//! Deployment recommendations, which load-test one model with several settings. Each setting in
//! turn gets its own replicas, and a task sends them requests. A new leader repeats only the test
//! that was running.

mod error;
mod results;

use api::ids::{ModelId, Name};
use api::records::{Desired, KIND_MODEL, KIND_REPLICAS, Phase, ReplicasRecord};
use api::resources::Instance;
use api::units::Span;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::error::RecommendationSpecError;
pub use self::results::{Measured, Test};
use super::endpoint::VariantSpec;
use super::hooks::Hooks;
use super::kind::{Action, Kind, Plan, RecordOf, Row};
use super::model::{self, Model, State};
use super::view::View;
use crate::decision::{Millis, Refusal, Weight};
use crate::kinds::task::TaskType;
use crate::text::{clip, count};
use crate::transaction::RecordKey;

/// The task that load-tests the replicas of one setting.
pub static SEND_LOAD: TaskType<LoadTest, Measured> =
    TaskType::new("run a load test", Weight::HeavyWithHttp);
/// Maximum total size of the sample requests, so that they fit in a record as Base64.
pub const SAMPLE_BYTES_MAX: usize = 700 << 10;
/// Maximum requests per second. The leader's process sends them.
pub const RATE_MAX: f64 = 20_000.0;
const SETTINGS_MAX: usize = 100;
const REPLICAS_MAX: u32 = 256;
const DURATION_MAX: Span = Span::seconds(600);
/// How long replicas may wait for slots, and how long they may take to start.
const ROOM_WAIT_MS: u64 = 15_000;
const START_WAIT_MS: u64 = 30 * 60_000;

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
    pub settings: Vec<Setting>,
    /// The requests that are sent in turn.
    pub samples: Samples,
    /// Requests per second. `None` uses half of each setting's maximum throughput.
    pub rate: Option<f64>,
    /// The limit for p99 latency.
    pub p99: Option<Span>,
    /// The limit for p95 latency.
    pub p95: Option<Span>,
    /// How long each setting is tested.
    pub duration: Span,
    /// The `CreateInferenceRecommendationsJob` request that created the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

/// One way to deploy the model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Setting {
    /// Number of replicas.
    pub replicas: u32,
    /// Threads per replica.
    pub threads: u32,
    /// The maximum batch size. `None` uses the default.
    pub batch_max: Option<u32>,
    /// The preferred instance type for each replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<Instance>,
}

/// Requests for the model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Samples {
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
    pub samples: Samples,
    /// See [`RecommendationSpec::rate`].
    pub rate: Option<f64>,
    /// How long to send them.
    pub duration: Span,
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
    pub tests: Vec<Test>,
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
    pub fn check(&self) -> Result<(), RecommendationSpecError> {
        let max_replicas = self.settings.iter().map(|setting| setting.replicas).max().unwrap_or(1);
        let bytes = self.samples.bodies.iter().map(String::len).sum::<usize>() / 4 * 3;
        for (what, found, most) in [
            ("settings", self.settings.len(), SETTINGS_MAX),
            ("replicas", max_replicas as usize, REPLICAS_MAX as usize),
            ("bytes of requests", bytes, SAMPLE_BYTES_MAX),
        ] {
            if !(1..=most).contains(&found) {
                return Err(RecommendationSpecError::CountOutOfRange {
                    quantity: what,
                    count: found,
                    max: most,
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

        if let Some(rate) = self.rate.filter(|rate| !(*rate > 0.0 && *rate <= RATE_MAX)) {
            return Err(RecommendationSpecError::RateOutOfRange { rate });
        }

        match (Span::millis(100).0..=DURATION_MAX.0).contains(&self.duration.0) {
            true => Ok(()),
            false => Err(RecommendationSpecError::DurationOutOfRange { duration: self.duration }),
        }
    }
}

impl Kind for Recommendation {
    const NAME: &'static str = "recommendation";
    const COLUMNS: &'static [&'static str] = &["model", "done", "total"];
    const FIRST: [&'static str; 2] = [
        "Load tests find the cheapest way to deploy a model.",
        "cluster recommend MODEL --p99 50ms --rate 500",
    ];
    /// A load test serves no users, so the model needs no approval.
    const HOOKS: &'static Hooks = &Hooks { skips_approval: true, ..Hooks::NONE };
    type Spec = RecommendationSpec;
    type Status = RecommendationStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        let name = format!("recommendation `{}`", record.name);
        if former.is_some() {
            return Err(Refusal::Exists(format!("{name} already exists: choose another name")));
        }

        record.spec.check().map_err(|problem| Refusal::Invalid(format!("{name}: {problem}")))?;
        record.spec.model = model::find(view.records(), &record.spec.model)?.id;
        Ok(())
    }

    fn row(RecordOf::<Self> { spec, status, created_ms, .. }: &RecordOf<Self>) -> Row {
        let values = [json!(spec.model), status.tests.len().into(), spec.settings.len().into()];
        let columns = Self::COLUMNS.iter().zip(values);
        Row::new(status.phase, &status.reason, *created_ms, status.ended_ms).with(columns)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let (children, mut plan) =
            (view.children::<ReplicasRecord>(KIND_REPLICAS), Plan::default());
        if record.status.ended_ms.is_some() {
            return plan;
        }

        let ended = match record.desired {
            Desired::Running => advance(record, &children, view, &mut plan),
            _ => Some((Phase::Stopped, "stopped by a user".into())),
        };

        let status = &mut record.status;
        status.best = results::best(&status.tests);
        if let Some((phase, reason)) = ended {
            (status.phase, status.reason, status.ended_ms) =
                (phase, clip(&reason), Some(view.now.0));
            plan = Plan { actions: children.iter().filter_map(stop).collect(), ..Plan::default() };
        }
        plan
    }
}

fn stop(child: &ReplicasRecord) -> Option<Action> {
    let runs = !child.status.phase.is_terminal() && child.status.phase != Phase::Stopping;
    runs.then(|| Action::Stop(RecordKey::new(KIND_REPLICAS, child.id.as_str())))
}

/// Returns the name of the replica workload for the setting at `index`.
pub fn workload(recommendation: &Name, place: usize) -> Name {
    let name = format!(
        "{}--{}",
        format!("{:.56}", recommendation.as_str()).trim_end_matches('-'),
        place + 1
    );
    name.parse().unwrap_or_else(|_| recommendation.clone())
}

/// Advances the load tests. Returns the terminal phase and reason once the recommendation has
/// ended.
fn advance(
    RecordOf::<Recommendation> { name, spec, status, .. }: &mut RecordOf<Recommendation>,
    children: &[ReplicasRecord],
    view: &View<'_>,
    plan: &mut Plan,
) -> Option<(Phase, String)> {
    let failed = |reason: String| Some((Phase::Failed, reason));
    if let Some(refusal) = &view.refusal {
        return failed(refusal.clone());
    }

    let found = view.get::<RecordOf<Model>>(KIND_MODEL, &spec.model);
    let model: ModelId = match found.as_ref().map(|found| (model::id(found), model::state(found))) {
        None => return failed(format!("model `{}` was deleted", spec.model)),
        Some((id, State::Failed(why))) => {
            return failed(format!("model `{id}` has no files: {why}"));
        }
        Some((id, State::Importing)) => {
            status.reason = format!("waiting for the import of `{id}`");
            return None;
        }
        Some((id, State::Ready(_))) => id,
    };

    while let Some(setting) = spec.settings.get(status.tests.len()) {
        let workload = workload(name, status.tests.len());
        let number = status.tests.len() + 1;
        status.phase = Phase::Running;
        status.reason = format!("test {number} of {}: {setting}", spec.settings.len());

        let Some(submitted) = status.submitted_ms else {
            let is_smaller = |test: &&Test| test.lacks_room && test.setting.is_within(setting);
            if let Some(known) = status.tests.iter().find(is_smaller) {
                status.tests.push(Test { setting: setting.clone(), ..known.clone() });
                continue;
            }

            // The previous test's replicas would compete for slots and CPUs.
            if children.iter().any(|child| !child.status.phase.is_terminal()) {
                plan.actions.extend(children.iter().filter_map(stop));
                return None;
            }

            let mut variant = VariantSpec::new("test", model);
            (variant.replicas, variant.instance) = (setting.replicas, setting.instance.clone());
            (variant.serving.threads, variant.serving.batch_max) =
                (Some(setting.threads), setting.batch_max);
            plan.actions.push(Action::Submit(variant.workload(&workload).into()));
            status.submitted_ms = Some(view.now.0);
            return None;
        };

        let Some(child) = children.iter().find(|child| child.name == workload) else {
            return failed(format!("its replicas `{workload}` were deleted"));
        };
        let (of, wanted) = (&child.status, setting.replicas as usize);
        let mut test = Test::new(setting.clone(), of);
        if of.phase.is_terminal() || of.phase == Phase::Stopping || of.failures > 0 {
            let cause =
                of.first_cause.as_ref().map_or(of.reason.clone(), |it| it.cause.to_string());
            test.failure = Some(clip(&format!("{cause}; see `cluster logs {workload}`")));
        } else if let Some(result) = SEND_LOAD.result(view, workload.as_str()) {
            match result {
                Ok(measured) => test.judge(measured, spec),
                Err(error) => test.failure = Some(clip(&error)),
            }
        } else if of.replicas.len() == wanted {
            let RecommendationSpec { rate, duration, .. } = *spec;
            let input = LoadTest {
                workload: workload.clone(),
                samples: spec.samples.clone(),
                rate,
                duration,
            };
            plan.tasks.push(SEND_LOAD.task(workload.as_str(), &input));
            return None;
        } else {
            test.lacks_room = of.gang.len() < wanted;
            let wait = if test.lacks_room { ROOM_WAIT_MS } else { START_WAIT_MS };
            let deadline = Millis(submitted).max(view.since).plus(wait);
            if view.now < deadline {
                plan.wake = Some(deadline);
                return None;
            }
            test.failure = Some(clip(&match (test.lacks_room, of.gang.len()) {
                (true, 0) => format!("no room: {}", of.reason),
                (true, placed) => format!("no room for more than {}", count(placed, "replica")),
                (false, _) => format!("not ready in time: {}", of.reason),
            }));
        }

        // A model or a request that does not work at all would fail in every test.
        let fatal = test.failure.clone().filter(|_| status.tests.is_empty() && !test.lacks_room);
        status.tests.push(test);
        status.submitted_ms = None;
        if let Some(reason) = fatal {
            return failed(reason);
        }
    }

    Some(results::conclusion(&status.tests))
}
