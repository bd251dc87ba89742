//! Streamed tables, whose files are divided into *partitions* before they are parsed.
//!
//! Each lane (fixed share of a job's work) has one partition of consecutive rows, which only the
//! lane's rank fetches, parses and stores. The ranks exchange a summary of each partition, and merge
//! the summaries in partition order. The table is therefore the same for any number of ranks.

mod reader;
mod segment;
mod split;
mod summary;

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::ops::Range;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use data::{ChannelFindings, DataError, RangeReader, StreamedFiles};

pub(crate) use self::reader::{PartitionReader, TableRole};
use self::summary::{CodeMaps, PartitionSummary};
use crate::collector::RowCollector;
use crate::packed::PackedRow;
use crate::store::{RowStore, spool_error_message};

#[derive(Debug)]
struct Partition {
    /// The partition's rows, as indices into the table.
    rows: Range<u64>,
    digest: String,
    code_maps: CodeMaps,
    /// Set once this process has parsed the partition.
    store: OnceLock<RowStore>,
    replicas: RwLock<Vec<ReplicatedRows>>,
}

/// Copies of some rows of a partition that another rank has parsed.
#[derive(Debug)]
struct ReplicatedRows {
    /// Each row's index in the table, ascending.
    indices: Vec<u64>,
    store: RowStore,
}

/// The rows of a streamed table.
#[derive(Debug)]
pub(crate) struct PartitionedRows {
    pub(crate) reader: PartitionReader,
    partitions: Vec<Partition>,
    /// Receives the outcome of the thread that is loading a partition.
    pending_load: Mutex<Option<Receiver<Result<(), DataError>>>>,
}

impl PartitionedRows {
    /// Has each partition summarized by its rank. Also returns a collector that has the statistics
    /// of the whole table, but holds no rows.
    pub(crate) fn open(
        reader: PartitionReader,
        findings: ChannelFindings,
    ) -> Result<(Self, RowCollector), DataError> {
        let keys = reader.task_keys("summary");
        let stores = Vec::from_iter(keys.iter().map(|_| OnceLock::new()));
        let summaries = reader.stream().prepare_lanes("parsing", &keys, &|index, output| {
            let (summary, store) = PartitionSummary::from_collector(reader.parse(index)?);
            stores[index].get_or_init(|| store);
            write_json(output, &summary).map_err(|error| reader.unreadable(error))
        })?;

        let mut merged = RowCollector {
            findings,
            is_inferred_category: reader.parse_plan()?.inferred_category_flags(),
            ..RowCollector::default()
        };
        let mut partitions = Vec::new();
        for (index, store) in stores.into_iter().enumerate() {
            let summary: PartitionSummary =
                read_json(&summaries, index).map_err(|error| reader.unreadable(error))?;
            let first_row = merged.store.rows;
            let digest = summary.digest.clone();
            let code_maps =
                summary.merge_into(&mut merged).map_err(|message| reader.malformed(message))?;

            let rows = first_row..merged.store.rows;
            partitions.push(Partition {
                rows,
                digest,
                code_maps,
                store,
                replicas: RwLock::default(),
            });
        }
        Ok((Self { reader, partitions, pending_load: Mutex::default() }, merged))
    }

    pub(crate) fn row_counts(&self) -> Vec<u64> {
        self.partitions.iter().map(|it| it.rows.end - it.rows.start).collect()
    }

    /// See [`crate::Table::load_partitions`].
    pub(crate) fn load_in_background(
        self: &Arc<Self>,
        lanes: Range<u32>,
        timeout: Duration,
    ) -> Result<bool, DataError> {
        let mut pending_load = self.pending_load.lock().unwrap_or_else(PoisonError::into_inner);
        for index in lanes.map(|lane| lane as usize) {
            // A load from before a resize may be for another partition.
            while self.partitions[index].store.get().is_none() {
                let receiver = pending_load.take().unwrap_or_else(|| self.spawn_load(index));
                match receiver.recv_timeout(timeout) {
                    Ok(result) => result?,
                    Err(RecvTimeoutError::Timeout) => {
                        *pending_load = Some(receiver);
                        return Ok(false);
                    }
                    Err(RecvTimeoutError::Disconnected) => {
                        let message = "internal error: the thread that loads a table panicked";
                        return Err(DataError::Preparation(message.into()));
                    }
                }
            }
        }
        Ok(true)
    }

    fn spawn_load(self: &Arc<Self>, index: usize) -> Receiver<Result<(), DataError>> {
        let (sender, receiver) = mpsc::channel();
        let rows = Arc::clone(self);
        std::thread::spawn(move || {
            // Sending fails only if nobody needs the outcome.
            let _ = sender.send(rows.load(index).map(drop));
        });
        receiver
    }

    /// Returns a partition's rows, after fetching and parsing them if necessary.
    fn load(&self, index: usize) -> Result<&RowStore, DataError> {
        let partition = &self.partitions[index];
        if let Some(store) = partition.store.get() {
            return Ok(store);
        }

        // The training loop waits for this load on what may be the global pool's only thread.
        let pool = rayon::ThreadPoolBuilder::new()
            .num_threads(rayon::current_num_threads())
            .build()
            .map_err(|error| DataError::Preparation(format!("cannot start threads: {error}")))?;
        let collector = pool.install(|| self.reader.parse(index))?;

        let (summary, store) = PartitionSummary::from_collector(collector);
        if summary.digest != partition.digest {
            return Err(self.reader.malformed(format!(
                "the rows in or before {} differ from those that were read earlier, although the \
                 files have the same sizes and versions: write the files again",
                summary.last_file
            )));
        }
        Ok(partition.store.get_or_init(|| store))
    }

