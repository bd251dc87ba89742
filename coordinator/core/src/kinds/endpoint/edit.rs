//! Endpoint edits that the sender, such as a pipeline step, can make without reading the endpoint
//! first.

use api::ids::Name;
use api::protocol::command::ApplyRequest;
use api::records::{DesiredState, KIND_ENDPOINT};
use api::spec::serving::{ServerlessConfig, ServingOptions};
use serde_json::{Value, json};

use super::record::{EndpointEdit, EndpointRecord, EndpointSpec, TrialMode, Variant, VariantSpec};
use super::scaling::{self, TargetPolicy, TrackedMetric};
use super::shadow;
use crate::decision::Rejection;
use crate::kinds::model::{self, ModelState};
use crate::records::Records;

impl EndpointEdit {
    /// Builds the request that applies this edit to the named endpoint.
    pub fn into_request(self, endpoint: Name) -> ApplyRequest {
        self.into_deploy_request(endpoint, false)
    }

    /// Like [`Self::into_request`], but can allow a model that failed its quality check.
    pub fn into_deploy_request(self, endpoint: Name, allow_failed_check: bool) -> ApplyRequest {
        let spec = EndpointSpec { edit: Some(self), allow_failed_check, ..EndpointSpec::default() };
        ApplyRequest::new(KIND_ENDPOINT, endpoint, json!(spec))
    }

    /// Applies the edit to the spec. For a rollback, returns the index of the target in the
    /// endpoint's deployment history.
    pub(super) fn apply(
        self,
        endpoint: &mut EndpointRecord,
        records: &Records,
    ) -> Result<Option<usize>, Rejection> {
        let spec = &mut endpoint.spec;
        let status = &endpoint.status;
        match self {
            Self::Deploy {
                model,
                listen,
                replicas,
                target_requests,
                mut targets,
                gpus,
                mut serving,
                trial_mode,
            } => {
                if matches!(trial_mode, Some(TrialMode::Shadow(_))) {
                    shadow::check_no_change_in_progress(&endpoint.name, status)?;
                }

                let previous_spec = spec.clone();
                let model = model::id(&model::find(records, &model)?);
                spec.deploy(status, model, listen, replicas);

                let primary = &mut spec.deployment.variants[0];
                primary.gpus = gpus.or(primary.gpus);
                let was_serverless = primary.serving.serverless.is_some();
                if replicas.is_some() {
                    primary.serving.serverless = None;
                }

                let [sets_idle_timeout, sets_capture] =
                    ["idle", "capture"].map(|it| serving.contains_key(it));
                // `first_uri` is a default for `uri` that applies only when capture is first
                // enabled.
                if let Some(Value::Object(capture)) = serving.get_mut("capture")
                    && let Some(uri) = capture.remove("first_uri")
                    && primary.serving.capture.is_none()
                {
                    capture.entry("uri").or_insert(uri);
                }

                let mut settings = json!(primary.serving);
                merge_patch(&mut settings, serving.into());
                primary.serving = api::json::convert(&settings)
                    .map_err(|error| Rejection::Invalid(error.to_string()))?;

                targets.extend(
                    target_requests.map(|it| TargetPolicy::new(TrackedMetric::Requests, it.into())),
                );
                scaling::apply_deploy_options(
                    spec,
                    was_serverless,
                    replicas,
                    targets,
                    sets_idle_timeout,
                )
                .map_err(Rejection::Invalid)?;

                let deployment = &mut spec.deployment;
                // As in SageMaker, data capture applies to the whole endpoint. The exception is
                // adding a shadow (a variant that gets copies of requests), which leaves the other
                // variants unchanged.
                if sets_capture && !matches!(trial_mode, Some(TrialMode::Shadow(_))) {
                    let capture = deployment.variants[0].serving.capture.clone();
                    let all_variants = deployment.variants.iter_mut().chain(&mut deployment.shadow);
                    all_variants.for_each(|variant| variant.serving.capture.clone_from(&capture));
                }

                // Deploying the shadow's model makes it the primary model, so the shadow is
                // removed.
                deployment.shadow.take_if(|shadow| shadow.model == deployment.variants[0].model);
                match trial_mode {
                    Some(TrialMode::Rollout(strategy)) => deployment.strategy = Some(strategy),
                    Some(TrialMode::Shadow(percent)) => {
                        shadow::convert_to_shadow(
                            spec,
                            &previous_spec,
                            status,
                            percent,
                            replicas.is_some(),
                        )?;
                    }
                    None => {}
                }
            }
            Self::EndShadow => {
                shadow::check_no_change_in_progress(&endpoint.name, status)?;
                spec.next_deployment(status).shadow = None;
            }
            Self::Replace(deployment) => {
                spec.replace(status, deployment);
            }
            Self::Rollback => return roll_back(endpoint, records),
        }
        Ok(None)
    }
}

