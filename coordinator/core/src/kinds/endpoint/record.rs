//! What the record of an endpoint contains.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use api::ids::{ModelId, Name};
use api::records::{Phase, Record, ReplicasSpec};
use api::resources::Instance;
use api::spec::serving::Serving;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::errors::Tally;
use super::scaling::{Count, Policy, Scaling, Trend};
use super::strategy::Strategy;

/// The name of the variant of a new endpoint of `cluster deploy`. SageMaker's SDK uses the same.
const FIRST_VARIANT: &str = "AllTraffic";

/// An endpoint. Its id is its name.
pub type EndpointRecord = Record<EndpointSpec, EndpointStatus>;

/// What users ask of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointSpec {
    /// Its name as SageMaker's API shows it, which can have capitals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
    /// What it is to serve. Each other value begins a change.
    #[serde(default)]
    pub deployment: Deployment,
    /// How variants are scaled, by their names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub scaling: BTreeMap<String, Scaling>,
    /// If it is an inference component.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub component: Option<Component>,
    /// Only in a request: it keeps the specification, and changes this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edit: Option<Edit>,
}

/// The variants that a user has asked for.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Deployment {
    /// With another number, the same variants are tried again.
    pub number: u64,
    /// The endpoint configuration that they come from.
    pub config: Option<String>,
    /// The variants.
    pub variants: Vec<VariantSpec>,
    /// Instead of them: variants for inference components.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<Pool>,
    /// The change fails unless all replicas are ready within this time. Without it, the change waits for as long as it
    /// takes, and is complete when the replicas that have found a slot are ready.
    pub limit_seconds: Option<u64>,
    /// A variant that gets copies of requests. Its share is its weight divided by the sum of the others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shadow: Option<VariantSpec>,
    /// How the requests move to the variants; absent: the replicas are exchanged one by one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strategy: Option<Strategy>,
    /// Only in a request: the fewest and most replicas of variants that follow their load, by their names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<String, (u32, u32)>,
}

/// A variant without a model. It starts nothing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pool {
    /// Components choose it by this name.
    pub name: String,
    /// The number of instances that was asked for.
    pub instances: u32,
    /// A copy of a component can ask for at most this machine.
    pub instance: Option<Instance>,
    /// The time within which a copy must be ready, unless its component sets one.
    pub ping_seconds: Option<u64>,
}

/// What makes an endpoint a component.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Component {
    /// The id of its host.
    pub host: String,
    /// The request `CreateInferenceComponent`, with the last `Specification` that was asked for.
    pub request: Value,
}

/// A model, and its share of the requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VariantSpec {
    /// Callers can choose it by this name.
    pub name: String,
    /// The model; without a version: the newest one.
    pub model: ModelId,
    /// Number of replicas.
    #[serde(default = "one")]
    pub replicas: u32,
    /// Its share is its weight divided by the sum of all.
    #[serde(default = "one")]
    pub weight: f64,
    /// Address on which a replica listens; port 0: any free port.
    #[serde(default = "any_address")]
    pub listen: SocketAddr,
    /// The machine that each replica would like.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<Instance>,
    /// The time within which the program of a replica must be ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ping_seconds: Option<u64>,
    /// The GPUs that each replica needs; absent: as the instance type or the model's program says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpus: Option<u32>,
    /// How its replicas serve.
    #[serde(default, skip_serializing_if = "Serving::is_plain")]
    pub serving: Serving,
}

fn one<T: From<u8>>() -> T {
    1.into()
}

fn any_address() -> SocketAddr {
    ([0, 0, 0, 0], 0).into()
}

impl VariantSpec {
    /// One replica on any machine.
    pub fn new(name: &str, model: ModelId) -> Self {
        let (name, listen) = (name.to_owned(), any_address());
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

    /// Whether the same models get requests.
    pub(super) fn have_same_models(these: &[Self], those: &[Self]) -> bool {
        fn models(all: &[VariantSpec]) -> BTreeSet<&ModelId> {
            all.iter().filter(|one| one.weight > 0.0).map(|one| &one.model).collect()
        }
        models(these) == models(those)
    }

    /// The specification of a workload that serves it.
    pub fn workload(&self, name: &Name) -> ReplicasSpec {
        let Self { name: variant, model, replicas, listen, instance, ping_seconds, gpus, .. } =
            self.clone();
        let (name, variant, replicas) = (name.clone(), Some(variant), Some(replicas));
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

/// What has become of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointStatus {
    /// Starting, running (also while it changes), stopping or failed.
    pub phase: Phase,
    /// Why.
    pub reason: String,
    /// The variants that get the requests, and to which it returns if a change fails.
    pub variants: Vec<Variant>,
    /// The endpoint configuration that they come from.
    pub config: Option<String>,
    /// The change that is under way.
    pub change: Option<Change>,
    /// When the shares of the variants have changed, while some coordinators may not know that yet.
    pub switched_ms: Option<u64>,
    /// The workloads that those coordinators still send requests to.
    pub replaced: Vec<Name>,
    /// Why the last change or a variant has failed.
    pub failure: Option<String>,
    /// When a change last began or ended.
    pub modified_ms: u64,
    /// What it has served with other models, the oldest first. A rollback takes the last one away.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Earlier>,
    /// The variant that gets copies of requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shadow: Option<Variant>,
    /// Since when its answers are compared with those of the present models.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compared_ms: Option<u64>,
    /// The last strategy that was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strategy: Option<Strategy>,
    /// What its workloads stood for, the oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<Role>,
}

/// Variants that were replaced.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Earlier {
    /// The variants.
    pub variants: Vec<VariantSpec>,
    /// The endpoint configuration that they came from.
    pub config: Option<String>,
    /// When they were replaced.
    pub until_ms: u64,
}

/// A change of the variants.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Change {
    /// The variants that will replace the present ones.
    pub variants: Vec<Variant>,
    /// When it began; absent: before the upgrade from an earlier release.
    pub begun_ms: Option<u64>,
    /// False if only the weights change, so that it need not wait for replicas.
    pub is_checked: bool,
    /// For a rollback: its place among the earlier variants.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returns_to: Option<usize>,
    /// The shadow that it will have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shadow: Option<Variant>,
    /// If the new variants have workloads of their own, and get the requests step by step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<Rollout>,
}

