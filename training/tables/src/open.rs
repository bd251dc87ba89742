//! Loads a table from a channel's files or a request body, and reports how the data was
//! interpreted.

use std::collections::BTreeMap;
use std::io::Read;

use api_job::data_report::{ChannelReport, ClassSamples, MAX_LISTED_CLASSES};
use data::{Channel, ChannelFindings, DataError, excerpt, has_extension};
use table_reader::TableSource;

use crate::collector::RowCollector;
use crate::columns::{ColumnKind, format_name_list};
use crate::formats::{self, Format};
use crate::message::{InferenceError, InferenceRequest, ParseNotes};
use crate::options::{TableOptions, TargetKind};
use crate::partitions::{PartitionReader, PartitionedRows, TableRole};
use crate::plan::{ParsePlan, ReadPurpose};
use crate::preprocessor::Preprocessor;
use crate::reading::{collect_rows, list_table_files};
use crate::table::{DenseRows, EncodedRows, NO_FEATURE, SparseRows, Table};

const IMPLIED_LABEL_WARNING: &str = "column 1 is not used as a feature: `feature_dim` is one less than the number of columns, so \
    it is a label, as in SageMaker. If it is a feature, correct `feature_dim`; if not, add \
    `;label_size=1` to the content type";

impl Table {
    /// Reads the training data.
    ///
    /// # Errors
    /// Fails if the data cannot be read, or does not match the options or the target.
    pub fn open(
        channel: &Channel<'_>,
        options: &TableOptions,
        target: TargetKind,
    ) -> Result<Self, DataError> {
        Self::open_for_lanes(channel, options, target, 1)
    }

    /// Like [`Table::open`], but divides a streamed channel among `lanes` lanes.
    pub fn open_for_lanes(
        channel: &Channel<'_>,
        options: &TableOptions,
        target: TargetKind,
        lanes: u32,
    ) -> Result<Self, DataError> {
        let Some(stream) = channel.stream else {
            let mut plan = ParsePlan::new(ReadPurpose::Training, target, options);
            let collector = read_channel(channel, &mut plan)?;
            return Self::fit(channel, &plan, collector);
        };

        let (reader, findings) =
            PartitionReader::new(channel, stream, options, TableRole::Training(target), lanes)?;
        let (partitions, collector) = PartitionedRows::open(reader, findings)?;
        check_usable_rows(channel, &collector)?;
        let table = Self::fit(channel, &partitions.reader.parse_plan()?, collector)?;
        Ok(table.with_partitions(partitions))
    }

    /// Builds the training table, with a preprocessor fitted to its rows.
    fn fit(
        channel: &Channel<'_>,
        plan: &ParsePlan<'_>,
        mut collector: RowCollector,
    ) -> Result<Self, DataError> {
        let preprocessor = Preprocessor::fit(plan, &mut collector);
        let preprocessor = preprocessor.map_err(|message| channel.source().malformed(message))?;

        report_column_roles(&preprocessor, &mut collector.findings);
        if !preprocessor.columns.has_names && plan.implies_label(preprocessor.columns.list.len()) {
            collector.findings.warn(IMPLIED_LABEL_WARNING);
        }
        Self::new(channel, collector, preprocessor, true)
    }

    /// Reads held-out data with the training data's preprocessing.
    ///
    /// # Errors
    /// Fails if the data cannot be read, or has different columns or classes.
    pub fn open_held_out(
        channel: &Channel<'_>,
        preprocessor: &Preprocessor,
    ) -> Result<Self, DataError> {
        Self::open_held_out_for_lanes(channel, preprocessor, 1)
    }

