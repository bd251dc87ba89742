//! Reads the files of a channel, or the body of a request, and says what was found.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;

use api_job::data_report::{CLASSES_LISTED, ChannelReport, ClassSamples};
use data::{Channel, DataError, Findings, excerpt, has_extension};
use sniff::Source;

use crate::collected::Collected;
use crate::columns::{Kind, listed};
use crate::formats::{self, Format};
use crate::message::{Refusal, Remarks, Request};
use crate::options::{Options, Target};
use crate::plan::{Plan, Purpose};
use crate::preparation::Preparation;
use crate::table::{Dense, NO_FEATURE, Rows, Sparse, Table};

/// If a folder has files that end so, its files with other endings are not read.
const EXTENSIONS: &[&str] = &[
    "csv", "tsv", "parquet", "pq", "jsonl", "ndjson", "libsvm", "svm", "pbr", "rec", "recordio",
    "xlsx",
];

const IMPLIED_LABEL: &str = "column 1 is not learned: `feature_dim` is one less than the number of columns, so it is a \
    label, as in SageMaker. If it is a feature, correct `feature_dim`; if not, add `;label_size=1` to the content type";

impl Table {
    /// Reads the training data.
    ///
    /// # Errors
    /// When they cannot be read, or do not fit the options or the target.
    pub fn open(
        channel: &Channel<'_>,
        options: &Options,
        target: Target,
    ) -> Result<Self, DataError> {
        let mut plan = Plan::new(Purpose::Training, target, options);
        let mut found = read(channel, &mut plan)?;
        let preparation = Preparation::of(&plan, &mut found);
        let preparation = preparation.map_err(|message| channel.source().malformed(message))?;
        describe_columns(&preparation, &mut found.findings);
        if !preparation.columns.has_names && plan.implies_label(preparation.columns.list.len()) {
            found.findings.warn(IMPLIED_LABEL);
        }
        Self::new(channel, found, preparation, true)
    }

    /// Reads held-out data as the training data were read.
    ///
    /// # Errors
    /// When they cannot be read, or have other columns or classes.
    pub fn open_like(channel: &Channel<'_>, preparation: &Preparation) -> Result<Self, DataError> {
        let options = Options { label: preparation.label.clone(), ..Options::default() };
        let found = read(channel, &mut preparation.plan(Purpose::HeldOut, &options))?;
        Self::new(channel, found, preparation.clone(), false)
    }

    fn new(
        channel: &Channel<'_>,
        mut found: Collected,
        preparation: Preparation,
        is_training: bool,
    ) -> Result<Self, DataError> {
        let classes =
            preparation.class_indices(&found).map_err(|m| channel.source().malformed(m))?;
        let mut class_rows = vec![0; preparation.classes.len()];
        for (index, rows) in classes.iter().zip(&found.dictionaries[0].rows) {
            class_rows[*index as usize] += *rows;
        }
        let rows = Rows::new(&mut found, &preparation, classes);
        let (count, features) = (rows.store.rows, preparation.features());
        describe_cells(&preparation, &rows, &mut found);
        if is_training && class_rows.iter().filter(|rows| **rows > 0).count() == 1 {
            found.findings.warn("all rows have the same label");
        }
        if let Some(class) =
            preparation.classes.iter().find(|it| is_training && sniff::is_missing(it))
        {
            let class = excerpt(class);
            found.findings.warn(format!(
                "`{class}` is a class: if it stands for a missing label, leave these cells empty"
            ));
        }
        if is_training && count >= 20 && rows.classes.len() as u64 * 2 > count {
            found.findings.warn("most rows have a class of their own: is the label a quantity?");
        }
        let described = match features {
            1 => "rows of 1 feature".to_owned(),
            _ => format!("rows of {features} features"),
        };
        let samples = preparation.classes.iter().zip(&class_rows).take(CLASSES_LISTED);
        let samples =
            samples.map(|(label, rows)| ClassSamples { label: label.clone(), samples: *rows });
        let report = ChannelReport {
            classes: class_rows.len() as u64,
            class_samples: samples.collect(),
            ..found.findings.described(count, described)
        };
        let Preparation { means, categories, classes, .. } = &preparation;
        let meaning = (features, means, categories, classes, &rows.features, &rows.classes);
        found.hasher.update(serde_json::json!(meaning).to_string().as_bytes());
        Ok(Self {
            digest: found.hasher.finalize().to_hex().to_string(),
            nonzeros: found.nonzeros + count * categories.len() as u64,
            has_labels: found.labels > 0,
            rows,
            preparation,
            report,
            class_rows,
        })
    }
}

