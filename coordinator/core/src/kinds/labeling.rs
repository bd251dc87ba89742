//! Labeling jobs: people, and optionally a model, label the items of a manifest or a folder.
//!
//! A job runs two commands (child workloads; see `python/cohort/labeling`) in turn. The first
//! checks the data. If unlabelled items remain, the second serves the labeling editor. Both report
//! their counts as metrics.

mod spec;

use api::ids::Name;
use api::protocol::session::ExitCause;
use api::records::{DesiredState, Phase, Workload};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub use self::spec::{DEFAULT_ACCURACY, LabelingSpec, LabelingSpecError, LabelingTask};
use super::hooks::KindHooks;
use super::kind::{ChildAction, Kind, ListRow, ReconcilePlan, RecordOf};
use super::links::{LineageLink, LineageLinks, LineageNode};
use super::publish;
use super::view::ReconcileView;
use crate::decision::Rejection;
use crate::text::{format_count, truncate_for_record};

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
    #[serde(rename = "has_check")]
    pub is_check_submitted: bool,
    /// Whether the editor was submitted.
    #[serde(rename = "has_editor")]
    pub is_editor_submitted: bool,
    /// The id of the most recent command: the check or the editor.
    pub command: Option<Name>,
    /// Total number of items.
    pub items: u64,
    /// Number of items that people have labelled.
    #[serde(rename = "human")]
    pub human_labelled: u64,
    /// Number of items that a model has labelled.
    #[serde(rename = "machine")]
    pub machine_labelled: u64,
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
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "In a labeling job, annotators label text, images or videos. A model can take over the easy ones.",
        "cluster label photos --task image-classes --classes cat,dog --output labels",
    ];
    const HOOKS: &'static KindHooks =
        &KindHooks { resumes_on_changed_data: true, ..KindHooks::NONE };
    const PLURAL: Option<&'static str> = Some("labeling jobs");
    type Spec = LabelingSpec;
    type Status = LabelingStatus;

    fn links(record: &RecordOf<Self>) -> LineageLinks {
        LineageLinks {
            inputs: vec![LineageLink::new(LineageNode::data(&record.spec.data), "data")],
            outputs: vec![LineageLink::new(
                LineageNode::data(&record.spec.manifest_uri(&record.name)),
                "labels",
            )],
            read_ms: None,
        }
    }

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        _: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let name = &record.name;
        // Reapplying the same spec is allowed. It resets a stopped job's desired state to running,
        // so that its command can be resumed.
        if previous.is_some_and(|previous| previous.spec != record.spec) {
            let text = format!("labeling job `{name}` already exists: choose another name");
            return Err(Rejection::Exists(text));
        }

        let invalid = |problem| Rejection::Invalid(format!("labeling job `{name}`: {problem}"));
        record.spec.validate().map_err(invalid)
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let status = &record.status;
        let columns = [
            ("task", json!(record.spec.task)),
            ("done", json!(status.labelled_count())),
            ("total", json!(status.items)),
        ];
        ListRow::new(status.phase, &status.reason, record.created_ms, status.ended_ms)
            .with_columns(columns)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let spec = &record.spec;
        let status = &mut record.status;
        let mut plan = ReconcilePlan::default();
        let mut commands = view.children::<Workload<CommandSpec>>(KIND_COMMAND).into_iter();
        // Find the most recent command. Only the editor is a web app (`spec.app`).
        let should_start_editor =
            match commands.find(|it| it.spec.app == status.is_editor_submitted) {
                Some(command) if status.sync_from_command(&command, view.now.0) => true,
                None if !status.is_check_submitted => false,
                None if status.ended_ms.is_none() => {
                    status.finish(Phase::Failed, "its command was deleted", view.now.0);
                    return plan;
                }
                Some(_) | None => return plan,
            };

        if record.desired_state != DesiredState::Running {
            status.finish(Phase::Stopped, "stopped by a user", view.now.0);
        } else if let Some(rejection) = &view.rejection {
            status.finish(Phase::Failed, rejection, view.now.0);
        } else {
            status.is_check_submitted = true;
            status.is_editor_submitted = should_start_editor;
            status.ended_ms = None;
            status.phase = Phase::Queued;
            status.reason = "submitted".into();
            plan.actions.push(ChildAction::Submit(
                spec.build_command(&record.name, should_start_editor).into(),
            ));
        }
        plan
    }
}

impl LabelingStatus {
    /// Returns the number of items that have a label.
    pub fn labelled_count(&self) -> u64 {
        self.human_labelled.saturating_add(self.machine_labelled)
    }

    fn finish(&mut self, phase: Phase, reason: &str, now_ms: u64) {
        self.phase = phase;
        self.reason = truncate_for_record(reason);
        self.ended_ms.get_or_insert(now_ms);
    }

    /// Copies the state of a child command, even one that a user resumed. Returns whether the
    /// editor should start now.
    fn sync_from_command(&mut self, command: &Workload<CommandSpec>, now_ms: u64) -> bool {
        let Workload { id, spec, status: command_status, .. } = command;
        for (name, counter) in [
            ("items", &mut self.items),
            ("human", &mut self.human_labelled),
            ("machine", &mut self.machine_labelled),
            ("skipped", &mut self.skipped),
            ("answers", &mut self.answers),
        ] {
            *counter = command_status.metrics.get(name).map_or(*counter, |value| *value as u64);
        }
        self.accuracy =
            command_status.metrics.get("accuracy").copied().filter(|_| self.machine_labelled > 0);
        self.command = Some(id.clone());

        let phase = publish::effective_phase(&spec.outputs, command_status);
        // The check reports `complete` if it has written the output itself. Otherwise the editor
        // must run.
        if phase == Phase::Succeeded
            && !spec.app
            && command_status.metrics.get("complete") != Some(&1.0)
        {
            return true;
        }

        let current_attempt_failure = command_status
            .first_cause
            .as_ref()
            .filter(|it| it.generation == command_status.generation);
        let is_command_active =
            command_status.phase == Phase::Starting || command_status.phase == Phase::Running;
        (self.phase, self.reason) =
            match (phase, current_attempt_failure.map(|failure| &failure.cause)) {
                (Phase::Failed, Some(ExitCause::Code { message, .. })) if !message.is_empty() => {
                    (phase, message.clone())
                }
                (Phase::Succeeded | Phase::Stopped, _) if self.items > 0 => {
                    (phase, self.progress_message())
                }
                (Phase::Running, _) if command_status.app.is_some() => {
                    (phase, self.progress_message())
                }
                _ if is_command_active && spec.app => {
                    (Phase::Starting, "starting the editor".into())
                }
                (Phase::Running, _) if spec.app => (phase, "writing the labels".into()),
                (Phase::Starting | Phase::Running, _) => {
                    (Phase::Starting, "checking the data".into())
                }
                _ => (phase, command_status.reason.clone()),
            };

        self.ended_ms = phase.is_terminal().then(|| command_status.ended_ms.unwrap_or(now_ms));
        false
    }

    fn progress_message(&self) -> String {
        let mut text =
            format!("labelled {} of {}", self.labelled_count(), format_count(self.items, "item"));
        if self.machine_labelled > 0 {
            text += &format!(", {} of them by a model", self.machine_labelled);
        }
        if self.skipped > 0 {
            text += &format!("; annotators skipped {}", self.skipped);
        }
        text
    }
}
