//! Chooses between the built-in engine and vLLM for a language model.
//!
//! The leader and `cluster serve` both use this. A model that goes to vLLM gets a serving program,
//! so it is placed and confined like any other model with a program. The settings reach
//! `python/cohort/serving/hub/vllm_settings.py` through that program's environment.

pub(super) mod variables;

use serde::{Deserialize, Serialize};

pub use self::variables::{
    CONVERT_VARIABLE, ENGINE_MODULE, ENGINE_VARIABLE, ENGINE_VARIABLES, GPU_COUNT_VARIABLES,
    MAX_MODEL_LEN_VARIABLE, TENSOR_PARALLEL_VARIABLE, WEIGHTS_VARIABLE,
};
use super::command::CommandSpec;
use super::model::ModelArtifact;
use crate::Name;

/// The share of a GPU's memory that remains for weights, beside the CUDA context and a KV cache.
const USABLE_MEMORY_PERCENT: u64 = 98;

/// The engine that a user requests for a language model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServingEngine {
    /// The built-in engine, if it supports the model and one GPU is enough.
    #[default]
    Auto,
    /// vLLM, with no fallback.
    Vllm,
}

impl std::str::FromStr for ServingEngine {
    type Err = EngineError;

    fn from_str(text: &str) -> Result<Self, EngineError> {
        match text.trim().to_lowercase().as_str() {
            "" | "auto" => Ok(Self::Auto),
            "vllm" => Ok(Self::Vllm),
            _ => Err(EngineError::UnknownEngine(text.to_owned())),
        }
    }
}

/// Engine settings that cannot be applied to a model.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The engine's name is misspelled.
    #[error("found the engine `{0:.40}`, expected `auto` or `vllm`")]
    UnknownEngine(String),
    /// A setting of vLLM was given for another kind of model.
    #[error(
        "--engine vllm and --max-model-len need a single language model: use --engine auto and --max-model-len 0"
    )]
    NotLanguageModel,
    /// Several GPUs were requested for a model that cannot use them.
    #[error(
        "found {0} GPUs per replica, but a built-in model uses only one: use --gpus 1, and more replicas"
    )]
    SingleGpuOnly(u32),
    /// The built-in engine would ignore the context length.
    #[error("the built-in engine has no --max-model-len: set it to 0, or add --engine vllm")]
    ContextNeedsVllm,
    /// vLLM was requested without a GPU.
    #[error("vLLM needs a GPU, but none is requested: use --gpus, or an instance type with GPUs")]
    NoGpu,
    /// The weights exceed the memory of all requested GPUs together.
    #[error(
        "the weights need at least {weights_mib} MiB, but the replica's GPUs have {gpus} × {gpu_mib} MiB: use more GPUs, or larger ones"
    )]
    TooLarge {
        /// A lower bound for the size of the weights in vLLM.
        weights_mib: u64,
        /// The number of GPUs.
        gpus: u32,
        /// The memory of each GPU.
        gpu_mib: u64,
    },
}

/// The settings and the hardware that determine a model's engine.
#[derive(Clone, Copy, Debug, Default)]
pub struct EngineRequest {
    /// The requested engine.
    pub engine: ServingEngine,
    /// The requested context length.
    pub max_model_len: Option<u32>,
    /// The exact number of GPUs, if the user gave one.
    pub gpus: Option<u32>,
    /// Otherwise, the number of GPUs that the model may use, such as those of an instance type.
    pub available_gpus: u32,
    /// The memory of the largest GPU, if known.
    pub gpu_bytes: Option<u64>,
}

impl EngineRequest {
    /// Applies the request to a model of `algorithm`. A built-in model that goes to vLLM gets a
    /// program called `name`.
    ///
    /// # Errors
    /// Fails if the settings do not suit the model.
    pub fn apply(
        mut self,
        name: &Name,
        algorithm: &str,
        model: &mut ModelArtifact,
    ) -> Result<(), EngineError> {
        let is_built_in = model.program.is_none();
        let is_language_model = match &model.program {
            Some(program) => program.module() == Some(ENGINE_MODULE),
            None => algorithm == "transformer",
        };
        if !is_language_model {
            return self.check_other_model(is_built_in);
        }

        if self.engine == ServingEngine::Auto
            && let Some(engine) = model.environment_mut().get(ENGINE_VARIABLE)
        {
            self.engine = engine.parse()?;
        }

        if is_built_in {
            let gpus = self.gpu_count(model);
            if !self.needs_vllm(model.bytes, gpus) {
                return self.max_model_len.map_or(Ok(()), |_| Err(EngineError::ContextNeedsVllm));
            }
            self.check_memory(model.bytes, gpus)?;

            let mut program = CommandSpec::from_module(name.clone(), ENGINE_MODULE, [""; 0]);
            program.resources.gpus = gpus;
            program.environment = std::mem::take(&mut model.environment);
            program.environment.insert(CONVERT_VARIABLE.into(), "1".into());
            model.program = Some(Box::new(program));
            self.engine = ServingEngine::Vllm;
        }

        let environment = model.environment_mut();
        if self.engine == ServingEngine::Vllm {
            environment.insert(ENGINE_VARIABLE.into(), "vllm".into());
            if let Some(gpus) = self.gpus {
                environment.insert(TENSOR_PARALLEL_VARIABLE.into(), gpus.to_string());
            }
        }
        if let Some(tokens) = self.max_model_len {
            environment.insert(MAX_MODEL_LEN_VARIABLE.into(), tokens.to_string());
        }
        Ok(())
    }