/// Applies a JSON merge patch, in which `null` removes a field.
fn merge_patch(target: &mut Value, patch: Value) {
    let Value::Object(patch) = patch else { return *target = patch };
    let mut fields = target.as_object_mut().map(std::mem::take).unwrap_or_default();
    for (name, value) in patch {
        match value {
            Value::Null => drop(fields.remove(&name)),
            value => merge_patch(fields.entry(name).or_insert(Value::Null), value),
        }
    }
    *target = fields.into();
}

/// Copies the current scaling, request and capture settings to a restored variant. A rollback
/// restores only the model and its compute settings, and never lifts network isolation.
fn carry_over_settings(restored: &mut VariantSpec, current_variants: &[VariantSpec]) {
    let same_name = current_variants.iter().find(|it| it.name == restored.name);
    (restored.replicas, restored.listen) = same_name
        .map_or((restored.replicas.max(1), restored.listen), |it| (it.replicas, it.listen));

    let Some(current) = same_name.or(current_variants.first()) else { return };
    let ServingOptions { serverless, idle_timeout: idle, asynchronous, capture, .. } =
        current.serving.clone();
    let memory = restored.serving.serverless.as_ref().and_then(|it| it.memory);
    let serverless = serverless.map(|it| ServerlessConfig { memory, ..it });
    restored.serving = ServingOptions {
        serverless,
        idle_timeout: idle,
        asynchronous,
        capture,
        network_isolation: current.serving.network_isolation || restored.serving.network_isolation,
        ..restored.serving.clone()
    };
}

fn roll_back(endpoint: &mut EndpointRecord, records: &Records) -> Result<Option<usize>, Rejection> {
    let name = &endpoint.name;
    let spec = &mut endpoint.spec;
    let status = &endpoint.status;
    // A change needs at least one replica, even if the variant has scaled to zero.
    let with_at_least_one_replica =
        |it: &Variant| VariantSpec { replicas: it.spec.replicas.max(1), ..it.spec.clone() };
    let current_variants: Vec<_> = status.variants.iter().map(with_at_least_one_replica).collect();
    let desired_variants: Vec<_> =
        status.newest_variants().iter().map(with_at_least_one_replica).collect();
    let deployment = spec.next_deployment(status);

    // A repeated rollback request must not restore the model that is being rolled back.
    let is_rolling_back =
        status.change.as_ref().is_some_and(|change| change.rollback_index.is_some());
    let shadow = status.change.as_ref().and_then(|change| change.shadow.as_ref());
    let is_current_shadow =
        |new: &Variant| status.shadow.as_ref().is_some_and(|it| it.workload == new.workload);
    let models_unchanged = status.rollout().is_none()
        && shadow.is_none_or(is_current_shadow)
        && VariantSpec::have_same_models(&current_variants, &desired_variants);
    // While a change to other models is in progress, a rollback just cancels that change.
    if !(current_variants.is_empty() || is_rolling_back || models_unchanged) {
        deployment.variants = current_variants;
        deployment.config = status.config.clone();
        return Ok(None);
    }

    let check_deployable = |variant: &VariantSpec| {
        let model_record = model::find(records, &variant.model.to_string())?;
        match model::state(&model_record) {
            ModelState::Ready(_) if model_record.desired_state != DesiredState::Deleted => {
                model::check_approved(records, &model_record)
            }
            _ => Err(Rejection::NotFound(String::new())),
        }
    };

    let mut first_error = None;
    for (index, past_deployment) in status.history.iter().enumerate().rev() {
        if VariantSpec::have_same_models(&past_deployment.variants, &current_variants) {
            continue;
        }

        let rejected_model = past_deployment
            .variants
            .iter()
            .find_map(|it| Some((&it.model, check_deployable(it).err()?)));
        let reason = match rejected_model {
            Some((model, Rejection::NotFound(_))) => format!("model `{model}` was deleted"),
            Some((_, Rejection::Invalid(reason))) => reason,
            Some((_, rejection)) => return Err(rejection),
            None => {
                deployment.variants = past_deployment.variants.clone();
                deployment.config = past_deployment.config.clone();
                deployment
                    .variants
                    .iter_mut()
                    .for_each(|variant| carry_over_settings(variant, &current_variants));
                return Ok(Some(index));
            }
        };
        first_error.get_or_insert(reason);
    }

    let reason = first_error.unwrap_or_else(|| {
        format!("it has no earlier model; `cluster deploy MODEL --name {name}` deploys a model of your choice")
    });
    Err(Rejection::Invalid(format!("endpoint `{name}` cannot be rolled back: {reason}")))
}