    /// Like [`Table::open_held_out`], but divides a streamed channel among `lanes` lanes.
    pub fn open_held_out_for_lanes(
        channel: &Channel<'_>,
        preprocessor: &Preprocessor,
        lanes: u32,
    ) -> Result<Self, DataError> {
        let options = TableOptions { label: preprocessor.label.clone(), ..TableOptions::default() };
        let Some(stream) = channel.stream else {
            let mut plan = preprocessor.parse_plan(ReadPurpose::HeldOut, &options);
            let collector = read_channel(channel, &mut plan)?;
            return Self::new(channel, collector, preprocessor.clone(), false);
        };

        let role = TableRole::HeldOut(preprocessor.clone());
        let (reader, findings) = PartitionReader::new(channel, stream, &options, role, lanes)?;
        let (partitions, collector) = PartitionedRows::open(reader, findings)?;
        check_usable_rows(channel, &collector)?;
        Ok(Self::new(channel, collector, preprocessor.clone(), false)?.with_partitions(partitions))
    }

    fn with_partitions(mut self, partitions: PartitionedRows) -> Self {
        partitions.reader.finish_report(&mut self.report);
        self.partition_rows = partitions.row_counts();
        self.rows.partitions = Some(partitions.into());
        self
    }

    fn new(
        channel: &Channel<'_>,
        mut collector: RowCollector,
        preprocessor: Preprocessor,
        is_training: bool,
    ) -> Result<Self, DataError> {
        let classes = preprocessor
            .class_indices(&collector)
            .map_err(|message| channel.source().malformed(message))?;
        let mut class_rows = vec![0; preprocessor.classes.len()];
        // Dictionary 0 holds the classes. The others belong to the categorical columns.
        for (index, rows) in classes.iter().zip(&collector.dictionaries[0].row_counts) {
            class_rows[*index as usize] += *rows;
        }

        let rows = EncodedRows::new(&mut collector, &preprocessor, classes);
        let row_count = rows.store.rows;
        let features = preprocessor.features();
        report_missing_and_unknown_values(&preprocessor, &rows, &mut collector);

        if is_training && class_rows.iter().filter(|rows| **rows > 0).count() == 1 {
            collector.findings.warn("all rows have the same label");
        }
        if let Some(class) =
            preprocessor.classes.iter().find(|it| is_training && table_reader::is_missing(it))
        {
            let class = excerpt(class);
            collector.findings.warn(format!(
                "`{class}` is treated as a class: if it means a missing label, leave these cells empty"
            ));
        }
        if is_training && row_count >= 20 && rows.classes.len() as u64 * 2 > row_count {
            collector
                .findings
                .warn("most rows have a unique class: is the label a continuous quantity?");
        }

        let description = match features {
            1 => "rows of 1 feature".to_owned(),
            _ => format!("rows of {features} features"),
        };
        let samples = preprocessor.classes.iter().zip(&class_rows).take(MAX_LISTED_CLASSES);
        let samples =
            samples.map(|(label, rows)| ClassSamples { label: label.clone(), samples: *rows });
        let report = ChannelReport {
            classes: class_rows.len() as u64,
            class_samples: samples.collect(),
            ..collector.findings.into_report(row_count, description)
        };

        let Preprocessor { means, categories, classes, .. } = &preprocessor;
        let encoding = (features, means, categories, classes, &rows.code_features, &rows.classes);
        collector.hasher.update(serde_json::json!(encoding).to_string().as_bytes());
        Ok(Self {
            digest: collector.hasher.finalize().to_hex().to_string(),
            nonzeros: collector.nonzeros + row_count * categories.len() as u64,
            has_labels: collector.labelled_rows > 0,
            partition_rows: vec![row_count],
            rows,
            preprocessor,
            report,
            class_rows,
        })
    }
}

impl Preprocessor {
    /// Parses a request into dense rows. Rejects an empty request.
    pub fn parse_dense(&self, request: &InferenceRequest<'_>) -> Result<DenseRows, InferenceError> {
        let rows = self.parse_rows(request)?;
        let mut dense = DenseRows::default();
        rows.read_dense(self, (0..rows.store.rows).into(), &mut dense)?;
        Ok(dense)
    }

    /// Parses a request into sparse rows. Rejects an empty request.
    pub fn parse_sparse(
        &self,
        request: &InferenceRequest<'_>,
    ) -> Result<SparseRows, InferenceError> {
        let rows = self.parse_rows(request)?;
        let mut sparse = SparseRows::default();
        rows.read_sparse(self, (0..rows.store.rows).into(), &mut sparse)?;
        Ok(sparse)
    }

