//! Notebooks: JupyterLab (`python/cohort/notebook`) running as a web app on a worker.
//!
//! A notebook uses the same command (child workload) for its whole life, because the user's files
//! are stored in that command's checkpoint folder. Each start resumes the command. Invariant: the
//! command is deleted only with its notebook, and no other command takes its name.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::session::ExitCause;
use api::records::{DesiredState, JobStatus, Phase, Workload};
use api::resources::{InstanceType, TaskResources};
use api::spec::command::{CommandSpec, KIND_COMMAND, SourceId};
use api::units::TimeSpan;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::hooks::{ActivitySignal, KindHooks};
use super::kind::{ChildAction, Kind, ListRow, ReconcilePlan, RecordOf};
use super::view::ReconcileView;
use crate::decision::Rejection;
use crate::text::truncate_for_record;
use crate::transaction::RecordKey;

/// The default time without activity after which a notebook stops.
const DEFAULT_IDLE_TIMEOUT: TimeSpan = TimeSpan::seconds(3600);
/// Each script is passed in an environment variable, which Linux limits to 128 KiB.
const MAX_SCRIPT_BYTES: usize = 64 << 10;

/// The record kind for notebooks: JupyterLab with a persistent folder.
#[derive(Debug)]
pub struct Notebook;

/// How a notebook runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NotebookSpec {
    /// A counter: changing it starts the notebook if it is not running. Changing only other fields
    /// does not.
    #[serde(rename = "starts")]
    pub start_counter: u64,
    /// The required resources.
    pub resources: TaskResources,
    /// The preferred instance type.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceType>,
    /// The idle timeout. `None` means one hour, and 0 means never.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle: Option<TimeSpan>,
    /// The [`LifecycleConfig`] whose scripts run before JupyterLab.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lifecycle: Option<Name>,
    /// A script that runs at every start, after the lifecycle scripts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_script: Option<String>,
    /// The initial files, which are ignored once the notebook has saved its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<SourceId>,
    /// Environment variables for scripts, kernels and terminals.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
    /// Environment variables with encrypted values.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, String>,
    /// A message to print at the top of the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// The original `CreateNotebookInstance` request, with later updates applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

/// The status of a notebook.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NotebookStatus {
    /// The notebook's phase. It is `Running` while JupyterLab responds, and is never `Succeeded`.
    pub phase: Phase,
    /// Why the notebook is in this phase.
    pub reason: String,
    /// The last [`NotebookSpec::start_counter`] that was handled.
    #[serde(rename = "starts")]
    pub handled_start_counter: Option<u64>,
    /// The id of the notebook's command.
    pub command: Option<Name>,
    /// The worker that runs the command.
    pub worker: Option<Name>,
    /// When the phase or specification last changed.
    pub changed_ms: u64,
}

impl NotebookSpec {
    /// Returns the idle timeout, or `None` if it is disabled.
    pub fn idle_timeout(&self) -> Option<TimeSpan> {
        Some(self.idle.unwrap_or(DEFAULT_IDLE_TIMEOUT)).filter(|timeout| !timeout.0.is_zero())
    }

    fn lifecycle_scripts(&self, view: &ReconcileView<'_>) -> Result<LifecycleSpec, String> {
        let Some(name) = &self.lifecycle else { return Ok(LifecycleSpec::default()) };
        let config = view.get::<RecordOf<LifecycleConfig>>(LifecycleConfig::NAME, name.as_str());
        config
            .map(|config| config.spec)
            .ok_or_else(|| format!("its lifecycle configuration `{name}` does not exist"))
    }