    /// Copies the given rows from the ranks that hold them.
    pub(crate) fn replicate(&self, rows: &[u64]) -> Result<(), DataError> {
        let mut rows = rows.to_vec();
        rows.sort_unstable();
        rows.dedup();
        let rows_in = |partition: &Partition| {
            let start = rows.partition_point(|row| *row < partition.rows.start);
            let end = rows.partition_point(|row| *row < partition.rows.end);
            &rows[start..end]
        };

        let row_bytes = Vec::from_iter(rows.iter().flat_map(|row| row.to_le_bytes()));
        let keys = self.reader.task_keys(&format!("rows {}", blake3::hash(&row_bytes)));
        let copies = self.reader.stream().prepare_lanes("sampling", &keys, &|index, output| {
            let partition = &self.partitions[index];
            let local_rows = rows_in(partition).iter().map(|row| row - partition.rows.start);
            write_rows(self.load(index)?, local_rows, output)
                .map_err(|error| self.reader.unreadable(error))
        })?;

        for (index, partition) in self.partitions.iter().enumerate() {
            let indices = rows_in(partition).to_vec();
            if indices.is_empty() || partition.store.get().is_some() {
                continue;
            }

            let mut store = read_rows(open_result(&copies, index), indices.len())
                .map_err(|error| self.reader.unreadable(error))?;
            store.codes_per_row = partition.code_maps.category_columns();
            let mut replicas = partition.replicas.write().unwrap_or_else(PoisonError::into_inner);
            replicas.push(ReplicatedRows { indices, store });
        }
        Ok(())
    }

    /// Calls `visit` for each row in the range, with the category codes of the whole table.
    /// `buffer` and `codes` are scratch space.
    #[inline(always)]
    pub(crate) fn read(
        &self,
        mut rows: Range<u64>,
        buffer: &mut Vec<u8>,
        codes: &mut Vec<[u8; 4]>,
        visit: &mut impl FnMut(PackedRow<'_>),
    ) -> Result<(), String> {
        while !rows.is_empty() {
            let index = self.partitions.partition_point(|it| it.rows.end <= rows.start);
            let partition = &self.partitions[index];

            let replicas;
            let (store, stored_rows) = match partition.store.get() {
                Some(store) => {
                    let Range { start, end } = partition.rows;
                    (store, rows.start - start..rows.end.min(end) - start)
                }
                None => {
                    replicas = partition.replicas.read().unwrap_or_else(PoisonError::into_inner);
                    find_replica(&replicas, rows.start)?
                }
            };

            rows.start += stored_rows.end - stored_rows.start;
            let result = store.read(
                stored_rows,
                buffer,
                #[inline(always)]
                |row| (*visit)(partition.code_maps.recode(row, codes)),
            );
            result.map_err(|error| spool_error_message(&error))?;
        }
        Ok(())
    }
}

/// Returns the store that has a copy of the table's row `row`, and the copy's position in it.
fn find_replica(replicas: &[ReplicatedRows], row: u64) -> Result<(&RowStore, Range<u64>), String> {
    let found = replicas.iter().find_map(|replica| {
        let position = replica.indices.binary_search(&row).ok()? as u64;
        Some((&replica.store, position..position + 1))
    });
    found.ok_or_else(|| format!("internal error: row {row} of a streamed table is on another rank"))
}

/// Writes packed rows, each after its length.
fn write_rows(
    store: &RowStore,
    rows: impl Iterator<Item = u64>,
    output: &mut dyn Write,
) -> io::Result<()> {
    let mut output = BufWriter::new(output);
    let mut buffer = Vec::new();
    let mut packed = Vec::new();
    for row in rows {
        packed.clear();
        store.read(row..row + 1, &mut buffer, |row| row.append_to(&mut packed))?;
        output.write_all(&(packed.len() as u32).to_le_bytes())?;
        output.write_all(&packed)?;
    }
    output.flush()
}

/// Reads the output of [`write_rows`].
fn read_rows(mut input: impl Read, count: usize) -> io::Result<RowStore> {
    let mut store = RowStore::default();
    let mut packed = Vec::new();
    for _ in 0..count {
        let mut length = [0; 4];
        input.read_exact(&mut length)?;
        packed.resize(u32::from_le_bytes(length) as usize, 0);
        input.read_exact(&mut packed)?;

        store.register_row(packed.len());
        store.spool.append(&packed)?;
    }
    Ok(store)
}

/// Opens the result of a task that any rank may have run.
fn open_result(results: &Arc<dyn StreamedFiles>, index: usize) -> BufReader<RangeReader> {
    BufReader::new(RangeReader::new(results, index, 0..results.file_size(index)))
}

fn write_json(output: &mut dyn Write, value: &impl serde::Serialize) -> io::Result<()> {
    output.write_all(&serde_json::to_vec(value)?)
}

fn read_json<T: serde::de::DeserializeOwned>(
    results: &Arc<dyn StreamedFiles>,
    index: usize,
) -> io::Result<T> {
    Ok(serde_json::from_reader(open_result(results, index))?)
}