    fn parse_rows(&self, request: &InferenceRequest<'_>) -> Result<EncodedRows, InferenceError> {
        let options = TableOptions { label: self.label.clone(), ..TableOptions::default() };
        let mut plan = self.parse_plan(ReadPurpose::Request, &options);
        let mut collector = RowCollector::default();
        let declared_format = request.format()?;
        formats::apply_content_type(request.content_type, &mut plan)?;

        let has_charset = table_reader::content_type_parameter(request.content_type, "charset")
            .is_some()
            && formats::detect_binary_format(request.body).is_none();
        let body = if has_charset { request.text()? } else { request.body.into() };
        plan.reader_options.encoding = None;

        let is_csv = declared_format.is_none_or(|format| format == Format::Csv);
        if !(is_csv && formats::cells::try_read_plain_csv(&body, &plan, &mut collector)?) {
            let sources = vec![TableSource::from_bytes("request", body.into_owned())];
            formats::read_sources(sources, declared_format, &mut plan, &mut collector)?;
        }
        if collector.store.rows == 0 {
            return Err(InferenceError::BadRequest("the request has no rows".into()));
        }

        let rows = EncodedRows::new(&mut collector, self, Vec::new());
        let unknown_categories = count_unknown_categories(self, &rows, &collector);
        let mut notes = collector.findings.into_report(0, "").notes;
        let columns = self.columns.of_kind(ColumnKind::Category).zip(&self.categories);
        for ((column, known_categories), dictionary) in columns.zip(&collector.dictionaries[1..]) {
            notes.extend(dictionary.values().into_iter().find_map(|text| {
                let canonical =
                    Some(known_categories.values()[known_categories.find(text)?].as_str())
                        .filter(|it| *it != text)?;
                let [name, text, canonical] = [column.name.as_str(), text, canonical].map(excerpt);
                Some(format!("column `{name}`: `{text}` is read as `{canonical}`"))
            }));
        }

        request.parse_notes.get_or_init(|| ParseNotes { notes, unknown_categories });
        Ok(rows)
    }
}

