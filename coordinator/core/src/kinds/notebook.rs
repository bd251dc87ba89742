//! Notebooks: JupyterLab (`python/cohort/notebook`) as an app.
//!
//! A notebook has one command for its whole life, because the user's files are that command's checkpoint folder. Each
//! start resumes it. Invariant: the command is deleted only with its notebook, and no other command takes its name.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::session::ExitCause;
use api::records::{Desired, JobStatus, Phase, Workload};
use api::resources::{Instance, TaskResources};
use api::spec::command::{CommandSpec, KIND_COMMAND, SourceId};
use api::units::Span;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::hooks::{Activity, Hooks};
use super::kind::{Action, Kind, Plan, RecordOf, Row};
use super::view::View;
use crate::decision::Refusal;
use crate::text::clip;
use crate::transaction::RecordKey;

/// The default time without activity after which a notebook stops.
const IDLE: Span = Span::seconds(3600);
/// Each script is passed in an environment variable, which Linux limits to 128 KiB.
const SCRIPT_BYTES_MAX: usize = 64 << 10;

/// The record kind for notebooks: JupyterLab with a persistent folder.
#[derive(Debug)]
pub struct Notebook;

/// How a notebook runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NotebookSpec {
    /// A counter: changing it starts the notebook if it is not running. Changing only other fields
    /// does not.
    pub starts: u64,
    /// The required resources.
    pub resources: TaskResources,
    /// The preferred instance type.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<Instance>,
    /// The idle timeout. `None` means one hour, and 0 means never.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle: Option<Span>,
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
    /// The notebook's phase: running while JupyterLab responds, and never succeeded.
    pub phase: Phase,
    /// Why the notebook is in this phase.
    pub reason: String,
    /// The last [`NotebookSpec::starts`] that was dealt with.
    pub starts: Option<u64>,
    /// The id of the notebook's command.
    pub command: Option<Name>,
    /// The worker that runs the command.
    pub worker: Option<Name>,
    /// When the phase or specification last changed.
    pub changed_ms: u64,
}

impl NotebookSpec {
    /// Returns the idle timeout, or `None` if it is disabled.
    pub fn idle(&self) -> Option<Span> {
        Some(self.idle.unwrap_or(IDLE)).filter(|time| !time.0.is_zero())
    }

    fn scripts(&self, view: &View<'_>) -> Result<LifecycleSpec, String> {
        let Some(name) = &self.lifecycle else { return Ok(LifecycleSpec::default()) };
        let found = view.get::<RecordOf<Lifecycle>>(Lifecycle::NAME, name.as_str());
        found
            .map(|found| found.spec)
            .ok_or_else(|| format!("its lifecycle configuration `{name}` does not exist"))
    }

    fn command(&self, name: &Name, view: &View<'_>) -> Result<CommandSpec, String> {
        let LifecycleSpec { on_create, on_start, .. } = self.scripts(view)?;
        let scripts = [
            ("COHORT_ON_CREATE", on_create),
            ("COHORT_ON_START", on_start),
            ("COHORT_START_SCRIPT", self.start_script.clone()),
        ];
        let scripts = scripts.into_iter().filter_map(|(name, text)| Some((name.to_owned(), text?)));
        let idle = self.idle().map(|time| format!("--idle-seconds={}", time.0.as_secs_f64()));

        Ok(CommandSpec {
            app: true,
            checkpoints: self.files.clone(),
            resources: self.resources.clone(),
            instance: self.instance.clone(),
            environment: self.environment.clone().into_iter().chain(scripts).collect(),
            secrets: self.secrets.clone(),
            note: self.note.clone(),
            ..CommandSpec::of_module(name.clone(), "notebook", idle)
        })
    }
}

fn check_script(script: &str) -> Result<(), String> {
    if script.len() > SCRIPT_BYTES_MAX {
        let bytes = script.len();
        return Err(format!("a script has {bytes} bytes, expected at most {SCRIPT_BYTES_MAX}"));
    }
    if script.contains('\0') {
        return Err("a script contains zero bytes: save it as UTF-8".into());
    }
    Ok(())
}