    fn build_command(&self, name: &Name, view: &ReconcileView<'_>) -> Result<CommandSpec, String> {
        let LifecycleSpec { on_create, on_start, .. } = self.lifecycle_scripts(view)?;
        let scripts = [
            ("COHORT_ON_CREATE", on_create),
            ("COHORT_ON_START", on_start),
            ("COHORT_START_SCRIPT", self.start_script.clone()),
        ];
        let scripts = scripts.into_iter().filter_map(|(name, text)| Some((name.to_owned(), text?)));
        let idle_argument = self
            .idle_timeout()
            .map(|timeout| format!("--idle-seconds={}", timeout.0.as_secs_f64()));

        Ok(CommandSpec {
            app: true,
            checkpoints: self.files.clone(),
            resources: self.resources.clone(),
            instance: self.instance.clone(),
            environment: self.environment.clone().into_iter().chain(scripts).collect(),
            secrets: self.secrets.clone(),
            note: self.note.clone(),
            ..CommandSpec::from_module(name.clone(), "notebook", idle_argument)
        })
    }
}

fn check_script(script: &str) -> Result<(), String> {
    if script.len() > MAX_SCRIPT_BYTES {
        let bytes = script.len();
        return Err(format!("a script has {bytes} bytes, expected at most {MAX_SCRIPT_BYTES}"));
    }
    if script.contains('\0') {
        return Err("a script contains NUL bytes: save it as UTF-8".into());
    }
    Ok(())
}

impl Kind for Notebook {
    const NAME: &'static str = "notebook";
    const COLUMNS: &'static [&'static str] =
        &["worker", "cpus", "memory", "gpus", "instance", "lifecycle"];
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "A notebook is JupyterLab on a worker. Its files are kept when it stops.",
        "cluster notebook\ncluster notebook NAME --gpus 1",
    ];
    const HOOKS: &'static KindHooks = &KindHooks {
        preserves_child_command: true,
        // See `python/cohort/notebook/idle.py`.
        activity: Some(ActivitySignal::IdleSince("idle_since")),
        ..KindHooks::NONE
    };
    type Spec = NotebookSpec;
    type Status = NotebookStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let name = &record.name;
        let spec = &record.spec;
        let invalid = |problem: String| Rejection::Invalid(format!("notebook `{name}`: {problem}"));
        spec.resources.validate().map_err(|error| invalid(error.to_string()))?;
        spec.start_script.as_deref().map_or(Ok(()), check_script).map_err(invalid)?;
        if previous.is_none_or(|previous| previous.spec.lifecycle != spec.lifecycle) {
            spec.lifecycle_scripts(view).map_err(invalid)?;
        }

        if let Some(previous) = previous
            && matches!(previous.status.phase, Phase::Queued | Phase::Starting | Phase::Running)
            && previous.spec
                != (NotebookSpec { start_counter: previous.spec.start_counter, ..spec.clone() })
        {
            return Err(Rejection::Conflict(format!(
                "notebook `{name}` is {} with other settings: `cluster stop {name}` first, which keeps its files",
                previous.status.phase
            )));
        }

        record.status.changed_ms = view.now.0;
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let spec = &record.spec;
        let status = &record.status;
        let columns = [
            ("worker", json!(status.worker)),
            ("cpus", json!(spec.resources.cpus)),
            ("memory", json!(spec.resources.memory)),
            ("gpus", json!(Some(spec.resources.gpus).filter(|gpus| *gpus > 0))),
            ("instance", json!(spec.instance.as_ref().map(|instance| &instance.name))),
            ("lifecycle", json!(spec.lifecycle)),
        ];
        let columns = columns.into_iter().filter(|(_, value)| !value.is_null());

        let ended_ms = status.phase.is_terminal().then_some(status.changed_ms);
        ListRow::new(status.phase, &status.reason, record.created_ms, ended_ms)
            .with_columns(columns)
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        record.spec.files.iter().cloned().collect()
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let spec = &record.spec;
        let status = &mut record.status;
        let mut plan = ReconcilePlan::default();
        let command = view.children::<Workload<CommandSpec>>(KIND_COMMAND).pop();
        let command_status = command.as_ref().map(|command| &command.status);
        let should_run = record.desired_state == DesiredState::Running;
        let start_requested =
            should_run && status.handled_start_counter != Some(spec.start_counter);
        let has_exited =
            command_status.is_none_or(|command_status| command_status.phase.is_terminal());
        let must_wait_for_stop = start_requested
            && command_status.is_some_and(|command_status| command_status.phase == Phase::Stopping);

        let (phase, reason) = match command_status {
            _ if must_wait_for_stop => (Phase::Queued, "waiting for it to stop".to_owned()),
            _ if start_requested && has_exited => {
                match view
                    .rejection
                    .clone()
                    .map_or_else(|| spec.build_command(&record.name, view), Err)
                {
                    Ok(command_spec) => {
                        plan.actions.push(match &command {
                            Some(command) => {
                                let key = RecordKey::new(KIND_COMMAND, command.id.as_str());
                                ChildAction::Resume(key, command_spec.into())
                            }
                            None => ChildAction::Submit(command_spec.into()),
                        });
                        (Phase::Queued, "submitted".to_owned())
                    }
                    Err(error) => (Phase::Failed, error),
                }
            }
            // After a rejected start, the command still shows its previous exit, which must not
            // replace the rejection.
            Some(command_status) if !(has_exited && status.phase.is_terminal()) => {
                phase_and_reason(spec, command_status, should_run)
            }
            _ => (status.phase, status.reason.clone()),
        };

        if !must_wait_for_stop {
            status.handled_start_counter = Some(spec.start_counter);
        }
        if phase != status.phase {
            status.changed_ms = view.now.0;
        }
        status.phase = phase;
        status.reason = truncate_for_record(&reason);

        let placement = command_status
            .filter(|command_status| command_status.phase.is_active())
            .and_then(|command_status| command_status.gang.first());
        status.worker = placement.map(|placement| placement.worker.clone());
        status.command = command.map(|command| command.id);
        plan
    }
}

