//! The spec and status of an endpoint. A *change* is an update of its variants that is in progress,
//! and a *shadow* is a variant that only receives copies of requests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use api::ids::{ModelId, Name};
use api::records::{Phase, Record, ReplicasSpec};
use api::resources::InstanceType;
use api::spec::serving::ServingOptions;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::errors::RequestCounts;
use super::scaling::{ReplicaCount, ScalingConfig, ScalingState, TargetPolicy};
use super::strategy::RolloutStrategy;

/// The variant name that `cluster deploy` uses for a new endpoint, as SageMaker's SDK does.
const DEFAULT_VARIANT_NAME: &str = "AllTraffic";

/// An endpoint. Its id is its name.
pub type EndpointRecord = Record<EndpointSpec, EndpointStatus>;

/// The requested configuration of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointSpec {
    /// The endpoint's name in the SageMaker API, which may contain capitals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
    /// The variants to serve. Modifying this field starts a change.
    #[serde(default)]
    pub deployment: Deployment,
    /// The autoscaling settings, keyed by variant name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub scaling: BTreeMap<String, ScalingConfig>,
    /// Set if the endpoint is a SageMaker inference component: a model hosted under another
    /// endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub component: Option<ComponentSpec>,
    /// An edit to apply to the existing spec. Appears only in requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edit: Option<EndpointEdit>,
    /// Whether a model that failed its quality check may be deployed. Appears only in requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_failed_check: bool,
}

/// The variants that a user has asked for.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Deployment {
    /// A counter. Changing it retries the same variants.
    pub number: u64,
    /// The endpoint configuration that the variants come from.
    pub config: Option<String>,
    /// The variants.
    pub variants: Vec<VariantSpec>,
    /// Variants for inference components, used instead of `variants`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<ComponentPool>,
    /// The change fails unless all replicas are ready within this time. With `None`, the change
    /// waits indefinitely, and completes when all replicas that could be placed on a worker are
    /// ready.
    pub limit_seconds: Option<u64>,
    /// A variant that gets copies of requests. Its share is its weight divided by the sum of the others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shadow: Option<VariantSpec>,
    /// How traffic shifts to the new variants. With `None`, the replicas are replaced one by one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strategy: Option<RolloutStrategy>,
    /// The minimum and maximum replicas of autoscaled variants, keyed by variant name. Appears only
    /// in requests.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<String, (u32, u32)>,
}

/// A variant for inference components, which has no model and starts no replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ComponentPool {
    /// The name by which components select the pool.
    pub name: String,
    /// The requested number of instances.
    pub instances: u32,
    /// The instance type, which bounds the resources that one copy of a component can request.
    pub instance: Option<InstanceType>,
    /// Further instance types. A copy may request what any of them has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback_instances: Vec<InstanceType>,
    /// The time within which a copy must be ready, unless its component sets one.
    pub ping_seconds: Option<u64>,
    /// Whether all components in the pool are cut off from the network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub network_isolation: bool,
}

/// The settings of an endpoint that is an inference component.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ComponentSpec {
    /// The id of the host endpoint.
    pub host: String,
    /// The `CreateInferenceComponent` request, updated with the latest `Specification`.
    pub request: Value,
}

/// A model, and its share of the requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VariantSpec {
    /// The name by which callers can select the variant.
    pub name: String,
    /// The model. Without a version, the newest is used.
    pub model: ModelId,
    /// Number of replicas.
    #[serde(default = "one")]
    pub replicas: u32,
    /// The traffic weight. The variant's share is its weight divided by the sum of all weights.
    #[serde(default = "one")]
    pub weight: f64,
    /// The address on which a replica listens. Port 0 picks any free port.
    #[serde(default = "any_address")]
    pub listen: SocketAddr,
    /// The preferred instance type of each replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceType>,
    /// The time within which the program of a replica must be ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ping_seconds: Option<u64>,
    /// The GPUs that each replica needs. By default, the instance type or the model's program
    /// decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpus: Option<u32>,
    /// The serving options.
    #[serde(default, skip_serializing_if = "ServingOptions::is_default")]
    pub serving: ServingOptions,
}

fn one<T: From<u8>>() -> T {
    1.into()
}

fn any_address() -> SocketAddr {
    ([0, 0, 0, 0], 0).into()
}

impl VariantSpec {
    /// Creates a variant with one replica on any machine.
    pub fn new(name: &str, model: ModelId) -> Self {
        let name = name.to_owned();
        let listen = any_address();
        let (instance, ping_seconds, gpus, serving) = Default::default();
        Self {
            name,
            model,
            replicas: 1,
            weight: 1.0,
            listen,
            instance,
            ping_seconds,
            gpus,
            serving,
        }
    }

