//! Writes the files of a sharded model from several ranks at once.
//!
//! A few ranks are *writers*, and each uploads its files one after another. All ranks proceed in
//! rounds. A small all-reduce announces which chunk each writer's upload needs, and the ranks that
//! hold parts of that chunk send them. All ranks handle the writers in the same order, so the
//! transfers cannot deadlock. A writer that waits for the store requests nothing in that round.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use algorithms::{ParamTable, ShardChunk, ShardPlan};
use api::Rank;
use api::protocol::control::ControlError;
use api::weight_index::{ShardInfo, WeightIndex};
use checkpoint::{CheckpointSaver, ChunkRequest, ModelShardUpload, UploadEvent};
use collective::{Communicator, ReduceOp};

use super::row_gather::RowGather;
use crate::error::TrainError;
use crate::parallel::{Mesh, StateLayout};
use crate::state::TrainState;

/// With ZeRO, every rank sends to every writer, so this limits the connections that saving opens.
const MAX_WRITERS: usize = 16;
/// How long a writer delays a round to wait for its upload's next request.
const REQUEST_WAIT: Duration = Duration::from_millis(10);

/// A writing rank's announcement in one round.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriterStatus {
    Done,
    Waiting,
    Needs { file: usize, chunk: usize },
}

impl WriterStatus {
    fn encode(self) -> [i64; 2] {
        match self {
            Self::Done => [-2, 0],
            Self::Waiting => [-1, 0],
            Self::Needs { file, chunk } => [file as i64, chunk as i64],
        }
    }

    fn decode(numbers: [i64; 2]) -> Self {
        match numbers {
            [-2, _] => Self::Done,
            [-1, _] => Self::Waiting,
            [file, chunk] => Self::Needs { file: file as usize, chunk: chunk as usize },
        }
    }
}

/// One rank's view of the model that is being written.
pub(super) struct ShardedSave<'a> {
    pub plan: &'a ShardPlan<'a>,
    pub mesh: &'a Mesh,
    pub table: &'a ParamTable,
    pub state: &'a TrainState,
    pub saver: &'a CheckpointSaver,
}

impl ShardedSave<'_> {
    /// Stores all files, and returns their index. Every rank must call this.
    pub(super) fn run(
        &self,
        communicator: &mut dyn Communicator,
    ) -> Result<WeightIndex, TrainError> {
        let rank = communicator.rank();
        let writers = choose_writers(self.mesh.ranks(), self.plan.files.len());
        let own_slot = writers.iter().position(|writer| *writer == rank);

        let mut uploads = UploadQueue::default();
        let mut holders = Vec::new();
        if let Some(slot) = own_slot {
            uploads.remaining_files.extend((slot..self.plan.files.len()).step_by(writers.len()));
            holders = self.replica_layouts(rank);
        }

        loop {
            let mut statuses = vec![[0_i64; 2]; writers.len()];
            if let Some(slot) = own_slot {
                statuses[slot] = uploads.poll(self.plan, self.saver)?.encode();
            }
            communicator.all_reduce(statuses.as_flattened_mut().into(), ReduceOp::Sum)?;

            let statuses: Vec<_> = statuses.into_iter().map(WriterStatus::decode).collect();
            if statuses.iter().all(|status| *status == WriterStatus::Done) {
                break;
            }

            for (writer, status) in writers.iter().copied().zip(statuses) {
                let WriterStatus::Needs { file, chunk } = status else { continue };
                if rank == Rank(0) {
                    // Rank 0's deadline stands for the whole save, even after its own last file.
                    api::progress::record_chunk();
                }

                let chunk = &self.plan.files[file].chunks[chunk];
                if let Some(request) = uploads.request.take_if(|_| writer == rank) {
                    request.respond(self.read_chunk(communicator, chunk, &holders)?);
                } else if let ShardChunk::Trained { entry, rows } = chunk
                    && self.is_same_replica(rank, writer)
                {
                    let gather = RowGather::new(&self.table.entries[*entry], rows.clone());
                    gather.send(communicator, &self.state.layout, &self.state.values, writer)?;
                }
            }
        }

        Ok(self.plan.index(gather_stored_files(communicator, &uploads.stored_files)?))
    }

    /// A writer reads from its own copy of the model, whose ranks are the closest to it.
    fn is_same_replica(&self, rank: Rank, writer: Rank) -> bool {
        self.mesh.replica(rank.0).0 == self.mesh.replica(writer.0).0
    }

    fn replica_layouts(&self, writer: Rank) -> Vec<(Rank, StateLayout)> {
        let ranks = (0..self.mesh.ranks()).map(Rank);
        let holders = ranks.filter(|rank| self.is_same_replica(*rank, writer));
        holders.map(|rank| (rank, self.mesh.layout(self.table, rank.0))).collect()
    }

    fn read_chunk(
        &self,
        communicator: &mut dyn Communicator,
        chunk: &ShardChunk,
        holders: &[(Rank, StateLayout)],
    ) -> Result<Vec<u8>, TrainError> {
        match chunk {
            ShardChunk::Header(header) => Ok(header.clone()),
            ShardChunk::Frozen { tensor, bytes } => {
                Ok(self.plan.read_frozen(tensor, bytes.clone())?)
            }
            ShardChunk::Trained { entry, rows } => {
                let gather = RowGather::new(&self.table.entries[*entry], rows.clone());
                let values = gather.receive(communicator, holders, &self.state.values)?;
                Ok(self.plan.encode(&values))
            }
        }
    }
}

