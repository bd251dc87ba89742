//! Splits the reading of a table into *tasks*, which other hosts can run in any order and repeat.
//!
//! Planning is a pure function of the files and of the results so far. It runs the usual inference,
//! and asks for a task wherever that would scan rows. Once no result is missing, it has the layout
//! and notes of a full scan, and returns the tasks that write the rows.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::layout::{ColumnType, TableLayout};
use crate::options::ReadOptions;
use crate::part::{ColumnSource, TablePart};
use crate::rule::NormalizationRule;
use crate::shared_scan::DistributedScan;
use crate::source::{TableFormat, TableSource};
use crate::table::Table;
use crate::tail;
use crate::tally::Tally;

/// What the planner has decided about a file. It replaces what a task would detect by itself.
#[derive(Clone, Serialize, Deserialize)]
struct FileSettings {
    separator: u8,
    quote: u8,
    width: usize,
    min_width: usize,
    header: Option<Vec<String>>,
    data_start: (u64, usize),
    column_sources: Vec<ColumnSource>,
    skipped_lines: Vec<Range<u64>>,
    is_transcoded: bool,
    is_normalized: bool,
    rules: Vec<NormalizationRule>,
    styles: Vec<Option<usize>>,
}

impl FileSettings {
    fn of(part: &TablePart) -> Self {
        Self {
            separator: part.separator,
            quote: part.quote,
            width: part.width,
            min_width: part.min_width,
            header: part.header.clone(),
            data_start: part.data_start,
            column_sources: part.column_sources.clone(),
            skipped_lines: part.skipped_lines.clone(),
            is_transcoded: part.is_transcoded,
            is_normalized: part.is_normalized,
            rules: part.rules.to_vec(),
            styles: part.styles.clone(),
        }
    }

    fn apply_to(self, part: TablePart) -> TablePart {
        TablePart {
            separator: self.separator,
            quote: self.quote,
            width: self.width,
            min_width: self.min_width,
            header: self.header,
            data_start: self.data_start,
            column_sources: self.column_sources,
            skipped_lines: self.skipped_lines,
            is_transcoded: self.is_transcoded,
            is_normalized: self.is_normalized,
            rules: Arc::new(self.rules),
            styles: self.styles,
            is_fully_scanned: true,
            ..part
        }
    }
}

/// The rows of a file that one task reads.
#[derive(Clone, Serialize, Deserialize)]
struct Piece {
    /// The table partition to which the rows belong.
    partition: u64,
    /// `None` stands for the whole file.
    bytes: Option<Range<u64>>,
    /// The number of the first line, once the earlier pieces have been scanned.
    first_line: Option<u64>,
}

#[derive(Clone, Serialize, Deserialize)]
enum Operation {
    Tally { expected_types: Vec<Option<ColumnType>> },
    ColumnSums { end_line: u64 },
    Write { layout: TableLayout },
}

/// One operation on one piece of a file.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ReadTask {
    /// The index of the file in the planner's list.
    file: usize,
    #[serde(flatten)]
    piece: Piece,
    settings: FileSettings,
    operation: Operation,
}

/// What a task has found.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum TaskResult {
    Tally(Tally),
    /// The bits of the sums, because JSON cannot represent infinity.
    ColumnSums(Vec<[u64; 2]>),
    Failed(String),
}

impl ReadTask {
    /// Returns the key under which the planner expects this task's result.
    fn id(&self) -> String {
        let mut hasher = DefaultHasher::new();
        serde_json::to_string(self).unwrap_or_default().hash(&mut hasher);
        format!("{:x}", hasher.finish())
    }

    fn open_piece(&self, source: TableSource, options: &ReadOptions) -> Result<TablePart, String> {
        let options = Arc::new(options.with_model_defaults());
        let name = source.name.clone();
        let with_name = |error: String| format!("{name} {error}");

        let detected = TablePart::open(source, &options, None, true, b'"', &mut Vec::new());
        let mut part = self.settings.clone().apply_to(detected.map_err(with_name)?);
        if let Some(bytes) = self.piece.bytes.clone() {
            // Whole row groups, because reading a part of one costs as much as reading all of it.
            part = part.slice(bytes, u64::MAX)?;
        }
        if part.format == TableFormat::Parquet {
            part.convert_to_csv(u64::MAX, &mut Vec::new()).map_err(with_name)?;
        }

        part.data_start.0 = self.piece.first_line.unwrap_or(part.data_start.0);
        Ok(part)
    }