/// A variant and its replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Variant {
    /// With the version of its model, and the number of replicas that the autoscaler has chosen.
    pub spec: VariantSpec,
    /// The name of the workload with its replicas: that of the endpoint, or `NAME--2` and so on.
    pub workload: Name,
    /// What has become of this workload.
    pub state: VariantState,
    /// What the autoscaler remembers.
    #[serde(default)]
    pub trend: Trend,
    /// During a rollout, it has only so many of its replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<u32>,
}

/// What has become of the workload of a variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VariantState {
    /// It is to be submitted.
    Wanted,
    /// It has the specification of the variant.
    Submitted,
    /// It has failed for good. Only the next change starts it again.
    Failed,
}

impl Variant {
    pub(super) fn new(spec: VariantSpec, workload: Name, state: VariantState) -> Self {
        Self { spec, workload, state, trend: Trend::default(), part: None }
    }

    /// The number of replicas that it is to have now.
    pub fn count(&self) -> u32 {
        self.part.unwrap_or(self.spec.replicas)
    }

    /// The specification of its workload.
    pub fn replicas(&self) -> ReplicasSpec {
        ReplicasSpec { replicas: Some(self.count()), ..self.spec.workload(&self.workload) }
    }

    /// What a coordinator must know to send requests to it.
    pub(super) fn route(&self) -> (&str, &Name, f64) {
        (&self.spec.name, &self.workload, self.spec.weight)
    }
}

impl EndpointStatus {
    /// Whether a change is under way.
    pub fn is_changing(&self) -> bool {
        self.change.is_some() || self.switched_ms.is_some()
    }

    /// The present variants, then those of the change, and then the shadows of both.
    pub fn all_variants(&self) -> impl Iterator<Item = &Variant> {
        let next = self.change.iter().flat_map(|change| &change.variants);
        let shadows = self.shadow.iter().chain(self.change.iter().flat_map(|it| &it.shadow));
        self.variants.iter().chain(next).chain(shadows)
    }

    /// The variants that it will have if nothing fails.
    pub fn newest_variants(&self) -> &[Variant] {
        self.change.as_ref().map_or(&self.variants, |change| &change.variants)
    }

    /// Those that need an approval. A model that gets requests or copies already may go on, with other replicas or weights.
    pub(super) fn newcomers<'a>(
        &self,
        variants: impl Iterator<Item = &'a VariantSpec>,
        shadow: Option<&'a VariantSpec>,
    ) -> Vec<&'a VariantSpec> {
        let known = self.shadow.as_ref().filter(|it| it.state != VariantState::Failed);
        let shadow = shadow.filter(|it| known.is_none_or(|known| known.spec.model != it.model));
        variants.chain(shadow).filter(|it| self.is_new(it)).collect()
    }

    /// Whether a variant would give requests to a model that gets none so far.
    fn is_new(&self, variant: &VariantSpec) -> bool {
        let mut serving = self.variants.iter().filter(|it| it.state != VariantState::Failed);
        !serving.any(|Variant { spec, .. }| {
            spec.model == variant.model && (spec.weight > 0.0 || variant.weight <= 0.0)
        })
    }

    /// Whether it serves a version of a model, waits for it, or may return to it.
    pub fn uses(&self, model: &ModelId) -> bool {
        self.all_variants().any(|variant| variant.spec.model == *model)
    }

    /// The present variant with this name.
    pub fn variant(&self, name: &str) -> Option<&Variant> {
        self.variants.iter().find(|variant| variant.spec.name == name)
    }

    /// The variants that requests go to. Those of a new endpoint wait for its first replicas.
    pub fn routes(&self) -> &[Variant] {
        if self.variants.is_empty() { self.newest_variants() } else { &self.variants }
    }
}