    /// Returns whether both lists send requests to the same set of models.
    pub(super) fn have_same_models(left: &[Self], right: &[Self]) -> bool {
        fn models(variants: &[VariantSpec]) -> BTreeSet<&ModelId> {
            variants
                .iter()
                .filter(|variant| variant.weight > 0.0)
                .map(|variant| &variant.model)
                .collect()
        }
        models(left) == models(right)
    }

    /// Builds the spec of the workload that serves this variant.
    pub fn to_replicas_spec(&self, name: &Name) -> ReplicasSpec {
        let Self { name: variant, model, replicas, listen, instance, ping_seconds, gpus, .. } =
            self.clone();
        let name = name.clone();
        let variant = Some(variant);
        let replicas = Some(replicas);
        let serving = self.serving.clone();
        ReplicasSpec {
            name,
            model,
            listen,
            replicas,
            variant,
            instance,
            ping_seconds,
            gpus,
            serving,
        }
    }
}

/// The observed state of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointStatus {
    /// The phase: starting, running (including during a change), stopping or failed.
    pub phase: Phase,
    /// The reason for the phase.
    pub reason: String,
    /// The variants that receive requests. A failed change rolls back to them.
    pub variants: Vec<Variant>,
    /// The endpoint configuration that the variants come from.
    pub config: Option<String>,
    /// The change in progress.
    pub change: Option<DeploymentChange>,
    /// When the traffic split last changed. Set only while some coordinators may still use the old
    /// routes.
    pub switched_ms: Option<u64>,
    /// The replaced workloads that coordinators with old routes still send requests to.
    #[serde(rename = "replaced")]
    pub replaced_workloads: Vec<Name>,
    /// Why the last change or a variant has failed.
    pub failure: Option<String>,
    /// One warning for each of the endpoint's models that failed its quality check.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// When a change last began or ended.
    pub modified_ms: u64,
    /// Past deployments with other models, oldest first. A rollback removes the last one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "earlier")]
    pub history: Vec<PastDeployment>,
    /// The variant that gets copies of requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shadow: Option<Variant>,
    /// Since when the shadow's responses have been compared with those of the current models.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "compared_ms")]
    pub shadow_since_ms: Option<u64>,
    /// The most recently requested rollout strategy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strategy: Option<RolloutStrategy>,
    /// The roles that the endpoint's workloads have had, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<WorkloadRole>,
    /// For an inference component, the number of the host's deployment whose network isolation it
    /// last tried to adopt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub followed_host_deployment: Option<u64>,
}

/// Variants that were replaced.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PastDeployment {
    /// The variants.
    pub variants: Vec<VariantSpec>,
    /// The endpoint configuration that they came from.
    pub config: Option<String>,
    /// When they were replaced.
    pub until_ms: u64,
}

/// An update of the variants that is in progress.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DeploymentChange {
    /// The variants that will replace the current ones.
    pub variants: Vec<Variant>,
    /// When the change started. `None` if it was migrated from an earlier release.
    #[serde(rename = "begun_ms")]
    pub started_ms: Option<u64>,
    /// Whether the change waits for ready replicas. False if only the weights change.
    #[serde(rename = "is_checked")]
    pub waits_for_replicas: bool,
    /// For a rollback, the index of its target in the endpoint's `history`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "returns_to")]
    pub rollback_index: Option<usize>,
    /// The shadow that the endpoint will have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shadow: Option<Variant>,
    /// Set if the new variants have their own workloads, and traffic shifts to them gradually.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<Rollout>,
}

/// A variant and its replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Variant {
    /// The spec, with the resolved model version and the replica count that the autoscaler chose.
    pub spec: VariantSpec,
    /// The name of the replicas' workload: the endpoint's name, or `NAME--2` and so on.
    pub workload: Name,
    /// The state of that workload.
    pub state: VariantState,
    /// The autoscaler's state.
    #[serde(default)]
    #[serde(rename = "trend")]
    pub scaling_state: ScalingState,
    /// The reduced replica count during a rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "part")]
    pub rollout_replicas: Option<u32>,
}

/// The state of a variant's workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VariantState {
    /// The workload has yet to be submitted.
    #[serde(rename = "wanted")]
    Pending,
    /// The workload has the variant's spec.
    Submitted,
    /// The workload has failed permanently. Only the next change restarts it.
    Failed,
}