    /// Returns the table to write, or `None` if this task only scans.
    pub(crate) fn open_table(
        &self,
        source: &TableSource,
        options: &ReadOptions,
    ) -> Result<Option<Table>, String> {
        let Operation::Write { layout } = &self.operation else { return Ok(None) };
        let parts = vec![self.open_piece(source.clone(), options)?];
        Ok(Some(Table { layout: layout.clone(), notes: Vec::new(), parts, is_fully_scanned: true }))
    }

    /// Scans the piece. A failure is a result too, since the planner decides what it means.
    pub(crate) fn scan(&self, source: TableSource, options: &ReadOptions) -> TaskResult {
        let result = self.open_piece(source, options).and_then(|part| match &self.operation {
            Operation::Tally { expected_types } => {
                Tally::scan(&part, expected_types, u64::MAX, usize::MAX).map(TaskResult::Tally)
            }
            Operation::ColumnSums { end_line } => {
                let sums = tail::column_sums(&part, *end_line)?;
                Ok(TaskResult::ColumnSums(sums.iter().map(|it| it.map(f64::to_bits)).collect()))
            }
            Operation::Write { .. } => Err("this task writes rows".into()),
        });
        result.unwrap_or_else(TaskResult::Failed)
    }
}

/// The input of [`plan`], besides the files.
#[derive(Deserialize)]
pub(crate) struct SplitRequest {
    /// The number of partitions. Each gets an equal share of the files' bytes.
    partitions: u64,
    /// The results of earlier tasks, by their id.
    results: HashMap<String, TaskResult>,
}

pub(crate) enum Plan {
    /// The tasks whose results are still needed, by their id.
    Pending(BTreeMap<String, ReadTask>),
    /// The table, and the tasks that write its rows, in order.
    Ready(Table, Vec<ReadTask>),
}

/// Infers as much of a table as the results so far allow.
pub(crate) fn plan(
    sources: Vec<TableSource>,
    options: &ReadOptions,
    request: &SplitRequest,
) -> Result<Plan, String> {
    let planner = Planner::new(&sources, request);
    let table = Table::new(sources, options, usize::MAX, Some(&planner));

    // Whatever was inferred from placeholders is void, and so is any error.
    let pending_tasks = planner.pending_tasks.take();
    if !pending_tasks.is_empty() {
        return Ok(Plan::Pending(pending_tasks));
    }

    let table = table?;
    let operation = Operation::Write { layout: table.layout.clone() };
    let tasks_of = |part| planner.build_tasks(part, &planner.scanned_pieces(part), &operation);
    let tasks = table.parts.iter().flat_map(tasks_of).collect();
    Ok(Plan::Ready(table, tasks))
}

struct Planner<'a> {
    results: &'a HashMap<String, TaskResult>,
    partition_bytes: u64,
    /// Each file's index, and its bytes if all files were concatenated, by its name.
    files: HashMap<String, (usize, Range<u64>)>,
    /// How each file was divided in its last complete scan, by its name.
    pieces: RefCell<HashMap<String, Vec<Piece>>>,
    pending_tasks: RefCell<BTreeMap<String, ReadTask>>,
}

impl<'a> Planner<'a> {
    fn new(sources: &[TableSource], request: &'a SplitRequest) -> Self {
        let mut files = HashMap::new();
        let mut total_bytes = 0;
        for (index, source) in sources.iter().enumerate() {
            let end = total_bytes + source.size().unwrap_or(0);
            files.insert(source.name.clone(), (index, total_bytes..end));
            total_bytes = end;
        }

        Self {
            results: &request.results,
            partition_bytes: total_bytes / request.partitions.max(1) + 1,
            files,
            pieces: RefCell::default(),
            pending_tasks: RefCell::default(),
        }
    }

    fn whole_file(&self, part: &TablePart) -> Vec<Piece> {
        let partition = self.files[&part.name].1.start / self.partition_bytes;
        vec![Piece { partition, bytes: None, first_line: None }]
    }

    /// Cuts a file where one partition ends and the next begins.
    fn cut_file(&self, part: &TablePart) -> Vec<Piece> {
        let (_, file) = &self.files[&part.name];
        let partitions = file.start / self.partition_bytes..file.end.div_ceil(self.partition_bytes);
        if !part.can_slice() || partitions.end - partitions.start < 2 {
            return self.whole_file(part);
        }

        let offset_in_file = |partition: u64| {
            (partition * self.partition_bytes).clamp(file.start, file.end) - file.start
        };
        let to_piece = |partition: u64| {
            let bytes = offset_in_file(partition)..offset_in_file(partition + 1);
            Piece { partition, bytes: Some(bytes), first_line: None }
        };
        partitions.map(to_piece).collect()
    }

