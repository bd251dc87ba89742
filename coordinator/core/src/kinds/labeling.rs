//! Labeling jobs: people, and perhaps a model, label the items of a manifest or a folder. A job runs two commands in turn
//! (`python/cohort/labeling`). The first checks the data. If items are left to label, the second is the editor. Both report
//! their counts as metrics.

mod spec;

use api::ids::Name;
use api::protocol::session::ExitCause;
use api::records::{Desired, Phase, Workload};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub use self::spec::{ACCURACY, LabelingSpec, LabelingSpecError, TaskType};
use super::kind::{Action, Kind, Plan, RecordOf, Row};
use super::links::{Link, Links, Node};
use super::publish;
use super::view::View;
use crate::decision::Refusal;
use crate::text::{clip, count};

/// Kind of the records of labeling jobs.
pub const KIND_LABELING: &str = "labeling";

/// A labeling job.
#[derive(Debug)]
pub struct Labeling;

/// The status of a labeling job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LabelingStatus {
    /// The job's phase.
    pub phase: Phase,
    /// Why the job is in this phase.
    pub reason: String,
    /// Whether the command that checks the data was submitted.
    pub has_check: bool,
    /// Whether the editor was submitted.
    pub has_editor: bool,
    /// The id of the most recent command: the check or the editor.
    pub command: Option<Name>,
    /// Total number of items.
    pub items: u64,
    /// Number of items that people have labelled.
    pub human: u64,
    /// Number of items that a model has labelled.
    pub machine: u64,
    /// Number of items that every assigned labeler skipped.
    pub skipped: u64,
    /// Total number of answers from human labelers.
    pub answers: u64,
    /// The measured accuracy of the model's labels.
    pub accuracy: Option<f64>,
    /// When the job ended.
    pub ended_ms: Option<u64>,
}

impl Kind for Labeling {
    const NAME: &'static str = KIND_LABELING;
    const COLUMNS: &'static [&'static str] = &["task", "done", "total"];
    const FIRST: [&'static str; 2] = [
        "In a labeling job, people label texts, images or videos. A model can take over the easy ones.",
        "cluster label photos --task image-classes --classes cat,dog --output labels",
    ];
    const PLURAL: Option<&'static str> = Some("labeling jobs");
    type Spec = LabelingSpec;
    type Status = LabelingStatus;

    fn links(record: &RecordOf<Self>) -> Links {
        Links {
            inputs: vec![Link::new(Node::data(&record.spec.data), "data")],
            outputs: vec![Link::new(Node::data(&record.spec.manifest(&record.name)), "labels")],
            read_ms: None,
        }
    }

    fn admit(
        record: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        _: &View<'_>,
    ) -> Result<(), Refusal> {
        let name = &record.name;
        // Reapplying the same spec is allowed: it clears a stop, so that the command can be
        // resumed.
        if former.is_some_and(|former| former.spec != record.spec) {
            let text = format!("labeling job `{name}` already exists: choose another name");
            return Err(Refusal::Exists(text));
        }

        let invalid = |problem| Refusal::Invalid(format!("labeling job `{name}`: {problem}"));
        record.spec.check().map_err(invalid)
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let status = &record.status;
        let columns = [
            ("task", json!(record.spec.task)),
            ("done", json!(status.labelled())),
            ("total", json!(status.items)),
        ];
        Row::new(status.phase, &status.reason, record.created_ms, status.ended_ms).with(columns)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let (spec, status, mut plan) = (&record.spec, &mut record.status, Plan::default());
        let mut commands = view.children::<Workload<CommandSpec>>(KIND_COMMAND).into_iter();
        let is_editor = match commands.find(|it| it.spec.app == status.has_editor) {
            Some(command) if status.follow(&command, view.now.0) => true,
            None if !status.has_check => false,
            None if status.ended_ms.is_none() => {
                status.end(Phase::Failed, "its command was deleted", view.now.0);
                return plan;
            }
            Some(_) | None => return plan,
        };

        if record.desired != Desired::Running {
            status.end(Phase::Stopped, "stopped by a user", view.now.0);
        } else if let Some(refusal) = &view.refusal {
            status.end(Phase::Failed, refusal, view.now.0);
        } else {
            (status.has_check, status.has_editor, status.ended_ms) = (true, is_editor, None);
            (status.phase, status.reason) = (Phase::Queued, "submitted".into());
            plan.actions.push(Action::Submit(spec.command(&record.name, is_editor).into()));
        }
        plan
    }
}

impl LabelingStatus {
    /// Returns the number of items that have a label.
    pub fn labelled(&self) -> u64 {
        self.human.saturating_add(self.machine)
    }

    fn end(&mut self, phase: Phase, reason: &str, now_ms: u64) {
        (self.phase, self.reason) = (phase, clip(reason));
        self.ended_ms.get_or_insert(now_ms);
    }

    /// Copies the state of a child command, even one that a user resumed. Returns whether the
    /// editor should start now.
    fn follow(&mut self, command: &Workload<CommandSpec>, now_ms: u64) -> bool {
        let Workload { id, spec, status: of, .. } = command;
        for (name, number) in [
            ("items", &mut self.items),
            ("human", &mut self.human),
            ("machine", &mut self.machine),
            ("skipped", &mut self.skipped),
            ("answers", &mut self.answers),
        ] {
            *number = of.metrics.get(name).map_or(*number, |value| *value as u64);
        }
        self.accuracy = of.metrics.get("accuracy").copied().filter(|_| self.machine > 0);
        self.command = Some(id.clone());

        let phase = publish::phase(&spec.outputs, of);
        // The check has written the output only if it reports `complete`.
        if phase == Phase::Succeeded && !spec.app && of.metrics.get("complete") != Some(&1.0) {
            return true;
        }

        let last = of.first_cause.as_ref().filter(|it| it.generation == of.generation);
        let is_preparing = of.phase == Phase::Starting || of.phase == Phase::Running;
        (self.phase, self.reason) = match (phase, last.map(|failure| &failure.cause)) {
            (Phase::Failed, Some(ExitCause::Code { message, .. })) if !message.is_empty() => {
                (phase, message.clone())
            }
            (Phase::Succeeded | Phase::Stopped, _) if self.items > 0 => (phase, self.progress()),
            (Phase::Running, _) if of.app.is_some() => (phase, self.progress()),
            _ if is_preparing && spec.app => (Phase::Starting, "starting the editor".into()),
            (Phase::Running, _) if spec.app => (phase, "writing the labels".into()),
            (Phase::Starting | Phase::Running, _) => (Phase::Starting, "checking the data".into()),
            _ => (phase, of.reason.clone()),
        };

        self.ended_ms = phase.is_terminal().then(|| of.ended_ms.unwrap_or(now_ms));
        false
    }

    fn progress(&self) -> String {
        let mut text = format!("labelled {} of {}", self.labelled(), count(self.items, "item"));
        if self.machine > 0 {
            text += &format!(", {} of them by a model", self.machine);
        }
        if self.skipped > 0 {
            text += &format!("; people have skipped {}", self.skipped);
        }
        text
    }
}