/// The files that one writer uploads.
#[derive(Default)]
struct UploadQueue {
    /// Indices into the plan's files. The first one is being uploaded.
    remaining_files: VecDeque<usize>,
    upload: Option<ModelShardUpload>,
    /// The request that was announced in this round.
    request: Option<ChunkRequest>,
    stored_files: BTreeMap<String, ShardInfo>,
}

impl UploadQueue {
    fn poll(
        &mut self,
        plan: &ShardPlan<'_>,
        saver: &CheckpointSaver,
    ) -> Result<WriterStatus, TrainError> {
        while let Some(&file_index) = self.remaining_files.front() {
            let file = &plan.files[file_index];
            let start = || saver.upload_model_shard(&file.name, file.bytes, file.chunks.len());

            match self.upload.get_or_insert_with(start).next_event(REQUEST_WAIT)? {
                None => return Ok(WriterStatus::Waiting),
                Some(UploadEvent::NeedsChunk(request)) => {
                    let chunk = request.index;
                    self.request = Some(request);
                    return Ok(WriterStatus::Needs { file: file_index, chunk });
                }
                Some(UploadEvent::Stored(info)) => {
                    self.stored_files.insert(file.name.clone(), info);
                    self.remaining_files.pop_front();
                    self.upload = None;
                }
            }
        }
        Ok(WriterStatus::Done)
    }
}

/// Spaces the writers evenly. Ranks are numbered host by host, so this spreads them over the hosts.
fn choose_writers(rank_count: u32, file_count: usize) -> Vec<Rank> {
    let writer_count = rank_count.min(file_count.min(MAX_WRITERS) as u32);
    (0..writer_count).map(|slot| Rank(slot * rank_count / writer_count)).collect()
}

fn gather_stored_files(
    communicator: &mut dyn Communicator,
    own_files: &BTreeMap<String, ShardInfo>,
) -> Result<BTreeMap<String, ShardInfo>, TrainError> {
    let json_error = |error: serde_json::Error| ControlError(format!("a list of shards: {error}"));
    let own_message = serde_json::to_vec(own_files).map_err(json_error)?;

    let mut all_files = BTreeMap::new();
    for message in communicator.gather_bytes(&own_message)? {
        let files: BTreeMap<String, ShardInfo> =
            serde_json::from_slice(&message).map_err(json_error)?;
        all_files.extend(files);
    }
    Ok(all_files)
}