impl Kind for Notebook {
    const NAME: &'static str = "notebook";
    const COLUMNS: &'static [&'static str] =
        &["worker", "cpus", "memory", "gpus", "instance", "lifecycle"];
    const FIRST: [&'static str; 2] = [
        "A notebook is JupyterLab on a worker. Its files are kept when it stops.",
        "cluster notebook\ncluster notebook NAME --gpus 1",
    ];
    const HOOKS: &'static Hooks = &Hooks {
        keeps_command: true,
        // See `python/cohort/notebook/idle.py`.
        activity: Some(Activity::IdleSince("idle_since")),
        ..Hooks::NONE
    };
    type Spec = NotebookSpec;
    type Status = NotebookStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        let (name, spec) = (&record.name, &record.spec);
        let invalid = |problem: String| Refusal::Invalid(format!("notebook `{name}`: {problem}"));
        spec.resources.validate().map_err(|error| invalid(error.to_string()))?;
        spec.start_script.as_deref().map_or(Ok(()), check_script).map_err(invalid)?;
        if former.is_none_or(|former| former.spec.lifecycle != spec.lifecycle) {
            spec.scripts(view).map_err(invalid)?;
        }

        if let Some(former) = former
            && matches!(former.status.phase, Phase::Queued | Phase::Starting | Phase::Running)
            && former.spec != (NotebookSpec { starts: former.spec.starts, ..spec.clone() })
        {
            return Err(Refusal::Conflict(format!(
                "notebook `{name}` is {} with other settings: `cluster stop {name}` first, which keeps its files",
                former.status.phase
            )));
        }

        record.status.changed_ms = view.now.0;
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let (spec, status) = (&record.spec, &record.status);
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
        Row::new(status.phase, &status.reason, record.created_ms, ended_ms).with(columns)
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        record.spec.files.iter().cloned().collect()
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let (spec, status, mut plan) = (&record.spec, &mut record.status, Plan::default());
        let command = view.children::<Workload<CommandSpec>>(KIND_COMMAND).pop();
        let of = command.as_ref().map(|command| &command.status);
        let is_wanted = record.desired == Desired::Running;
        let is_asked = is_wanted && status.starts != Some(spec.starts);
        let is_over = of.is_none_or(|of| of.phase.is_terminal());
        let must_wait = is_asked && of.is_some_and(|of| of.phase == Phase::Stopping);

        let (phase, reason) = match of {
            _ if must_wait => (Phase::Queued, "waiting until it has stopped".to_owned()),
            _ if is_asked && is_over => {
                match view.refusal.clone().map_or_else(|| spec.command(&record.name, view), Err) {
                    Ok(new) => {
                        plan.actions.push(match &command {
                            Some(command) => {
                                let key = RecordKey::new(KIND_COMMAND, command.id.as_str());
                                Action::Resume(key, new.into())
                            }
                            None => Action::Submit(new.into()),
                        });
                        (Phase::Queued, "submitted".to_owned())
                    }
                    Err(why) => (Phase::Failed, why),
                }
            }
            // After a refused start, the command still shows its previous exit, which must not
            // replace the refusal.
            Some(of) if !(is_over && status.phase.is_terminal()) => state(spec, of, is_wanted),
            _ => (status.phase, status.reason.clone()),
        };

        if !must_wait {
            status.starts = Some(spec.starts);
        }
        if phase != status.phase {
            status.changed_ms = view.now.0;
        }
        (status.phase, status.reason) = (phase, clip(&reason));

        let place = of.filter(|of| of.phase.is_active()).and_then(|of| of.gang.first());
        status.worker = place.map(|place| place.worker.clone());
        status.command = command.map(|command| command.id);
        plan
    }
}

/// Derives a notebook's phase and reason from its command's status.
fn state(spec: &NotebookSpec, of: &JobStatus, is_wanted: bool) -> (Phase, String) {
    // For example, a start script failed or files could not be saved.
    let error = of.first_cause.as_ref().and_then(|failure| match &failure.cause {
        ExitCause::Code { message, .. }
            if failure.generation == of.generation && of.reason.contains(message.as_str()) =>
        {
            Some(message.clone()).filter(|message| !message.is_empty())
        }
        _ => None,
    });

    match (of.phase, error) {
        (Phase::Stopped | Phase::Failed, Some(error)) => (Phase::Failed, error),
        (Phase::Stopped | Phase::Failed, None) => (of.phase, of.reason.clone()),
        (Phase::Succeeded, _) => match spec.idle() {
            Some(time) => (Phase::Stopped, format!("stopped after {time} without activity")),
            None => (Phase::Stopped, "stopped from within JupyterLab".to_owned()),
        },
        (phase, _) if phase == Phase::Stopping || !is_wanted => {
            (Phase::Stopping, "saving its files".to_owned())
        }
        (Phase::Queued, _) => (Phase::Queued, of.reason.clone()),
        _ if of.app.is_some() => (Phase::Running, "JupyterLab is ready".to_owned()),
        _ => (Phase::Starting, "preparing its files and packages".to_owned()),
    }
}

/// A lifecycle configuration: scripts that notebooks share. A notebook reads them at each start.
#[derive(Debug)]
pub struct Lifecycle;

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

impl Kind for Lifecycle {
    const NAME: &'static str = "lifecycle-config";
    const IS_ACTIVE: bool = false;
    type Spec = LifecycleSpec;
    type Status = LifecycleStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        record.status.changed_ms = view.now.0;
        let mut scripts = record.spec.on_create.iter().chain(&record.spec.on_start);
        scripts.try_for_each(|script| check_script(script)).map_err(Refusal::Invalid)
    }
}