/// Reports the contents of each channel for `cluster data check`. The first channel is the training
/// data. The algorithm is unknown, so no label is required.
///
/// # Errors
/// Returns the error that a job would fail with.
pub fn check_channels(
    channels: &[Channel<'_>],
    options: &TableOptions,
) -> Result<Vec<ChannelReport>, DataError> {
    let Some((train_channel, other_channels)) = channels.split_first() else {
        return Ok(Vec::new());
    };
    let train = Table::open(train_channel, options, TargetKind::None)?;
    let other_reports =
        other_channels.iter().map(|it| Ok(Table::open_held_out(it, &train.preprocessor)?.report));
    [Ok(train.report())].into_iter().chain(other_reports).collect()
}

/// Returns whether a channel's first file is RecordIO, libsvm or a workbook. These formats are
/// always tabular.
pub fn has_table_only_format(channel: &Channel<'_>) -> bool {
    let inspect_first_file = || {
        let path = list_table_files(channel).ok()?.0.into_iter().next()?;
        let mut prefix = Vec::new();
        TableSource::from_file(&path, &path)
            .open()
            .ok()?
            .0
            .take(1 << 12)
            .read_to_end(&mut prefix)
            .ok()?;
        Some(has_extension(&path, &["xlsx"]) || formats::is_record_format(&prefix))
    };
    inspect_first_file().unwrap_or(false)
}

/// Reads all rows of a channel. Fails if there are none.
fn read_channel(
    channel: &Channel<'_>,
    plan: &mut ParsePlan<'_>,
) -> Result<RowCollector, DataError> {
    let source = channel.source();
    let content_type = channel.content_type.unwrap_or_default();
    formats::apply_content_type(content_type, plan).map_err(|message| source.malformed(message))?;
    plan.reader_options.keeps_doubtful_data |= channel.uses_earlier_rules;
    let (files, findings) = list_table_files(channel)?;
    for path in &files {
        source.with_path(path).check_table()?;
    }

    let sources: Vec<TableSource> =
        files.iter().map(|it| TableSource::from_file(it, channel.path)).collect();
    let format = Format::from_content_type(content_type);
    let collector = collect_rows(plan, &findings, |plan, collector| {
        formats::read_sources(sources.clone(), format, plan, collector)
    });
    let collector = collector.map_err(|message| source.malformed(message))?;
    check_usable_rows(channel, &collector).map(|()| collector)
}

/// Fails if a channel has no rows, or too many unusable ones.
fn check_usable_rows(channel: &Channel<'_>, collector: &RowCollector) -> Result<(), DataError> {
    let source = channel.source();
    collector.findings.check_skipped(&source, collector.store.rows, channel.allow_skipped)?;
    match collector.store.rows {
        0 => Err(source.malformed(format!("holds no rows{}", collector.findings.format_skipped()))),
        _ => Ok(()),
    }
}

fn report_column_roles(preprocessor: &Preprocessor, findings: &mut ChannelFindings) {
    let Preprocessor { columns, categories, .. } = preprocessor;
    match (columns.of_kind(ColumnKind::Label).next().map(|it| excerpt(&it.name)), columns.has_names)
    {
        (Some(name), true) => findings.note(format!("the label is the column `{name}`")),
        (Some(name), false) => {
            findings.note(format!("without a header, column {name} is the label"))
        }
        (None, _) => {}
    }

    for (column, values) in columns.of_kind(ColumnKind::Category).zip(categories) {
        let name = format!("`{}` ({})", excerpt(&column.name), values.values().len());
        findings.note_file("categorical columns, with one feature per category", &name);
    }

    for (index, column) in
        columns.list.iter().enumerate().filter(|(_, it)| it.kind == ColumnKind::Ignored)
    {
        let name = if column.name.is_empty() {
            (index + 1).to_string()
        } else {
            format_name_list([&column.name])
        };
        findings.note_file("columns that are not used", &name);
    }
}

/// Counts, per column, the rows whose category was not seen in training. Omits zero counts.
fn count_unknown_categories(
    preprocessor: &Preprocessor,
    rows: &EncodedRows,
    collector: &RowCollector,
) -> BTreeMap<String, u64> {
    let columns = preprocessor.columns.of_kind(ColumnKind::Category).zip(&rows.code_features);
    let counts =
        columns.zip(&collector.dictionaries[1..]).map(|((column, features), dictionary)| {
            let unknown_codes =
                features.iter().zip(&dictionary.row_counts).filter(|(it, _)| **it == NO_FEATURE);
            (column.name.clone(), unknown_codes.map(|(_, rows)| rows).sum())
        });
    counts.filter(|(_, count)| *count > 0).collect()
}

fn report_missing_and_unknown_values(
    preprocessor: &Preprocessor,
    rows: &EncodedRows,
    collector: &mut RowCollector,
) {
    let text = match preprocessor.means.is_empty() {
        true => "empty cells are read as 0",
        false => "empty cells are filled with the mean of their column in training",
    };
    let names: Vec<_> = preprocessor.columns.of_kind(ColumnKind::Number).collect();
    for (slot, count) in &collector.missing_counts {
        let name = names
            .get(*slot)
            .map_or_else(|| format!("feature {slot}"), |it| format_name_list([&it.name]));
        collector.findings.note_file(text, &format!("{name} ({count})"));
    }

    for (name, unknown_count) in count_unknown_categories(preprocessor, rows, collector) {
        let name = excerpt(&name);
        if unknown_count * 2 > rows.store.rows {
            collector
                .findings
                .warn(format!("most rows of column `{name}` have categories not seen in training"));
        } else {
            let text = "rows with a category not seen in training, which sets no feature";
            collector.findings.note_file(text, &format!("`{name}` ({unknown_count})"));
        }
    }
}
