//! Loads a trained model: `model.safetensors` and `model.json` side by side.

use std::collections::BTreeMap;
use std::path::Path;

use algorithms::{ModelDescriptor, Predictor};
use api::config::StoreSection;
use api::protocol::events::ModelFact;
use cuda::Gpu;
use ops::Device;
use sha2::{Digest, Sha256};
use store::Store;

use crate::error::ServeError;

/// Weights, by name.
const WEIGHTS_FILE: &str = "model.safetensors";
/// The descriptor, from which the model is rebuilt.
pub const DESCRIPTOR_FILE: &str = "model.json";
/// Largest descriptor, which may hold a tokenizer.
const DESCRIPTOR_BYTES_MAX: usize = 64 << 20;

/// A model ready to answer.
pub struct LoadedModel {
    /// How it was rebuilt.
    pub descriptor: ModelDescriptor,
    /// What answers.
    pub predictor: Box<dyn Predictor>,
    /// SHA-256 of the weights file, hex.
    pub sha256: String,
    /// Where it computes; absent: on the processor.
    pub gpu: Option<Gpu>,
}

impl std::fmt::Debug for LoadedModel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoadedModel")
            .field("algorithm", &self.descriptor.algorithm)
            .field("sha256", &self.sha256)
            .finish()
    }
}

/// A trained model's files as they were read.
pub struct ModelFiles {
    /// How to rebuild it.
    pub descriptor: ModelDescriptor,
    /// The bytes of `model.safetensors`.
    pub weights: Vec<u8>,
}

impl ModelFiles {
    /// From a folder, or from its weights file.
    pub fn read(path: &Path) -> Result<Self, ServeError> {
        let folder = if path.is_file() { path.parent().unwrap_or(path) } else { path };
        let read = |name: &str| {
            let path = folder.join(name);
            std::fs::read(&path).map_err(|source| ServeError::Unreadable { path, source })
        };
        Self::new(&read(DESCRIPTOR_FILE)?, read(WEIGHTS_FILE)?)
    }

    /// From the folder `key` of the cluster's store.
    pub async fn fetch(store: &Store, key: &str) -> Result<Self, ServeError> {
        let descriptor = store.get(&format!("{key}/{DESCRIPTOR_FILE}")).await?;
        let weights = store.get(&format!("{key}/{WEIGHTS_FILE}")).await?;
        Self::new(&descriptor, weights.into())
    }

    /// From the folder of a model that a command has saved.
    pub(crate) async fn of_tree(store: &Store, key: &str) -> Result<Self, ServeError> {
        let tree = store::Tree::of_model(store, key).await?;
        let key_of = |name: &str| {
            let found = tree.files().find(|(path, _)| path.as_str() == name);
            let missing = || ServeError::Malformed { file: name.into(), message: "missing".into() };
            found.map(|(_, file)| file.key.clone()).ok_or_else(missing)
        };
        let (descriptor, weights) = (key_of(DESCRIPTOR_FILE)?, key_of(WEIGHTS_FILE)?);
        Self::new(&store.get(&descriptor).await?, store.get(&weights).await?.into())
    }

    fn new(descriptor: &[u8], weights: Vec<u8>) -> Result<Self, ServeError> {
        Ok(Self { descriptor: read_descriptor(descriptor)?, weights })
    }

    /// Gives a learner the variables of its endpoint or transform, such as `DEEPAR_INFERENCE_CONFIG`.
    pub(crate) fn with_environment(
        mut self,
        environment: &BTreeMap<String, String>,
    ) -> Result<Self, ServeError> {
        let ModelDescriptor { algorithm, parameters, .. } = &mut self.descriptor;
        if let Some(parameters) = parameters.as_object_mut().filter(|_| !environment.is_empty())
            && algorithms::algorithm(algorithm)?.schema().engine == api::schema::Engine::Learner
        {
            parameters.insert("environment".into(), serde_json::json!(environment));
        }
        Ok(self)
    }

    /// Rebuilds the model, ready to answer, on a GPU or on the processor.
    pub fn load(self, gpu: Option<Gpu>) -> Result<LoadedModel, ServeError> {
        let algorithm = algorithms::algorithm(&self.descriptor.algorithm)?;
        let (device, bytes) = (gpu.map_or(Device::Processor, Device::Gpu), self.weights.len());
        let loaded = cuda::catch(|| algorithm.predictor(&self.descriptor, &self.weights, &device));
        let predictor = loaded.map_err(|error| match error {
            cuda::Error::OutOfMemory { .. } => ServeError::TooLarge { bytes, error },
            error => error.into(),
        })??;
        let sha256 = api::hex(Sha256::digest(&self.weights));
        Ok(LoadedModel { descriptor: self.descriptor, predictor, sha256, gpu })
    }
}

/// Loads a model of a built-in algorithm.
pub(crate) async fn load(
    store: &StoreSection,
    fact: &ModelFact,
    gpu: Option<Gpu>,
) -> Result<LoadedModel, ServeError> {
    let store = Store::open(store, &store.uri)?;
    let files = ModelFiles::fetch(&store, &fact.key).await?;
    let model = files.with_environment(&fact.environment)?.load(gpu)?;
    if model.sha256 == fact.sha256 {
        return Ok(model);
    }
    Err(ServeError::Malformed {
        file: format!("{}/model.safetensors", fact.key),
        message: format!(
            "sha256 is {}, expected {}: the file changed after it was registered",
            model.sha256, fact.sha256
        ),
    })
}

/// Reads the content of `model.json`.
pub fn read_descriptor(json: &[u8]) -> Result<ModelDescriptor, ServeError> {
    let malformed =
        |message: String| ServeError::Malformed { file: DESCRIPTOR_FILE.into(), message };
    if store::is_encrypted(json) {
        return Err(malformed(
            "it is encrypted, as all models of a store with [store.encryption] are: name the \
             registered model, not its files"
                .into(),
        ));
    }
    if json.len() > DESCRIPTOR_BYTES_MAX {
        return Err(malformed(format!("{} bytes, too large", json.len())));
    }
    serde_json::from_slice(json).map_err(|error| malformed(error.to_string()))
}
