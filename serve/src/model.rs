//! Loads a trained model: `model.json`, beside one weight file or the shards of the weights.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use algorithms::{ModelDescriptor, Predictor, WeightFile};
use api::config::StoreSection;
use api::protocol::events::ModelArtifact;
use cuda::Gpu;
use futures::TryStreamExt;
use inference::SharedBytes;
use ops::Device;
use store::model_files::{StoredWeights, weights_name, weights_path};
use store::{ObjectReader, Store};

use crate::dialect::ApiDialect;
use crate::error::ServeError;

const WEIGHTS_FILE: &str = "model.safetensors";
/// Weights up to this size are kept in memory if the disk has no room for them.
const MAX_IN_MEMORY_BYTES: u64 = 16 << 30;
/// The descriptor, from which the model is rebuilt.
pub const DESCRIPTOR_FILE: &str = "model.json";

/// A model that is ready to serve.
pub struct LoadedModel {
    /// The descriptor from which the model was built.
    pub descriptor: ModelDescriptor,
    /// Runs the model.
    pub predictor: Box<dyn Predictor>,
    /// SHA-256 of the weights file or of a sharded model's index, hex.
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
    /// The weights.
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
        let descriptor = read_descriptor(&json)?;

        algorithms::import::check_index_exists(folder)?;
        let path = weights_path(folder);
        let weights = match path.ends_with(WEIGHTS_FILE) {
            true => WeightFile::new(map_file(&path)?)?,
            false => WeightFile::open_folder(folder)?,
        };
        Ok(Self::new(descriptor, weights))
    }

    /// Fetches a model from the cluster's store, and verifies the weights against the registered
    /// hash.
    pub async fn fetch(store: &Store, model: &ModelArtifact) -> Result<Self, ServeError> {
        let descriptor = store.get(&format!("{}/{DESCRIPTOR_FILE}", model.key)).await?;
        let descriptor = read_descriptor(&descriptor)?;
        let files = Self::new(descriptor, map_weights(store, &model.key).await?);

        let actual = files.weights.sha256()?;
        let expected = &model.sha256;
        if actual != *expected {
            let file = format!("{}/{}", model.key, weights_name(files.weights.index().is_some()));
            let message = format!(
                "sha256 is {actual}, expected {expected}: the file changed after it was registered"
            );
            return Err(ServeError::Malformed { file, message });
        }
        Ok(Self { sha256: Some(actual), ..files })
    }

    /// Checks a sharded model against the checksums in its index, unless `fetch` has done so.
    pub fn verify_shards(&self) -> Result<(), ServeError> {
        if self.sha256.is_none() && self.weights.index().is_some() {
            self.weights.sha256()?;
        }
        Ok(())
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
        let descriptor = read_descriptor(&store.get(&find_key(DESCRIPTOR_FILE)?).await?)?;

        let weights_key = find_key(WEIGHTS_FILE)?;
        let object = store.open_object(&weights_key).await?;
        let weights = WeightFile::new(map_object(store, &weights_key, &object).await?)?;
        Ok(Self::new(descriptor, weights))
    }

    fn new(descriptor: ModelDescriptor, weights: WeightFile) -> Self {
        Self { descriptor, weights, sha256: None, dialect: None }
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

        let sha256 = self.sha256.map_or_else(|| self.weights.sha256(), Ok)?;
        let device = gpu.map_or(Device::Cpu, Device::Gpu);
        let bytes = self.weights.byte_len() as usize;
        let load_result =
            cuda::catch(|| algorithm.predictor(&self.descriptor, &self.weights, &device));
        let predictor = load_result.map_err(|error| match error {
            cuda::Error::OutOfMemory { .. } => ServeError::TooLarge { bytes, error },
            error => error.into(),
        })??;

        Ok(LoadedModel {
            descriptor: self.descriptor,
            predictor,
            sha256,
            gpu,
            dialect: self.dialect,
        })
    }
}

/// Memory-maps the weights in the store folder `key`.
async fn map_weights(store: &Store, key: &str) -> Result<WeightFile, ServeError> {
    let weights = StoredWeights::open(store, key).await?;
    if store.unencrypted_folder().is_none() && weights.bytes() > MAX_IN_MEMORY_BYTES {
        let purpose = "a temporary copy of the model (in TMPDIR)";
        store::model_files::check_free_space(&std::env::temp_dir(), weights.bytes(), purpose)?;
    }

    let mut mappings = BTreeMap::new();
    for (name, object) in weights.files {
        let mapping = map_object(store, &format!("{key}/{name}"), &object).await?;
        mappings.insert(name, mapping);
    }

    Ok(match weights.index {
        Some(index) => WeightFile::from_shards(index, mappings)?,
        None => WeightFile::new(mappings[WEIGHTS_FILE].clone())?,
    })
}

fn map_file(path: &Path) -> Result<SharedBytes, ServeError> {
    let mapped = store::broker::open(path).and_then(|file| SharedBytes::map_file(&file));
    mapped.map_err(|source| ServeError::Unreadable { path: path.to_owned(), source })
}

/// Memory-maps an object's local file, or else an unnamed temporary copy that disappears with this
/// process.
async fn map_object(
    store: &Store,
    key: &str,
    object: &ObjectReader,
) -> Result<SharedBytes, ServeError> {
    // The key cannot escape the store, because `object` was opened with it.
    if let Some(folder) = store.unencrypted_folder() {
        return map_file(&folder.join(key));
    }

    // The outer `Result` holds errors of the temporary file, and the inner one holds store errors.
    let copy_to_temp_file = async {
        let mut file = tempfile::tempfile()?;
        let mut chunks = object.read_concurrently();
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
