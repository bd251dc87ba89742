//! Writes the model of a job with frozen weights as one file. The base model's tensors are streamed
//! to the store together with the trained ones.

use std::time::Duration;

use algorithms::{ShardChunk, ShardPlan};
use api::job::OutputConfig;
use api::units::ByteSize;
use checkpoint::{CheckpointSaver, UploadEvent};
use store::keys::{MODEL_DESCRIPTOR, MODEL_WEIGHTS};

use crate::error::TrainError;
use crate::recovery::rank_state::RankState;

/// Writes the combined model to the store. `values` holds each trained parameter. Returns the
/// model's key, hash and size, as [`CheckpointSaver::put_model`] does.
pub(super) fn write(
    rank_state: &RankState,
    saver: &CheckpointSaver,
    values: &[Vec<f32>],
    descriptor_json: &[u8],
) -> Result<(String, String, u64), TrainError> {
    let table = &rank_state.table;
    let one_file = OutputConfig { shard_size: Some(ByteSize(u64::MAX)), ..OutputConfig::default() };
    let plan = ShardPlan::new(table, rank_state.problem().base.as_ref(), &one_file)?;
    let file = &plan.files[0];

    let read_chunk = |index: usize| match &file.chunks[index] {
        ShardChunk::Header(header) => Ok(header.clone()),
        ShardChunk::Frozen { tensor, bytes } => plan.read_frozen(tensor, bytes.clone()),
        ShardChunk::Trained { entry, rows } => {
            let row_length: usize = table.entries[*entry].spec.shape[1..].iter().product();
            Ok(plan.encode(&values[*entry][rows.start * row_length..rows.end * row_length]))
        }
    };

    let upload = saver.upload_model_shard(MODEL_WEIGHTS, file.bytes, file.chunks.len());
    let stored_file = loop {
        match upload.next_event(Duration::MAX)? {
            Some(UploadEvent::NeedsChunk(request)) => {
                let chunk = read_chunk(request.index)?;
                request.respond(chunk);
            }
            Some(UploadEvent::Stored(stored_file)) => break stored_file,
            None => {}
        }
    };

    saver.put_model_file(MODEL_DESCRIPTOR, descriptor_json)?;
    Ok((saver.model_folder(), stored_file.sha256, stored_file.bytes))
}
