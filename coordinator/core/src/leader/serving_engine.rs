//! Chooses the engine for an endpoint's language model, from its settings and the workers' GPUs.

use api::protocol::events::ModelArtifact;
use api::records::ReplicasSpec;
use api::spec::WorkloadSpec;
use api::spec::command::PING_VARIABLE;
use api::spec::engine::{ENGINE_VARIABLE, EngineRequest, ServingEngine};

use super::Leader;
use super::client::find_servable_model;
use super::index::Workload;
use crate::decision::Rejection;
use crate::records::Records;

/// Marks a model that went to vLLM only because of its size. The leader cannot see its adapters, so
/// the replica may still choose the built-in engine (`serve/src/cpu_fallback.rs`).
const AUTOMATIC_ENGINE_VARIABLE: &str = "COHORT_AUTOMATIC_ENGINE";

impl Leader {
    /// Applies the engine settings of `spec` to the model that its replicas will serve.
    /// `live_workload` is the workload that `spec` updates, if any.
    pub(super) fn select_serving_engine(
        &self,
        records: &Records,
        spec: &ReplicasSpec,
        live_workload: Option<&Workload>,
        model: &mut ModelArtifact,
    ) -> Result<(), Rejection> {
        // Scaling keeps the engine, even if workers with GPUs have joined or left since.
        if let Some(workload) = live_workload
            && let WorkloadSpec::Replicas(live_spec) = &workload.spec
            && *spec == (ReplicasSpec { replicas: spec.replicas, ..live_spec.clone() })
            && let Some(live_model) = &workload.status.model
            && model.program.is_none()
        {
            if live_model.needs_conversion() {
                model.clone_from(live_model);
            }
            return Ok(());
        }

        let is_automatic = !requests_vllm(spec, model);
        let algorithm = find_servable_model(records, spec)?.algorithm;
        self.engine_request(spec)
            .apply(&spec.name, &algorithm, model)
            .map_err(|error| Rejection::Invalid(error.to_string()))?;

        if is_automatic && model.needs_conversion() {
            model.environment_mut().insert(AUTOMATIC_ENGINE_VARIABLE.into(), "1".into());
        }
        if spec.serving.network_isolation && model.needs_conversion() {
            model.programs_mut().for_each(|program| program.network_isolation = true);
        }
        if let Some(seconds) = spec.ping_seconds
            && model.needs_conversion()
        {
            model.environment_mut().insert(PING_VARIABLE.into(), seconds.to_string());
        }
        Ok(())
    }

    fn engine_request(&self, spec: &ReplicasSpec) -> EngineRequest {
        let selector = &spec.serving.hosts;
        let mut max_host_gpus: usize = 0;
        let mut gpu_sizes = Vec::new();
        for worker in self.workers.values().filter(|worker| selector.allows(&worker.resources)) {
            let gpus = worker.resources.gpus.iter().filter(|gpu| selector.allows_gpu(gpu));
            let host_gpu_sizes: Vec<u64> = gpus.map(|gpu| gpu.memory.0).collect();
            max_host_gpus = max_host_gpus.max(host_gpu_sizes.len());
            gpu_sizes.extend(host_gpu_sizes);
        }

        // An instance type may have more GPUs than any host here.
        let mut available_gpus = spec.instance.as_ref().map_or(0, |instance| instance.size.gpus);
        if max_host_gpus > 0 {
            available_gpus = available_gpus.min(max_host_gpus as u32);
        }

        // A GPU of unknown size may be the largest.
        let are_sizes_known = !gpu_sizes.contains(&0);
        EngineRequest {
            engine: spec.serving.engine,
            max_model_len: spec.serving.max_model_len,
            gpus: spec.gpus,
            available_gpus,
            gpu_bytes: gpu_sizes.into_iter().max().filter(|_| are_sizes_known),
        }
    }
}

/// Returns whether a built-in model or its endpoint has a setting that only vLLM supports.
fn requests_vllm(spec: &ReplicasSpec, model: &ModelArtifact) -> bool {
    let model_engine: Option<ServingEngine> =
        model.environment.get(ENGINE_VARIABLE).and_then(|name| name.parse().ok());

    model_engine == Some(ServingEngine::Vllm)
        || spec.serving.engine == ServingEngine::Vllm
        || spec.serving.max_model_len.is_some()
        || spec.gpus > Some(1)
}