/// Derives a notebook's phase and reason from its command's status.
fn phase_and_reason(
    spec: &NotebookSpec,
    command_status: &JobStatus,
    should_run: bool,
) -> (Phase, String) {
    // The error message of the command's current attempt (its `generation`), for example from a
    // failed start script or from saving the files.
    let error = command_status.first_cause.as_ref().and_then(|failure| match &failure.cause {
        ExitCause::Code { message, .. }
            if failure.generation == command_status.generation
                && command_status.reason.contains(message.as_str()) =>
        {
            Some(message.clone()).filter(|message| !message.is_empty())
        }
        _ => None,
    });

    match (command_status.phase, error) {
        (Phase::Stopped | Phase::Failed, Some(error)) => (Phase::Failed, error),
        (Phase::Stopped | Phase::Failed, None) => {
            (command_status.phase, command_status.reason.clone())
        }
        (Phase::Succeeded, _) => match spec.idle_timeout() {
            Some(timeout) => (Phase::Stopped, format!("stopped after {timeout} without activity")),
            None => (Phase::Stopped, "stopped from within JupyterLab".to_owned()),
        },
        (phase, _) if phase == Phase::Stopping || !should_run => {
            (Phase::Stopping, "saving its files".to_owned())
        }
        (Phase::Queued, _) => (Phase::Queued, command_status.reason.clone()),
        _ if command_status.app.is_some() => (Phase::Running, "JupyterLab is ready".to_owned()),
        _ => (Phase::Starting, "preparing its files and packages".to_owned()),
    }
}

/// A lifecycle configuration: scripts that notebooks share. A notebook reads them at each start.
#[derive(Debug)]
pub struct LifecycleConfig;

/// The scripts of a lifecycle configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LifecycleSpec {
    /// The configuration's SageMaker name, which may contain capitals.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
    /// Runs at each start of a new notebook until it succeeds once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_create: Option<String>,
    /// Runs at every start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_start: Option<String>,
}

/// The status of a lifecycle configuration.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LifecycleStatus {
    /// When the configuration was last changed.
    pub changed_ms: u64,
}

impl Kind for LifecycleConfig {
    const NAME: &'static str = "lifecycle-config";
    const IS_RECONCILED: bool = false;
    type Spec = LifecycleSpec;
    type Status = LifecycleStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        record.status.changed_ms = view.now.0;
        let mut scripts = record.spec.on_create.iter().chain(&record.spec.on_start);
        scripts.try_for_each(|script| check_script(script)).map_err(Rejection::Invalid)
    }
}
