//! What can be trained and served, one file or folder each.
//!
//! An algorithm is a schema, a way to read data, a model as a list of blocks, and a predictor. It
//! knows nothing of ranks, steps or checkpoints: the trainer does.
//!
//! A language model contains its adapters, so versions, rollouts and rights need nothing for them. The state of a LoRA job is only
//! the adapter. The requests of OpenAI, TGI and DJL all become the one type in `generation.rs`.

mod algorithm;
mod base;
mod block;
mod cut;
mod descriptor;
mod engine;
mod error;
mod export;
mod frozen;
mod generation;
mod image;
pub mod import;
mod init;
mod learned;
mod learned_files;
mod length;
mod parameters;
mod registry;
mod request;
mod schema;
mod shaping;
mod sizes;
mod sums;
#[cfg(test)]
mod testing;
mod transformer;
mod weights;

pub use algorithm::{Algorithm, OtherNetwork, Predictor, Problem, Training};
pub use base::{BASE_CHANNEL, BaseModel};
pub use block::{Block, Context, Cut, Init, Loss, Model, ParamSpec};
pub use data::{
    Conversation, Message, MessagesError, Tool, ToolCall, ToolsError, is_blank, json_mistake,
    read_messages, read_tools,
};
pub use descriptor::ModelDescriptor;
pub use engine::{
    Abandoned, Activations, BlockHost, Keep, Later, TARGETS_AT_ONCE, Upstream,
    free_abandoned_passes, targets_at_once_on_gpu,
};
pub use error::AlgorithmError;
pub use export::{ExportedFile, ExportedModel};
pub use frozen::Frozen;
pub use generation::{
    Adapter, Called, Calling, GenerateInput, Part, Prompt, Scored, Splitting, Written,
};
pub use learned_files::{import_learned, write_exports, write_model};
pub use length::last_step;
pub use parameters::{Entry, Table};
pub use registry::{algorithm, algorithms, convert};
pub use request::{ImageInput, Request, RequestError, Response};
pub use shaping::Shaping;
pub use sizes::{TensorParallelError, TransformerSizes};
pub use sums::{PendingSums, SUMS, Sums};
pub use transformer::{Adapting, CallForm, Loose, Preview, Thought, is_peft_folder};
pub use transformer::{Draft, Event, GenerateInputError, Reader, Writer};
pub use weights::WeightFile;