impl EndpointSpec {
    /// Asks for a change, which is at first one to the variants that the endpoint has.
    pub fn next_deployment(&mut self, status: &EndpointStatus) -> &mut Deployment {
        // A later variant of the same name must not inherit it.
        self.scaling.retain(|name, _| status.all_variants().any(|known| known.spec.name == *name));
        let next = &mut self.deployment;
        (next.number, next.strategy) = (next.number + 1, None);
        // One that has failed must not make the next change fail.
        let shadow = status.shadow.as_ref().filter(|it| it.state != VariantState::Failed);
        next.shadow = shadow.map(|shadow| shadow.spec.clone());
        // Variants that are on trial must not get all requests as a side effect.
        let is_settled = status.change.is_none() || status.rollout().is_some();
        let known = if is_settled { &status.variants } else { status.newest_variants() };
        if !known.is_empty() {
            next.variants = known.iter().map(|variant| variant.spec.clone()).collect();
        }
        if is_settled {
            next.config.clone_from(&status.config);
        }
        next
    }

    /// Asks for other variants. One that becomes serverless or ceases to be loses its rules, which were about something else.
    pub fn replace(&mut self, status: &EndpointStatus, wanted: Deployment) -> &mut Deployment {
        let is_serverless = |it: &VariantSpec| it.serving.serverless.is_some();
        for new in &wanted.variants {
            let known = status.variant(&new.name);
            if known.is_some_and(|it| is_serverless(&it.spec) != is_serverless(new)) {
                self.scaling.remove(&new.name);
            }
        }
        let next = self.next_deployment(status);
        *next = Deployment { number: next.number, ..wanted };
        next
    }

    /// Asks for another model in the first variant, as `cluster deploy` does. A fixed number of `replicas` ends its scaling.
    pub fn deploy(
        &mut self,
        status: &EndpointStatus,
        model: ModelId,
        listen: Option<SocketAddr>,
        replicas: Option<Count>,
    ) {
        let next = self.next_deployment(status);
        next.limit_seconds = None;
        if next.variants.is_empty() {
            next.variants.push(VariantSpec::new(FIRST_VARIANT, model.clone()));
        }
        let first = &mut next.variants[0];
        (first.model, first.listen) = (model, listen.unwrap_or(first.listen));
        if let Some(Count::Fixed(count)) = replicas {
            (first.replicas, first.serving.serverless) = (count.get(), None);
            let name = first.name.clone();
            self.scaling.remove(&name);
        }
    }
}

/// What a workload stands for from some time on. Metrics are selected by it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// Its name.
    pub workload: Name,
    /// The time.
    pub from_ms: u64,
    /// The endpoint configuration that it serves.
    pub config: Option<String>,
    /// It only gets copies.
    pub is_shadow: bool,
}

/// How far the requests have moved.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rollout {
    /// What was asked for.
    pub strategy: Strategy,
    /// The step that is under way, from 1.
    pub step: u32,
    /// The number of steps.
    pub steps: u32,
    /// The share of the requests that the new variants get now, from 0 to 1.
    pub share: f64,
    /// When the step began.
    pub since_ms: u64,
    /// When it ends; absent: its replicas are starting.
    pub baked_ms: Option<u64>,
    /// The requests of the present variants.
    pub old: Tally,
    /// Those of the new ones.
    pub new: Tally,
    /// Both are counted up to this time.
    pub counted_ms: u64,
}

/// What is asked. All but a rollback create the endpoint if there is none.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Edit {
    /// Another model in the first variant.
    Deploy {
        /// `NAME`, `NAME:VERSION` or `NAME@ALIAS`.
        model: String,
        /// Where replicas listen; absent: unchanged.
        listen: Option<SocketAddr>,
        /// A range scales it automatically; absent: unchanged.
        replicas: Option<Count>,
        /// With a range: the requests per minute for each replica.
        target_requests: Option<u32>,
        /// With a range: targets for other metrics.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        targets: Vec<Policy>,
        /// The GPUs that each replica needs; absent: unchanged.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        gpus: Option<u32>,
        /// Changes of its settings, as a merge patch of JSON (RFC 7396). `capture.first_uri` is the `uri` if nothing is
        /// captured so far.
        #[serde(default, skip_serializing_if = "Map::is_empty")]
        serving: Map<String, Value>,
        /// Absent: the replicas are exchanged one by one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        caution: Option<Caution>,
    },
    /// Other variants.
    Replace(Deployment),
    /// Gives up an update that is under way, or else returns to the last earlier models that can be deployed.
    Rollback,
    /// Removes the shadow.
    EndShadow,
}

/// How a model is tried before it gets all requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Caution {
    /// It gets them step by step.
    Rollout(Strategy),
    /// It becomes the shadow, which gets copies of so many of a hundred.
    Shadow(u32),
}