    fn check_other_model(&self, is_built_in: bool) -> Result<(), EngineError> {
        if self.engine == ServingEngine::Vllm || self.max_model_len.is_some() {
            return Err(EngineError::NotLanguageModel);
        }
        match self.gpus {
            Some(gpus @ 2..) if is_built_in => Err(EngineError::SingleGpuOnly(gpus)),
            _ => Ok(()),
        }
    }

    /// Returns the number of GPUs that vLLM would get for a built-in model.
    fn gpu_count(&self, model: &ModelArtifact) -> u32 {
        let setting = GPU_COUNT_VARIABLES.iter().find_map(|name| model.environment.get(*name));
        // DJL's `max` and -1 mean all GPUs.
        let limit = setting.and_then(|text| text.trim().parse::<u32>().ok());
        let limit = limit.filter(|limit| *limit > 0).unwrap_or(u32::MAX);

        self.gpus.unwrap_or(self.available_gpus.min(limit))
    }

    fn needs_vllm(&self, model_bytes: u64, gpus: u32) -> bool {
        if self.engine == ServingEngine::Vllm || self.gpus > Some(1) {
            return true;
        }

        let exceeds_one_gpu =
            self.gpu_bytes.is_some_and(|bytes| model_bytes > bytes / 100 * USABLE_MEMORY_PERCENT);
        // If vLLM cannot help, the built-in engine may still serve the model on the CPU.
        exceeds_one_gpu && gpus > 1 && self.check_memory(model_bytes, gpus).is_ok()
    }

    /// Rejects a model that certainly does not fit. The replica checks the exact size later.
    fn check_memory(&self, model_bytes: u64, gpus: u32) -> Result<(), EngineError> {
        if gpus == 0 {
            return Err(EngineError::NoGpu);
        }

        // The stored weights may be f32, which vLLM loads in 16 bits.
        let min_bytes = model_bytes / 2;
        match self.gpu_bytes {
            Some(gpu_bytes) if min_bytes / u64::from(gpus) > gpu_bytes => {
                let weights_mib = min_bytes.div_ceil(1 << 20);
                Err(EngineError::TooLarge { weights_mib, gpus, gpu_mib: gpu_bytes >> 20 })
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn eight_h100s() -> EngineRequest {
        EngineRequest { available_gpus: 8, gpu_bytes: Some(80 << 30), ..EngineRequest::default() }
    }

    /// Returns the number of GPUs that vLLM gets, or `None` for the built-in engine.
    fn vllm_gpus(
        request: EngineRequest,
        model_gib: u64,
        variables: &[(&str, &str)],
    ) -> Result<Option<u32>, EngineError> {
        let mut model = ModelArtifact { bytes: model_gib << 30, ..ModelArtifact::default() };
        for (name, value) in variables {
            model.environment.insert((*name).into(), (*value).into());
        }
        request.apply(&"llama".parse().expect("a name"), "transformer", &mut model)?;

        assert_eq!(model.needs_conversion(), model.program.is_some());
        Ok(model.program.map(|program| program.resources.gpus))
    }

    #[test]
    fn only_a_model_that_exceeds_one_gpu_changes_its_engine() {
        let degree = [("TENSOR_PARALLEL_DEGREE", "4")];
        assert_eq!(vllm_gpus(eight_h100s(), 16, &degree), Ok(None));
        assert_eq!(vllm_gpus(eight_h100s(), 132, &degree), Ok(Some(4)));
        assert_eq!(
            vllm_gpus(eight_h100s(), 132, &[("TENSOR_PARALLEL_DEGREE", "max")]),
            Ok(Some(8))
        );
        assert_eq!(vllm_gpus(EngineRequest::default(), 132, &degree), Ok(None));
    }

    #[test]
    fn settings_select_vllm_or_are_rejected() {
        let vllm = [(ENGINE_VARIABLE, "vLLM")];
        assert_eq!(vllm_gpus(eight_h100s(), 1, &vllm), Ok(Some(8)));
        assert_eq!(vllm_gpus(EngineRequest::default(), 1, &vllm), Err(EngineError::NoGpu));

        let two_gpus = EngineRequest { gpus: Some(2), ..eight_h100s() };
        assert_eq!(vllm_gpus(two_gpus, 1, &[]), Ok(Some(2)));
        assert!(matches!(vllm_gpus(two_gpus, 756, &[]), Err(EngineError::TooLarge { .. })));
        assert_eq!(two_gpus.check_other_model(true), Err(EngineError::SingleGpuOnly(2)));

        let short_context = EngineRequest { max_model_len: Some(512), ..eight_h100s() };
        assert_eq!(vllm_gpus(short_context, 1, &[]), Err(EngineError::ContextNeedsVllm));
    }
}
