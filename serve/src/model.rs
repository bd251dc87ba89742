//! Loads a trained model: `model.safetensors` and `model.json` side by side.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use algorithms::{ModelDescriptor, Predictor, WeightFile};
use api::config::StoreSection;
use api::protocol::events::ModelFact;
use cuda::Gpu;
use futures::TryStreamExt;
use inference::{Bytes, Format};
use ops::Device;
use sha2::{Digest, Sha256};
use store::Store;

use crate::dialect::Dialect;
use crate::error::ServeError;

/// Weights, by name.
const WEIGHTS_FILE: &str = "model.safetensors";
/// The descriptor, from which the model is rebuilt.
pub const DESCRIPTOR_FILE: &str = "model.json";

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
    /// The format of the image of SageMaker that it stands for.
    pub dialect: Option<Dialect>,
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
    /// How to rebuild it.
    pub descriptor: ModelDescriptor,
    /// `model.safetensors`.
    pub weights: WeightFile,
    /// Of the weights, if it was checked.
    sha256: Option<String>,
    dialect: Option<Dialect>,
}

impl ModelFiles {
    /// From a folder, or from its weights file.
    pub fn read(path: &Path) -> Result<Self, ServeError> {
        let folder = if path.is_file() { path.parent().unwrap_or(path) } else { path };
        let path = folder.join(DESCRIPTOR_FILE);
        let json =
            std::fs::read(&path).map_err(|source| ServeError::Unreadable { path, source })?;
        Self::new(&json, map(&folder.join(WEIGHTS_FILE))?)
    }

    /// From the cluster's store. The weights must be those that were registered.
    pub async fn fetch(store: &Store, fact: &ModelFact) -> Result<Self, ServeError> {
        let descriptor = store.get(&format!("{}/{DESCRIPTOR_FILE}", fact.key)).await?;
        let file = format!("{}/{WEIGHTS_FILE}", fact.key);
        let files = Self::new(&descriptor, map_object(store, &file).await?)?;
        let (found, expected) = (sha256_of(&files.weights), &fact.sha256);
        if found != *expected {
            let message = format!(
                "sha256 is {found}, expected {expected}: the file changed after it was registered"
            );
            return Err(ServeError::Malformed { file, message });
        }
        Ok(Self { sha256: Some(found), ..files })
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
        Self::new(&store.get(&descriptor).await?, map_object(store, &weights).await?)
    }

    fn new(descriptor: &[u8], weights: Bytes) -> Result<Self, ServeError> {
        let descriptor = read_descriptor(descriptor)?;
        Ok(Self { descriptor, weights: WeightFile::new(weights)?, sha256: None, dialect: None })
    }

    /// Gives a learner the variables of its endpoint or transform, such as `DEEPAR_INFERENCE_CONFIG`.
    pub(crate) fn with_environment(
        mut self,
        environment: &BTreeMap<String, String>,
    ) -> Result<Self, ServeError> {
        self.dialect = Dialect::of(environment)
            .map_err(|message| ServeError::Malformed { file: "Environment".into(), message })?;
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
        // A language model fills its cache bit by bit. In huge pages, the allocator's half-empty blocks
        // take 35 MiB more, and nothing is faster.
        if self.descriptor.algorithm == "transformer" {
            let _ = nix::sys::prctl::set_thp_disable(true);
        } else if let Some(gpu) = gpu {
            // So that no request waits for the compiler.
            ops::gpu::load(gpu)?;
        }
        let sha256 = self.sha256.unwrap_or_else(|| sha256_of(&self.weights));
        let (device, bytes) = (gpu.map_or(Device::Processor, Device::Gpu), self.weights.len());
        let loaded = cuda::catch(|| algorithm.predictor(&self.descriptor, &self.weights, &device));
        let predictor = loaded.map_err(|error| match error {
            cuda::Error::OutOfMemory { .. } => ServeError::TooLarge { bytes, error },
            error => error.into(),
        })??;
        if gpu.is_some() && self.weights.formats() != [Format::F32] {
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

fn sha256_of(weights: &WeightFile) -> String {
    let mut hasher = Sha256::new();
    weights.pieces().for_each(|piece| hasher.update(&*piece));
    api::hex(hasher.finalize())
}

fn map(path: &Path) -> Result<Bytes, ServeError> {
    let mapped = store::broker::open(path).and_then(|file| Bytes::map(&file));
    mapped.map_err(|source| ServeError::Unreadable { path: path.to_owned(), source })
}

/// Maps the file of an object, or else a copy. The copy has no name, so it goes with this process.
async fn map_object(store: &Store, key: &str) -> Result<Bytes, ServeError> {
    // This refuses a key that leads out of the store.
    let object = store.open_object(key).await?;
    if let Some(folder) = store.plain_folder() {
        return map(&folder.join(key));
    }
    let copying = async {
        let (mut file, mut pieces) = (tempfile::tempfile()?, object.read(0..object.bytes));
        loop {
            match pieces.try_next().await {
                Ok(Some(piece)) => file.write_all(&piece)?,
                Ok(None) => return Bytes::map(&file).map(Ok),
                Err(error) => return Ok(Err(error)),
            }
        }
    };
    match copying.await {
        Ok(copied) => Ok(copied?),
        Err(error) => {
            let folder = std::env::temp_dir();
            tracing::warn!(%error, ?folder, "cannot copy the weights to TMPDIR, keeping them in memory");
            Ok(Vec::from(store.get(key).await?).into())
        }
    }
}

/// Loads a model of a built-in algorithm.
pub(crate) async fn load(
    store: &StoreSection,
    fact: &ModelFact,
    gpu: Option<Gpu>,
) -> Result<LoadedModel, ServeError> {
    let store = Store::open(store, &store.uri)?;
    ModelFiles::fetch(&store, fact).await?.with_environment(&fact.environment)?.load(gpu)
}

/// Reads the content of `model.json`.
pub fn read_descriptor(json: &[u8]) -> Result<ModelDescriptor, ServeError> {
    let malformed =
        |message: String| ServeError::Malformed { file: DESCRIPTOR_FILE.into(), message };
    store::parse_descriptor(json).map_err(|error| malformed(error.problem))
}
