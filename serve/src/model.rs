//! Loads a trained model: `model.safetensors` and `model.json` side by side.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use algorithms::{ModelDescriptor, Predictor, WeightFile};
use api::config::StoreSection;
use api::protocol::events::ModelArtifact;
use cuda::Gpu;
use futures::TryStreamExt;
use inference::{SharedBytes, WeightFormat};
use ops::Device;
use sha2::{Digest, Sha256};
use store::Store;

use crate::dialect::ApiDialect;
use crate::error::ServeError;

const WEIGHTS_FILE: &str = "model.safetensors";
/// The descriptor, from which the model is rebuilt.
pub const DESCRIPTOR_FILE: &str = "model.json";

/// A model that is ready to serve.
pub struct LoadedModel {
    /// The descriptor from which the model was built.
    pub descriptor: ModelDescriptor,
    /// Runs the model.
    pub predictor: Box<dyn Predictor>,
    /// SHA-256 of the weights file, hex.
    pub sha256: String,
    /// `None` if the model runs on the CPU.
    pub gpu: Option<Gpu>,
    /// The SageMaker image whose request format the model emulates.
    pub dialect: Option<ApiDialect>,
}

impl std::fmt::Debug for LoadedModel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoadedModel")
            .field("algorithm", &self.descriptor.algorithm)
            .field("sha256", &self.sha256)
            .finish()
    }
}

/// A trained model's files.
pub struct ModelFiles {
    /// Describes how to rebuild the model.
    pub descriptor: ModelDescriptor,
    /// `model.safetensors`.
    pub weights: WeightFile,
    /// The hash of the weights, if already verified.
    sha256: Option<String>,
    dialect: Option<ApiDialect>,
}

impl ModelFiles {
    /// Reads a model, given the path of its folder or its weights file.
    pub fn read(path: &Path) -> Result<Self, ServeError> {
        let folder = if path.is_file() { path.parent().unwrap_or(path) } else { path };
        let path = folder.join(DESCRIPTOR_FILE);
        let json =
            std::fs::read(&path).map_err(|source| ServeError::Unreadable { path, source })?;
        Self::new(&json, map_file(&folder.join(WEIGHTS_FILE))?)
    }

    /// Fetches a model from the cluster's store, and verifies the weights against the registered
    /// hash.
    pub async fn fetch(store: &Store, model: &ModelArtifact) -> Result<Self, ServeError> {
        let descriptor = store.get(&format!("{}/{DESCRIPTOR_FILE}", model.key)).await?;
        let file = format!("{}/{WEIGHTS_FILE}", model.key);
        let files = Self::new(&descriptor, map_object(store, &file).await?)?;

        let actual = hash_weights(&files.weights);
        let expected = &model.sha256;
        if actual != *expected {
            let message = format!(
                "sha256 is {actual}, expected {expected}: the file changed after it was registered"
            );
            return Err(ServeError::Malformed { file, message });
        }
        Ok(Self { sha256: Some(actual), ..files })
    }

    /// Fetches a model that a user's program (`cluster run`) saved as a file tree.
    pub(crate) async fn from_tree(store: &Store, key: &str) -> Result<Self, ServeError> {
        let tree = store::FileTree::load_model(store, key).await?;
        let find_key = |name: &str| {
            let entry = tree.files().find(|(path, _)| path.as_str() == name);
            let missing_error =
                || ServeError::Malformed { file: name.into(), message: "missing".into() };
            entry.map(|(_, file)| file.key.clone()).ok_or_else(missing_error)
        };
        let descriptor = find_key(DESCRIPTOR_FILE)?;
        let weights = find_key(WEIGHTS_FILE)?;
        Self::new(&store.get(&descriptor).await?, map_object(store, &weights).await?)
    }

    fn new(descriptor: &[u8], weights: SharedBytes) -> Result<Self, ServeError> {
        let descriptor = read_descriptor(descriptor)?;
        Ok(Self { descriptor, weights: WeightFile::new(weights)?, sha256: None, dialect: None })
    }

    /// Applies the endpoint's or transform's environment variables, such as
    /// `DEEPAR_INFERENCE_CONFIG`.
    pub(crate) fn with_environment(
        mut self,
        environment: &BTreeMap<String, String>,
    ) -> Result<Self, ServeError> {
        self.dialect = ApiDialect::from_environment(environment)
            .map_err(|message| ServeError::Malformed { file: "Environment".into(), message })?;

        let ModelDescriptor { algorithm, parameters, .. } = &mut self.descriptor;
        if let Some(parameters) = parameters.as_object_mut().filter(|_| !environment.is_empty())
            && algorithms::find_algorithm(algorithm)?.schema().engine
                == api::schema::Engine::Learner
        {
            parameters.insert("environment".into(), serde_json::json!(environment));
        }
        Ok(self)
    }

