//! Everything that a run must recover, and its encoding for checkpoints and for new ranks.
//!
//! Format 1 is one burnpack container, with the metadata entry `cohort-burn = 1`:
//!
//! | tensor | contents |
//! |---|---|
//! | `header/`, `user/` | a `Header` and the user's state, as CBOR bytes |
//! | `model/PATH`, `best/PATH` | the current and the best weights |
//! | `optimizer/` | Burn's optimizer record, with positions in place of parameter IDs |

use std::collections::{BTreeMap, BTreeSet, HashMap};

use burn::module::Module;
use burn::optim::ModuleOptimizer;
use burn::tensor::{Bytes, DType, TensorData};
use burn_pack::{Reader, Tensor as PackedTensor, Writer};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::encoding::{Signature, decode, digest, encode, first_difference};
use crate::error::{Error, Result};
use crate::parameters::{self, Parameter, Role};
use crate::settings::Settings;
use crate::weights::{self, Weights};

const FORMAT_KEY: &str = "cohort-burn";
const FORMAT: &str = "1";

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) completed: u64,
    /// Whether the program has ended the run early.
    pub(crate) is_ended: bool,
    /// The number of microbatches in the last completed step's settings.
    pub(crate) microbatches: u32,
    pub(crate) best_score: Option<f64>,
    /// The loss of the last completed step.
    pub(crate) loss: f64,
    /// The metrics logged since that step.
    pub(crate) metrics: BTreeMap<String, f64>,
}

#[derive(Serialize, Deserialize)]
struct Header {
    module: Signature,
    data_order: Signature,
    progress: Progress,
}

pub(crate) struct TrainingState<M, S> {
    pub(crate) module: M,
    pub(crate) parameters: Vec<Parameter>,
    pub(crate) signature: Signature,
    pub(crate) optimizer: ModuleOptimizer,
    pub(crate) user: S,
    pub(crate) progress: Progress,
    /// Empty until the program keeps a model.
    pub(crate) best_weights: Weights,
}

impl<M: Module, S: Serialize + DeserializeOwned> TrainingState<M, S> {
    pub(crate) fn new(module: M, optimizer: ModuleOptimizer, user: S) -> Result<Self> {
        // A state that cannot be restored must fail now, not after the first lost rank.
        decode::<S>(&encode(&user)?)?;

        let (module, parameters) = parameters::inspect(module)?;
        let initial_weights = weights::read(&module);
        let mut signature = weights::signature(&initial_weights);
        signature.extend(parameters::signature(&parameters));

        let mut state = Self {
            module,
            parameters,
            signature,
            optimizer,
            user,
            progress: Progress::default(),
            best_weights: Weights::new(),
        };
        // This gives the tensors the memory layout that they have on a restored rank.
        state.set_weights(initial_weights);
        Ok(state)
    }

    pub(crate) fn set_weights(&mut self, weights: Weights) {
        let module = weights::write(self.module.clone(), weights);
        self.module = parameters::tie_shared(module, &self.parameters);
    }

    /// Hashes the part of the state that the program's own code changes.
    pub(crate) fn user_digest(&self) -> Result<[u8; 32]> {
        digest(&(&self.user, self.progress.best_score))
    }

    pub(crate) fn weights_digest(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new();
        for data in weights::read(&self.module).values() {
            hasher.update(data.as_bytes());
        }
        hasher.finalize().into()
    }

    pub(crate) fn pack(&self, settings: &Settings) -> Result<Bytes> {
        let header = Header {
            module: self.signature.clone(),
            data_order: settings.data_order(),
            progress: self.progress.clone(),
        };
        let optimizer = self.optimizer.into_bytes().map_err(Error::record)?;
        let blobs = [
            ("header/", Bytes::from_bytes_vec(encode(&header)?)),
            ("user/", Bytes::from_bytes_vec(encode(&self.user)?)),
            ("optimizer/", replace_ids(optimizer, &self.positions_by_id())?),
        ];

        let mut tensors = Vec::new();
        for (name, bytes) in blobs {
            tensors.push(PackedTensor::new(name.into(), DType::U8, [bytes.len()], None, bytes));
        }
        let models = [("model", weights::read(&self.module)), ("best", self.best_weights.clone())];
        for (section, weights) in models {
            for (path, data) in weights {
                let (bytes, shape, dtype) = data.into_parts();
                let name = format!("{section}/{path}");
                tensors.push(PackedTensor::new(name, dtype, shape, None, bytes));
            }
        }
        Writer::new(tensors).with_metadata(FORMAT_KEY, FORMAT).into_bytes().map_err(Error::record)
    }