impl Preparation {
    /// The rows of a request, at least one.
    pub fn dense(&self, request: &Request<'_>) -> Result<Dense, Refusal> {
        let (rows, mut dense) = (self.rows(request)?, Dense::default());
        rows.dense(self, (0..rows.store.rows).into(), &mut dense)?;
        Ok(dense)
    }

    /// The rows of a request, at least one.
    pub fn sparse(&self, request: &Request<'_>) -> Result<Sparse, Refusal> {
        let (rows, mut sparse) = (self.rows(request)?, Sparse::default());
        rows.sparse(self, (0..rows.store.rows).into(), &mut sparse)?;
        Ok(sparse)
    }

    fn rows(&self, request: &Request<'_>) -> Result<Rows, Refusal> {
        let options = Options { label: self.label.clone(), ..Options::default() };
        let (mut plan, mut found) = (self.plan(Purpose::Request, &options), Collected::default());
        let told = request.format()?;
        formats::read_parameters(request.content_type, &mut plan)?;
        let has_charset = formats::parameter(request.content_type, "charset").is_some()
            && formats::binary(request.body).is_none();
        let body = if has_charset { request.text()? } else { request.body.into() };
        plan.told.encoding = None;
        let is_csv = told.is_none_or(|format| format == Format::Csv);
        if !(is_csv && formats::cells::read_plain(&body, &plan, &mut found)?) {
            let sources = vec![Source::bytes("request", body.into_owned())];
            formats::read(sources, told, &mut plan, &mut found)?;
        }
        if found.store.rows == 0 {
            return Err(Refusal::Mistake("the request has no rows".into()));
        }
        let rows = Rows::new(&mut found, self, Vec::new());
        let unknown = unknown(self, &rows, &found);
        let mut notes = found.findings.described(0, "").notes;
        let columns = self.columns.of_kind(Kind::Category).zip(&self.categories);
        for ((column, known), dictionary) in columns.zip(&found.dictionaries[1..]) {
            notes.extend(dictionary.texts().into_iter().find_map(|text| {
                let usual =
                    Some(known.texts()[known.find(text)?].as_str()).filter(|it| *it != text)?;
                let [name, text, usual] = [column.name.as_str(), text, usual].map(excerpt);
                Some(format!("column `{name}`: `{text}` is read as `{usual}`"))
            }));
        }
        request.remarks.get_or_init(|| Remarks { notes, unknown });
        Ok(rows)
    }
}

