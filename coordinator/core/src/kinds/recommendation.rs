//! Recommendations: load tests of one model with several settings. One setting after another gets replicas of its own, and a
//! task sends requests to them. A new leader repeats only the test that was running.

mod results;

use api::ids::{ModelId, Name};
use api::records::{Desired, KIND_MODEL, KIND_REPLICAS, Phase, ReplicasRecord};
use api::resources::Instance;
use api::units::Span;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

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

/// Measures the replicas of one setting.
pub static SEND_LOAD: TaskType<LoadTest, Measured> =
    TaskType::new("run a load test", Weight::HeavyWithHttp);
/// Most bytes of all sample requests. With Base64, they fit in a record.
pub const SAMPLE_BYTES_MAX: usize = 700 << 10;
/// Most requests per second. The leader's process sends them.
pub const RATE_MAX: f64 = 20_000.0;
const SETTINGS_MAX: usize = 100;
const REPLICAS_MAX: u32 = 256;
const DURATION_MAX: Span = Span::seconds(600);
/// How long replicas may wait for slots, and how long they may take to start.
const ROOM_WAIT_MS: u64 = 15_000;
const START_WAIT_MS: u64 = 30 * 60_000;

/// The kind.
#[derive(Debug)]
pub struct Recommendation;

/// What is tested, and what is wanted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecommendationSpec {
    /// `NAME`, `NAME:VERSION` or `NAME@ALIAS`. The record has the version that this meant when it was created.
    pub model: String,
    /// What is tried, in this order.
    pub settings: Vec<Setting>,
    /// The requests that are sent in turn.
    pub samples: Samples,
    /// Requests per second; absent: half of the most that each setting answers.
    pub rate: Option<f64>,
    /// The most that the 99th percentile of the latency may be.
    pub p99: Option<Span>,
    /// The same for the 95th.
    pub p95: Option<Span>,
    /// How long each setting gets the load.
    pub duration: Span,
    /// The request `CreateInferenceRecommendationsJob` that has created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

/// One way to deploy the model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Setting {
    /// Number of replicas.
    pub replicas: u32,
    /// Threads of each.
    pub threads: u32,
    /// Most requests that are computed together; absent: as usual.
    pub batch_max: Option<u32>,
    /// The machine that each replica would like.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<Instance>,
}

/// Requests for the model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Samples {
    /// Their type.
    pub content_type: String,
    /// Their bodies, in Base64.
    pub bodies: Vec<String>,
}

/// The input of [`SEND_LOAD`].
#[derive(Debug, Serialize, Deserialize)]
pub struct LoadTest {
    /// The replicas.
    pub workload: Name,
    /// What they get.
    pub samples: Samples,
    /// See [`RecommendationSpec::rate`].
    pub rate: Option<f64>,
    /// For how long.
    pub duration: Span,
}

/// What has become of it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecommendationStatus {
    /// Its state. It has also succeeded if no setting is good enough.
    pub phase: Phase,
    /// Why.
    pub reason: String,
    /// One for each setting that is done.
    pub tests: Vec<Test>,
    /// The place among them of the cheapest one that is good enough.
    pub best: Option<usize>,
    /// When the replicas of the next one were submitted.
    pub submitted_ms: Option<u64>,
    /// When it ended.
    pub ended_ms: Option<u64>,
}

impl RecommendationSpec {
    /// Refuses what cannot work, whatever the model is.
    ///
    /// # Errors
    /// Says what was found and expected.
    pub fn check(&self) -> Result<(), String> {
        let most = |of: fn(&Setting) -> u32| self.settings.iter().map(of).max().unwrap_or(1);
        let bytes = self.samples.bodies.iter().map(String::len).sum::<usize>() / 4 * 3;
        for (what, found, most) in [
            ("settings", self.settings.len(), SETTINGS_MAX),
            ("replicas", most(|it| it.replicas) as usize, REPLICAS_MAX as usize),
            ("bytes of requests", bytes, SAMPLE_BYTES_MAX),
        ] {
            if !(1..=most).contains(&found) {
                return Err(format!("found {found} {what}, expected 1 to {most}"));
            }
        }
        if self
            .settings
            .iter()
            .any(|it| it.replicas == 0 || it.threads == 0 || it.batch_max == Some(0))
        {
            return Err(
                "found 0 replicas, threads or requests in a batch, expected at least 1".into()
            );
        }
        if let Some(rate) = self.rate.filter(|rate| !(*rate > 0.0 && *rate <= RATE_MAX)) {
            return Err(format!(
                "found {rate} requests per second, expected more than 0 and at most {RATE_MAX}"
            ));
        }
        match (Span::millis(100).0..=DURATION_MAX.0).contains(&self.duration.0) {
            true => Ok(()),
            false => {
                Err(format!("found tests of {}, expected 100ms to {DURATION_MAX}", self.duration))
            }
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
    /// A load test serves no user.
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

/// The name of the replicas for the setting at this place.
pub fn workload(recommendation: &Name, place: usize) -> Name {
    let name = format!(
        "{}--{}",
        format!("{:.56}", recommendation.as_str()).trim_end_matches('-'),
        place + 1
    );
    name.parse().unwrap_or_else(|_| recommendation.clone())
}

/// One step. Returns how it has ended, if it has.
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
            // The replicas of the last test would take slots and processors from it.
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