impl Variant {
    pub(super) fn new(spec: VariantSpec, workload: Name, state: VariantState) -> Self {
        Self {
            spec,
            workload,
            state,
            scaling_state: ScalingState::default(),
            rollout_replicas: None,
        }
    }

    /// Returns the number of replicas that the variant should have now.
    pub fn target_replicas(&self) -> u32 {
        self.rollout_replicas.unwrap_or(self.spec.replicas)
    }

    /// Returns the spec of the variant's workload.
    pub fn replicas_spec(&self) -> ReplicasSpec {
        ReplicasSpec {
            replicas: Some(self.target_replicas()),
            ..self.spec.to_replicas_spec(&self.workload)
        }
    }

    /// Returns what a coordinator needs for routing: the variant's name, workload and weight.
    pub(super) fn route(&self) -> (&str, &Name, f64) {
        (&self.spec.name, &self.workload, self.spec.weight)
    }
}

impl EndpointStatus {
    /// Returns whether a change is in progress.
    pub fn is_changing(&self) -> bool {
        self.change.is_some() || self.switched_ms.is_some()
    }

    /// Returns the current variants, the change's variants, the current shadow and the change's
    /// shadow, in that order.
    pub fn all_variants(&self) -> impl Iterator<Item = &Variant> {
        let next_variants = self.change.iter().flat_map(|change| &change.variants);
        let shadows = self.shadow.iter().chain(self.change.iter().flat_map(|it| &it.shadow));
        self.variants.iter().chain(next_variants).chain(shadows)
    }

    /// Returns the variants that the endpoint will have if nothing fails.
    pub fn newest_variants(&self) -> &[Variant] {
        self.change.as_ref().map_or(&self.variants, |change| &change.variants)
    }

    /// Returns the variants whose models need approval. A model that already receives requests or
    /// copies may continue, even with different replicas or weights.
    pub(super) fn variants_needing_approval<'a>(
        &self,
        variants: impl Iterator<Item = &'a VariantSpec>,
        shadow: Option<&'a VariantSpec>,
    ) -> Vec<&'a VariantSpec> {
        let current_shadow = self.shadow.as_ref().filter(|it| it.state != VariantState::Failed);
        let shadow = shadow
            .filter(|it| current_shadow.is_none_or(|existing| existing.spec.model != it.model));
        variants.chain(shadow).filter(|it| self.introduces_model(it)).collect()
    }

    /// Returns whether a variant would send requests to a model that receives none so far.
    fn introduces_model(&self, variant: &VariantSpec) -> bool {
        let mut serving_variants =
            self.variants.iter().filter(|it| it.state != VariantState::Failed);
        !serving_variants.any(|Variant { spec, .. }| {
            spec.model == variant.model && (spec.weight > 0.0 || variant.weight <= 0.0)
        })
    }

    /// Returns whether the endpoint serves this model version, waits for it, or may fall back to
    /// it.
    pub fn uses_model(&self, model: &ModelId) -> bool {
        self.all_variants().any(|variant| variant.spec.model == *model)
    }

    /// Returns the current variant with this name.
    pub fn variant(&self, name: &str) -> Option<&Variant> {
        self.variants.iter().find(|variant| variant.spec.name == name)
    }

    /// Returns the variants that requests are routed to. Requests to a new endpoint wait for its
    /// first replicas.
    pub fn routed_variants(&self) -> &[Variant] {
        if self.variants.is_empty() { self.newest_variants() } else { &self.variants }
    }
}

impl EndpointSpec {
    /// Starts a new deployment, initialized with the endpoint's existing variants, and returns it
    /// for editing.
    pub fn next_deployment(&mut self, status: &EndpointStatus) -> &mut Deployment {
        // Drop the scaling settings of removed variants, so that a later variant with the same name
        // does not inherit them.
        self.scaling
            .retain(|name, _| status.all_variants().any(|existing| existing.spec.name == *name));

        let next = &mut self.deployment;
        next.number += 1;
        next.strategy = None;
        // A failed shadow must not make the next change fail.
        let shadow = status.shadow.as_ref().filter(|it| it.state != VariantState::Failed);
        next.shadow = shadow.map(|shadow| shadow.spec.clone());

        // During a rollout, start from the current variants. Starting from the new ones would give
        // them all requests as a side effect.
        let keeps_current = status.change.is_none() || status.rollout().is_some();
        let base_variants = if keeps_current { &status.variants } else { status.newest_variants() };
        if !base_variants.is_empty() {
            next.variants = base_variants.iter().map(|variant| variant.spec.clone()).collect();
        }
        if keeps_current {
            next.config.clone_from(&status.config);
        }
        next
    }

