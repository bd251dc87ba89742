//! All record kinds. A record is a user-visible object, such as a job, model or endpoint; its kind
//! defines how it is validated and reconciled.
//!
//! # Adding a kind
//!
//! A kind needs at most four files, each registered with one line in a `kinds!` table:
//!
//! | file | contents | its table |
//! |---|---|---|
//! | here | a [`Kind`]: specification, status and reconciler | below |
//! | `frontends/cli/src/commands/` | the command that creates a record | `mod.rs` there |
//! | `frontends/console/src/` | the charts on its page | `lib.rs` there |
//! | `frontends/sagemaker/src/` | a `Resource`, and its operations' responses | `lib.rs` there |
//!
//! Only the first file is required. With it, `cluster get`, `tag`, `stop` and `delete` work, and
//! the console has a list and a page. The leader needs no change: a kind's special cases go in
//! [`KindHooks`]. Test the decisions with golden scripts in `tests/decisions/scripts`.

pub mod child;
pub mod demand;
mod hooks;
pub(crate) mod kind;
pub mod links;
pub mod options;
pub mod publish;
pub mod starter;
pub mod task;
pub(crate) mod view;

use api::records::RecordRef;

pub use hooks::KindHooks;
pub(crate) use hooks::{ActivitySignal, AdmittedRequest};
pub use kind::{AnyKind, ChildAction, Envelope, Kind, ListRow, ReconcilePlan, RecordOf};
pub use view::{Observation, ReconcileView};

/// Declares the modules, and lists their kinds.
macro_rules! kinds {
    ($(mod $module:ident: $($kind:ident),+;)*) => {
        $(pub mod $module;)*

        /// All kinds.
        pub static KINDS: &[&dyn AnyKind] = &[$($(&$module::$kind,)+)*];
    };
}

kinds! {
    // Workloads: the engine in `leader/` runs their processes.
    mod workload: Job, Replicas;
    mod command: Command;
    mod schedule: Schedule;
    // All others.
    mod trigger: Trigger, TriggerEvent;
    mod tuning: Tuning, TrialPage;
    mod pipeline: Pipeline, PipelineRun, PipelineCopy, CallbackResponseKind;
    mod run: ExternalRun;
    mod experiment: ExperimentKind;
    mod logged_model: LoggedModel;
    mod trial: Trial;
    mod artifact: Artifact;
    mod lineage: LineageEntity, Association;
    mod model: Model;
    mod model_group: ModelGroup;
    mod model_card: ModelCard;
    mod endpoint_config: EndpointConfig;
    mod endpoint: Endpoint;
    mod transform: Transform;
    mod labeling: Labeling;
    mod analysis: Analysis;
    mod monitor: Monitor, MonitorDefinition;
    mod optimization: Optimization;
    mod recommendation: Recommendation;
    mod alarm: Alarm;
    mod feature_group: FeatureGroup;
    mod flow: Flow;
    mod image: Image;
    mod function: Function;
    mod iam: IamRole, IamPolicy;
    mod notebook: Notebook, LifecycleConfig;
    mod backup: BackupSchedule;
    mod team: User, Project, ApiKey, Bucket, Roles, ClosedLocations, WorkerIdentity, Invitation;
}

/// Returns the kind with this name.
pub fn by_name(name: &str) -> Option<&'static dyn AnyKind> {
    KINDS.iter().copied().find(|kind| kind.name() == name)
}

/// Returns a kind's hooks, or no-op hooks for an unknown kind.
pub fn hooks_for(kind: &str) -> &'static KindHooks {
    by_name(kind).map_or(&KindHooks::NONE, |kind| kind.hooks())
}

/// Returns the hooks of a workload's parent.
pub fn parent_hooks(parent: Option<&RecordRef>) -> &'static KindHooks {
    parent.map_or(&KindHooks::NONE, |parent| hooks_for(&parent.kind))
}