    fn scanned_pieces(&self, part: &TablePart) -> Vec<Piece> {
        self.pieces.borrow().get(&part.name).cloned().unwrap_or_else(|| self.cut_file(part))
    }

    fn build_tasks(
        &self,
        part: &TablePart,
        pieces: &[Piece],
        operation: &Operation,
    ) -> Vec<ReadTask> {
        let to_task = |piece: &Piece| ReadTask {
            file: self.files[&part.name].0,
            piece: piece.clone(),
            settings: FileSettings::of(part),
            operation: operation.clone(),
        };
        pieces.iter().map(to_task).collect()
    }

    /// Returns the result for each piece, or else asks for the missing ones.
    fn results_for(
        &self,
        part: &TablePart,
        pieces: &[Piece],
        operation: &Operation,
    ) -> Option<Vec<&'a TaskResult>> {
        let mut pending_tasks = self.pending_tasks.borrow_mut();
        let file = self.files[&part.name].0;
        // This call then follows from a placeholder, and may be unnecessary.
        if pending_tasks.values().any(|task| task.file == file) {
            return None;
        }

        let mut results = Vec::new();
        for task in self.build_tasks(part, pieces, operation) {
            match self.results.get(&task.id()) {
                Some(result) => results.push(result),
                None => drop(pending_tasks.insert(task.id(), task)),
            }
        }
        (results.len() == pieces.len()).then_some(results)
    }

    /// Returns the combined tally of the pieces, or `None` while a result is missing.
    fn tally_pieces(
        &self,
        part: &TablePart,
        mut pieces: Vec<Piece>,
        operation: &Operation,
    ) -> Result<Option<Tally>, String> {
        let Some(results) = self.results_for(part, &pieces, operation) else { return Ok(None) };

        let mut total: Option<Tally> = None;
        for (piece, result) in pieces.iter_mut().zip(results) {
            let tally = match result {
                TaskResult::Tally(tally) => tally.clone(),
                TaskResult::Failed(reason) => return Err(reason.clone()),
                TaskResult::ColumnSums(_) => return Err(WRONG_RESULT.into()),
            };

            piece.first_line = total.as_ref().map(|total| total.lines.end);
            match &mut total {
                Some(total) => total.append(tally),
                None => total = Some(tally),
            }
        }

        self.pieces.borrow_mut().insert(part.name.clone(), pieces);
        Ok(total)
    }
}

const WRONG_RESULT: &str = "a result belongs to another task";

impl DistributedScan for Planner<'_> {
    fn select_parts(&self, parts: Vec<TablePart>) -> Result<Vec<TablePart>, String> {
        Ok(parts)
    }

    fn tally(
        &self,
        part: &mut TablePart,
        expected_types: &[Option<ColumnType>],
    ) -> Result<Tally, String> {
        let operation = Operation::Tally { expected_types: expected_types.to_vec() };
        // Skipped lines are given by number, so they need the pieces of the previous scan.
        let pieces = match part.skipped_lines.is_empty() {
            true => self.cut_file(part),
            false => self.scanned_pieces(part),
        };

        // A piece can fail merely because the file was cut in the wrong place, or changes its
        // encoding later. Only a scan of the whole file tells.
        let tally = self
            .tally_pieces(part, pieces, &operation)
            .or_else(|_| self.tally_pieces(part, self.whole_file(part), &operation))?;
        let placeholder = || Tally {
            columns: vec![Default::default(); expected_types.len()],
            ..Tally::default()
        };
        Ok(tally.unwrap_or_else(placeholder))
    }

    fn column_sums(&self, part: &TablePart, end_line: u64) -> Result<Vec<[f64; 2]>, String> {
        let operation = Operation::ColumnSums { end_line };
        let results = self.results_for(part, &self.scanned_pieces(part), &operation);

        let mut totals = vec![[0.0; 2]; part.width];
        for result in results.into_iter().flatten() {
            let sums = match result {
                TaskResult::ColumnSums(sums) => sums.as_flattened(),
                TaskResult::Failed(reason) => return Err(reason.clone()),
                TaskResult::Tally(_) => return Err(WRONG_RESULT.into()),
            };
            let pairs = totals.as_flattened_mut().iter_mut().zip(sums);
            pairs.for_each(|(total, bits)| *total += f64::from_bits(*bits));
        }
        Ok(totals)
    }
}

#[cfg(test)]
mod tests;
