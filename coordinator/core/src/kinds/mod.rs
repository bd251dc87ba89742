//! The kinds of records. A new kind is a file here, its entry in [`KINDS`], and its golden scripts. Creating, changing,
//! tagging, stopping, deleting and listing work for it at once.

pub mod alarm;
pub mod analysis;
pub mod artifact;
pub mod child;
pub mod command;
pub mod demand;
pub mod endpoint;
pub mod endpoint_config;
pub mod experiment;
pub mod feature_group;
pub mod flow;
pub(crate) mod kind;
pub mod labeling;
pub mod links;
pub mod logged_model;
pub mod model;
pub mod model_group;
pub mod monitor;
pub mod notebook;
pub mod optimization;
pub mod options;
pub mod pipeline;
pub mod publish;
pub mod recommendation;
pub mod run;
pub mod schedule;
pub mod starter;
pub mod team;
pub mod transform;
pub mod trial;
pub mod trigger;
pub mod tuning;
pub(crate) mod view;
pub mod workload;

pub use kind::{Action, AnyKind, Envelope, Kind, Plan, RecordOf, Row};
pub use view::{Observation, View};

/// All kinds.
pub static KINDS: &[&dyn AnyKind] = &[
    // Workloads: the engine in `leader/` runs their processes.
    &workload::Job,
    &workload::Replicas,
    &command::Command,
    // All others.
    &schedule::Schedule,
    &trigger::Trigger,
    &trigger::Event,
    &tuning::Tuning,
    &tuning::Page,
    &pipeline::Pipeline,
    &pipeline::PipelineRun,
    &pipeline::PipelineCopy,
    &pipeline::PipelineAnswer,
    &run::Outside,
    &experiment::Experiments,
    &logged_model::LoggedModel,
    &trial::Trial,
    &artifact::Artifact,
    &model::Model,
    &model_group::ModelGroup,
    &endpoint_config::EndpointConfig,
    &endpoint::Endpoint,
    &transform::Transform,
    &labeling::Labeling,
    &analysis::Analysis,
    &monitor::Monitor,
    &monitor::MonitorDefinition,
    &optimization::Optimization,
    &recommendation::Recommendation,
    &alarm::Alarm,
    &feature_group::FeatureGroup,
    &flow::Flow,
    &notebook::Notebook,
    &notebook::Lifecycle,
    &team::User,
    &team::Project,
    &team::Key,
    &team::Bucket,
    &team::Roles,
];

/// The kind with this name.
pub fn named(name: &str) -> Option<&'static dyn AnyKind> {
    KINDS.iter().copied().find(|kind| kind.name() == name)
}