    /// Replaces the state with the result of [`Self::pack`].
    pub(crate) fn restore(&mut self, packed: Vec<u8>, settings: &Settings) -> Result<()> {
        let mut sections = read_sections(packed)?;
        let weights = sections.remove("model").unwrap_or_default();
        let best_weights = sections.remove("best").unwrap_or_default();
        let mut take_blob = |name: &str| {
            let data = sections.get_mut(name).and_then(|section| section.remove(""));
            data.map(TensorData::into_bytes).ok_or_else(|| Error::record(format!("no `{name}`")))
        };

        let header: Header = decode(&take_blob("header")?)?;
        let comparisons = [
            ("is from a different module", &header.module, &self.signature),
            ("has a different data order", &header.data_order, &settings.data_order()),
        ];
        for (problem, saved, current) in comparisons {
            if let Some([name, saved, current]) = first_difference(saved, current) {
                return Err(Error::usage(format!(
                    "it {problem}: {name} is {saved} in the checkpoint and {current} in the program"
                )));
            }
        }

        self.user = decode(&take_blob("user")?)?;
        self.restore_optimizer(take_blob("optimizer")?)?;
        self.set_weights(weights);
        self.best_weights = best_weights;
        self.progress = header.progress;
        Ok(())
    }

    fn restore_optimizer(&mut self, record: Bytes) -> Result<()> {
        let ids = self.positions_by_id().into_iter().map(|(id, position)| (position, id)).collect();
        let record = replace_ids(record, &ids)?;
        let saved_names = tensor_names(record.clone())?;
        self.optimizer = self.optimizer.clone().from_bytes(record).map_err(Error::record)?;

        // Burn silently drops any state that the optimizer does not recognize.
        let loaded_names = tensor_names(self.optimizer.into_bytes().map_err(Error::record)?)?;
        match saved_names.difference(&loaded_names).find_map(|name| name.split_once('.')) {
            None => Ok(()),
            Some((_, field)) => Err(Error::usage(format!(
                "it is from a different optimizer: the program's does not load `{field}`"
            ))),
        }
    }

    fn positions_by_id(&self) -> HashMap<u64, u64> {
        let trainable = self.parameters.iter().zip(0..).filter(|it| it.0.role == Role::Trainable);
        trainable.map(|(parameter, position)| (parameter.id.val(), position)).collect()
    }
}

fn read_sections(packed: Vec<u8>) -> Result<BTreeMap<String, Weights>> {
    let reader = Reader::from_bytes(Bytes::from_bytes_vec(packed)).map_err(Error::record)?;
    let format = reader.metadata().get(FORMAT_KEY).map_or("unknown", String::as_str);
    if format != FORMAT {
        return Err(Error::usage(format!(
            "its format is {format}, but this version of cohort-burn reads format {FORMAT}"
        )));
    }

    let mut sections = BTreeMap::<String, Weights>::new();
    for tensor in reader.into_tensors().map_err(Error::record)? {
        let (name, dtype, shape, _, bytes) = tensor.into_parts().map_err(Error::record)?;
        // Without a copy, one frozen tensor would keep the whole container in memory.
        let data =
            TensorData::try_from_bytes_vec(bytes.to_vec(), shape, dtype).map_err(Error::record)?;
        let (section, path) = name.split_once('/').unwrap_or_default();
        sections.entry(section.to_owned()).or_default().insert(path.to_owned(), data);
    }
    Ok(sections)
}

fn tensor_names(record: Bytes) -> Result<BTreeSet<String>> {
    let reader = Reader::from_bytes(record).map_err(Error::record)?;
    Ok(reader.tensor_names().into_iter().map(str::to_owned).collect())
}

/// Renames the `ID` and `ID.field` entries of an optimizer record. Entries of other IDs belong to
/// no trainable parameter, and are dropped.
fn replace_ids(record: Bytes, new_ids: &HashMap<u64, u64>) -> Result<Bytes> {
    let rename = |key: &str| -> Option<String> {
        let (id, field) = key.split_at(key.find('.').unwrap_or(key.len()));
        Some(format!("{}{field}", new_ids.get(&id.parse::<u64>().ok()?)?))
    };

    let reader = Reader::from_bytes(record).map_err(Error::record)?;
    let scalars = reader.scalars().clone();
    let paths = reader.metadata().clone();

    let mut tensors = Vec::new();
    for mut tensor in reader.into_tensors().map_err(Error::record)? {
        if let Some(name) = rename(&tensor.name) {
            tensor.name = name;
            tensor.param_id = tensor.param_id.and_then(|id| new_ids.get(&id).copied());
            tensors.push(tensor);
        }
    }

    let mut writer = Writer::new(tensors);
    for (key, value) in scalars {
        if let Some(key) = rename(&key) {
            writer = writer.with_scalar(&key, value);
        }
    }
    for (key, path) in paths {
        if let Some(key) = rename(&key) {
            writer = writer.with_metadata(&key, &path);
        }
    }
    writer.into_bytes().map_err(Error::record)
}