    /// Builds the model on a GPU or the CPU.
    pub fn load(self, gpu: Option<Gpu>) -> Result<LoadedModel, ServeError> {
        let algorithm = algorithms::find_algorithm(&self.descriptor.algorithm)?;

        // Disable transparent huge pages for a language model, which fills its cache gradually.
        // With huge pages, the allocator's half-empty blocks cost 35 MiB more and bring no speedup.
        if self.descriptor.algorithm == "transformer" {
            let _ = nix::sys::prctl::set_thp_disable(true);
        } else if let Some(gpu) = gpu {
            // Compile the kernels now, so that no request waits for them.
            ops::gpu::load_kernels(gpu)?;
        }

        let sha256 = self.sha256.unwrap_or_else(|| hash_weights(&self.weights));
        let device = gpu.map_or(Device::Cpu, Device::Gpu);
        let bytes = self.weights.len();
        let load_result =
            cuda::catch(|| algorithm.predictor(&self.descriptor, &self.weights, &device));
        let predictor = load_result.map_err(|error| match error {
            cuda::Error::OutOfMemory { .. } => ServeError::TooLarge { bytes, error },
            error => error.into(),
        })??;

        if gpu.is_some() && self.weights.formats() != [WeightFormat::F32] {
            eprintln!(
                "cluster: on a GPU, this model rounds intermediate values to bf16; for f32, as in release \
                 a4043d3, use `cluster import --weights f32`"
            );
        }

        Ok(LoadedModel {
            descriptor: self.descriptor,
            predictor,
            sha256,
            gpu,
            dialect: self.dialect,
        })
    }
}

fn hash_weights(weights: &WeightFile) -> String {
    let mut hasher = Sha256::new();
    weights.streaming_chunks().for_each(|chunk| hasher.update(&*chunk));
    api::hex(hasher.finalize())
}

fn map_file(path: &Path) -> Result<SharedBytes, ServeError> {
    let mapped = store::broker::open(path).and_then(|file| SharedBytes::map_file(&file));
    mapped.map_err(|source| ServeError::Unreadable { path: path.to_owned(), source })
}

/// Memory-maps an object's local file, or else an unnamed temporary copy that disappears with this
/// process.
async fn map_object(store: &Store, key: &str) -> Result<SharedBytes, ServeError> {
    // Opening also rejects keys that escape the store.
    let object = store.open_object(key).await?;
    if let Some(folder) = store.unencrypted_folder() {
        return map_file(&folder.join(key));
    }

    // The outer `Result` holds errors of the temporary file, and the inner one holds store errors.
    let copy_to_temp_file = async {
        let mut file = tempfile::tempfile()?;
        let mut chunks = object.read(0..object.bytes);
        loop {
            match chunks.try_next().await {
                Ok(Some(chunk)) => file.write_all(&chunk)?,
                Ok(None) => return SharedBytes::map_file(&file).map(Ok),
                Err(error) => return Ok(Err(error)),
            }
        }
    };

    match copy_to_temp_file.await {
        Ok(mapping) => Ok(mapping?),
        Err(error) => {
            let folder = std::env::temp_dir();
            tracing::warn!(%error, ?folder, "cannot copy the weights to TMPDIR, keeping them in memory");
            Ok(Vec::from(store.get(key).await?).into())
        }
    }
}

/// Loads a model of a built-in algorithm.
pub(crate) async fn load_built_in(
    store: &StoreSection,
    model: &ModelArtifact,
    gpu: Option<Gpu>,
) -> Result<LoadedModel, ServeError> {
    let store = Store::open(store, &store.uri)?;
    ModelFiles::fetch(&store, model).await?.with_environment(&model.environment)?.load(gpu)
}

/// Reads the content of `model.json`.
pub fn read_descriptor(json: &[u8]) -> Result<ModelDescriptor, ServeError> {
    let malformed =
        |message: String| ServeError::Malformed { file: DESCRIPTOR_FILE.into(), message };
    store::parse_descriptor(json).map_err(|error| malformed(error.problem))
}