    /// Replaces the deployment. A variant that switches to or from serverless loses its scaling
    /// rules, whose meaning would change.
    pub fn replace(&mut self, status: &EndpointStatus, deployment: Deployment) -> &mut Deployment {
        let is_serverless = |it: &VariantSpec| it.serving.serverless.is_some();
        for variant in &deployment.variants {
            let existing = status.variant(&variant.name);
            if existing.is_some_and(|it| is_serverless(&it.spec) != is_serverless(variant)) {
                self.scaling.remove(&variant.name);
            }
        }

        let next = self.next_deployment(status);
        *next = Deployment { number: next.number, ..deployment };
        next
    }

    /// Sets the model of the first variant, as `cluster deploy` does. A fixed number of `replicas`
    /// disables its autoscaling.
    pub fn deploy(
        &mut self,
        status: &EndpointStatus,
        model: ModelId,
        listen: Option<SocketAddr>,
        replicas: Option<ReplicaCount>,
    ) {
        let next = self.next_deployment(status);
        next.limit_seconds = None;
        if next.variants.is_empty() {
            next.variants.push(VariantSpec::new(DEFAULT_VARIANT_NAME, model.clone()));
        }

        let primary = &mut next.variants[0];
        (primary.model, primary.listen) = (model, listen.unwrap_or(primary.listen));
        if let Some(ReplicaCount::Fixed(count)) = replicas {
            primary.replicas = count.get();
            primary.serving.serverless = None;
            let name = primary.name.clone();
            self.scaling.remove(&name);
        }
    }
}

/// The role of a workload from a given time onwards, used to select metrics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadRole {
    /// The workload's name.
    pub workload: Name,
    /// When the workload took this role.
    pub from_ms: u64,
    /// The endpoint configuration that the workload serves.
    pub config: Option<String>,
    /// Whether the workload only receives copies of requests.
    pub is_shadow: bool,
}

/// The progress of a gradual traffic shift.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rollout {
    /// The requested strategy.
    pub strategy: RolloutStrategy,
    /// The current step, starting at 1.
    pub step: u32,
    /// The number of steps.
    pub steps: u32,
    /// The share of the requests that the new variants get now, from 0 to 1.
    pub share: f64,
    /// When the step began.
    pub since_ms: u64,
    /// When the step's bake time (its monitoring period) ends. `None` while its replicas are
    /// starting.
    #[serde(rename = "baked_ms")]
    pub bake_until_ms: Option<u64>,
    /// The request counts of the current variants.
    #[serde(rename = "old")]
    pub old_counts: RequestCounts,
    /// The request counts of the new variants.
    #[serde(rename = "new")]
    pub new_counts: RequestCounts,
    /// The time up to which requests have been counted.
    #[serde(rename = "counted_ms")]
    pub counted_until_ms: u64,
}

/// An edit of an endpoint. `Deploy` and `Replace` create the endpoint if it does not exist.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum EndpointEdit {
    /// Deploys a model as the first variant.
    Deploy {
        /// `NAME`, `NAME:VERSION` or `NAME@ALIAS`.
        model: String,
        /// The address on which replicas listen. `None` leaves it unchanged.
        listen: Option<SocketAddr>,
        /// The replica count, where a range enables autoscaling. `None` leaves it unchanged.
        replicas: Option<ReplicaCount>,
        /// With a replica range, the target requests per minute for each replica.
        target_requests: Option<u32>,
        /// With a replica range, the targets for other metrics.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        targets: Vec<TargetPolicy>,
        /// The GPUs that each replica needs. `None` leaves them unchanged.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        gpus: Option<u32>,
        /// A JSON merge patch (RFC 7396) for the serving options. `capture.first_uri` becomes the
        /// `uri` if capture is not enabled yet.
        #[serde(default, skip_serializing_if = "Map::is_empty")]
        serving: Map<String, Value>,
        /// How the model is tried first. With `None`, the replicas are replaced one by one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "caution")]
        trial_mode: Option<TrialMode>,
    },
    /// Replaces all variants.
    Replace(Deployment),
    /// Cancels an update in progress, or else restores the most recent past models that can still
    /// be deployed.
    Rollback,
    /// Removes the shadow.
    EndShadow,
}

/// How a model is tried before it gets all requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TrialMode {
    /// Traffic shifts to the model step by step.
    Rollout(RolloutStrategy),
    /// The model becomes the shadow, and receives copies of this percentage of requests.
    Shadow(u32),
}