/// Reports what is in each channel, for `cluster data check`. The first one is the training data. No algorithm is known,
/// so no label is needed.
///
/// # Errors
/// The error with which a job would fail.
pub fn check(channels: &[Channel<'_>], options: &Options) -> Result<Vec<ChannelReport>, DataError> {
    let Some((first, others)) = channels.split_first() else { return Ok(Vec::new()) };
    let train = Table::open(first, options, Target::None)?;
    let others = others.iter().map(|it| Ok(Table::open_like(it, &train.preparation)?.report));
    [Ok(train.report())].into_iter().chain(others).collect()
}

/// Whether a channel begins with RecordIO, libsvm or a workbook, which hold nothing but rows.
pub fn holds_records(channel: &Channel<'_>) -> bool {
    let holds = || {
        let (path, mut begin) = (files(channel).ok()?.0.into_iter().next()?, Vec::new());
        Source::file(&path, &path).open().ok()?.0.take(1 << 12).read_to_end(&mut begin).ok()?;
        Some(has_extension(&path, &["xlsx"]) || formats::are_records(&begin))
    };
    holds().unwrap_or(false)
}

fn files(channel: &Channel<'_>) -> Result<(Vec<PathBuf>, Findings), DataError> {
    let mut findings = Findings::new(&channel.source());
    let files = channel.files(&mut findings)?;
    if !files.iter().any(|path| has_extension(path, EXTENSIONS)) {
        return Ok((files, findings));
    }
    let is_table = |path: &PathBuf| has_extension(path, EXTENSIONS) || path.extension().is_none();
    let (tables, others): (Vec<_>, Vec<_>) = files.into_iter().partition(is_table);
    others.iter().for_each(|path| findings.not_data("not a table", channel.source().name_of(path)));
    Ok((tables, findings))
}

/// Reads all rows of a channel, at least one.
fn read(channel: &Channel<'_>, plan: &mut Plan<'_>) -> Result<Collected, DataError> {
    let (source, content_type) = (channel.source(), channel.content_type.unwrap_or_default());
    formats::read_parameters(content_type, plan).map_err(|message| source.malformed(message))?;
    let (files, findings) = files(channel)?;
    for path in &files {
        source.at(path).check_table()?;
    }
    let sources: Vec<Source> = files.iter().map(|it| Source::file(it, channel.path)).collect();
    let first = plan.clone();
    let found = loop {
        let mut found = Collected { findings: findings.clone(), ..Collected::default() };
        match formats::read(sources.clone(), Format::of(content_type), plan, &mut found) {
            Ok(()) => break found,
            // The first rows have not told all.
            Err(_) if found.is_wary && !plan.is_thorough => {
                *plan = Plan { is_thorough: true, ..first.clone() };
            }
            Err(message) => return Err(source.malformed(message)),
        }
    };
    found.findings.check(&source, found.store.rows, channel.allow_skipped)?;
    match found.store.rows {
        0 => Err(source.malformed(format!("holds no rows{}", found.findings.describe_left_out()))),
        _ => Ok(found),
    }
}

fn describe_columns(preparation: &Preparation, findings: &mut Findings) {
    let Preparation { columns, categories, .. } = preparation;
    match (columns.of_kind(Kind::Label).next().map(|it| excerpt(&it.name)), columns.has_names) {
        (Some(name), true) => findings.note(format!("the label is the column `{name}`")),
        (Some(name), false) => {
            findings.note(format!("without a header, column {name} is the label"))
        }
        (None, _) => {}
    }
    for (column, texts) in columns.of_kind(Kind::Category).zip(categories) {
        let name = format!("`{}` ({})", excerpt(&column.name), texts.texts().len());
        findings.note_file("columns of categories, with a feature for each", &name);
    }
    for (at, column) in columns.list.iter().enumerate().filter(|(_, it)| it.kind == Kind::LeftOut) {
        let name =
            if column.name.is_empty() { (at + 1).to_string() } else { listed([&column.name]) };
        findings.note_file("columns that are not used", &name);
    }
}

/// For each column that has any, the rows with a category that training lacked.
fn unknown(preparation: &Preparation, rows: &Rows, found: &Collected) -> BTreeMap<String, u64> {
    let columns = preparation.columns.of_kind(Kind::Category).zip(&rows.features);
    let counts = columns.zip(&found.dictionaries[1..]).map(|((column, features), dictionary)| {
        let unknown = features.iter().zip(&dictionary.rows).filter(|(it, _)| **it == NO_FEATURE);
        (column.name.clone(), unknown.map(|(_, rows)| rows).sum())
    });
    counts.filter(|(_, count)| *count > 0).collect()
}

fn describe_cells(preparation: &Preparation, rows: &Rows, found: &mut Collected) {
    let text = match preparation.means.is_empty() {
        true => "empty cells are read as 0",
        false => "empty cells get the mean of their column in training",
    };
    let names: Vec<_> = preparation.columns.of_kind(Kind::Number).collect();
    for (slot, count) in &found.gaps {
        let name =
            names.get(*slot).map_or_else(|| format!("feature {slot}"), |it| listed([&it.name]));
        found.findings.note_file(text, &format!("{name} ({count})"));
    }
    for (name, unknown) in unknown(preparation, rows, found) {
        let name = excerpt(&name);
        if unknown * 2 > rows.store.rows {
            found
                .findings
                .warn(format!("most rows of column `{name}` have categories that training lacks"));
        } else {
            let text = "rows with a category that training lacks, which sets no feature";
            found.findings.note_file(text, &format!("`{name}` ({unknown})"));
        }
    }
}
