//! Reads the files of a channel, or the body of a request, and says what was found.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;

use api_job::data_report::{CLASSES_LISTED, ChannelReport, ClassSamples};
use data::{Channel, DataError, Findings, excerpt, has_extension};

use crate::collected::Collected;
use crate::columns::{Columns, Kind, Role, listed};
use crate::formats::{self, Format, Input};
use crate::message::{Refusal, Remarks, Request};
use crate::options::{Options, Target, items};
use crate::plan::{Plan, Purpose};
use crate::preparation::Preparation;
use crate::table::{Dense, NO_FEATURE, Rows, Sparse, Table};

/// If a folder has files that end so, its files with other endings are not read.
const EXTENSIONS: &[&str] =
    &["csv", "tsv", "parquet", "pq", "jsonl", "ndjson", "libsvm", "svm", "pbr", "rec", "recordio"];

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
        let (files, findings) = files(channel)?;
        let named = items(&options.categorical_columns);
        let (mut purpose, mut columns) = (Purpose::Probe, None::<Columns>);
        // The first rows tell which columns hold text. If all rows tell otherwise, they are read once more.
        for is_last in [false, false, true] {
            let mut plan = Plan {
                purpose,
                target,
                options,
                numbers: columns.as_ref().map(|columns| columns.of_kind(Kind::Number).count()),
                columns: columns.as_ref().map(Cow::Borrowed),
                had_labels: false,
                had_decimal_commas: false,
                is_named_csv: false,
                label_size: None,
                attributes: Vec::new(),
            };
            let mut found = Collected { findings: findings.clone(), ..Collected::default() };
            found.guessed = columns.as_ref().map(|it| guessed(it, &named)).unwrap_or_default();
            read(channel, &files, &mut plan, &mut found)?;
            let revised = plan.columns.as_deref().filter(|columns| !columns.list.is_empty());
            let revised = revised.map(|columns| revise(columns, &named, &found, purpose));
            if purpose == Purpose::Training && (is_last || revised == columns) {
                check_rows(channel, &found)?;
                let preparation = Preparation::of(&plan, &mut found);
                let preparation =
                    preparation.map_err(|message| channel.source().malformed(message))?;
                describe_columns(&preparation, &mut found.findings);
                if !preparation.columns.has_names
                    && plan.implies_label(preparation.columns.list.len())
                {
                    found.findings.warn(IMPLIED_LABEL);
                }
                return Self::new(channel, found, preparation, true);
            }
            (purpose, columns) = (Purpose::Training, revised);
        }
        unreachable!("the last pass returns")
    }

    /// Reads held-out data as the training data were read.
    ///
    /// # Errors
    /// When they cannot be read, or have other columns or classes.
    pub fn open_like(channel: &Channel<'_>, preparation: &Preparation) -> Result<Self, DataError> {
        let (files, findings) = files(channel)?;
        let options = Options { label: preparation.label.clone(), ..Options::default() };
        let mut found = Collected { findings, ..Collected::default() };
        read(channel, &files, &mut preparation.plan(Purpose::HeldOut, &options), &mut found)?;
        check_rows(channel, &found)?;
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
            class_rows[*index as usize] = *rows;
        }
        let rows = Rows::new(&mut found, &preparation, classes);
        let (count, features) = (rows.store.rows, preparation.features());
        describe_cells(&preparation, &rows, &mut found);
        if is_training && class_rows.iter().filter(|rows| **rows > 0).count() == 1 {
            found.findings.warn("all rows have the same label");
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
        let input = Input { bytes: Box::new(&*body), path: None, told };
        formats::read(input, &mut plan, &mut found)
            .map_err(|message| format!("request: {message}"))?;
        if found.store.rows == 0 {
            return Err(Refusal::Mistake("the request has no rows".into()));
        }
        let rows = Rows::new(&mut found, self, Vec::new());
        let unknown = unknown(self, &rows, &found);
        let notes = found.findings.described(0, "").notes;
        request.remarks.get_or_init(|| Remarks { notes, unknown });
        Ok(rows)
    }
}

/// Reports what is in each channel, for `cluster data check`. The first one is the training data. No algorithm is known,
/// so no label is needed.
///
/// # Errors
/// The error with which a job would fail.
pub fn check(channels: &[Channel<'_>]) -> Result<Vec<ChannelReport>, DataError> {
    let Some((first, others)) = channels.split_first() else { return Ok(Vec::new()) };
    let train = Table::open(first, &Options::default(), Target::None)?;
    let others = others.iter().map(|it| Ok(Table::open_like(it, &train.preparation)?.report));
    [Ok(train.report())].into_iter().chain(others).collect()
}

/// Whether a channel begins with RecordIO or libsvm, which hold nothing but rows.
pub fn holds_records(channel: &Channel<'_>) -> bool {
    let begin = || {
        let (path, mut begin) = (files(channel).ok()?.0.into_iter().next()?, Vec::new());
        channel.source().at(&path).reader().ok()?.take(1 << 12).read_to_end(&mut begin).ok()?;
        Some(begin)
    };
    begin().is_some_and(|begin| formats::are_records(&begin))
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

fn read(
    channel: &Channel<'_>,
    files: &[PathBuf],
    plan: &mut Plan<'_>,
    found: &mut Collected,
) -> Result<(), DataError> {
    let (source, content_type) = (channel.source(), channel.content_type.unwrap_or_default());
    formats::read_parameters(content_type, plan).map_err(|message| source.malformed(message))?;
    for path in files {
        let (file, before) = (source.at(path), found.seen);
        let named = has_extension(path, &["json", "jsonl", "ndjson"]).then_some(Format::JsonLines);
        let told = Format::of(content_type).or(named);
        found.file = excerpt(&path.file_name().unwrap_or_default().to_string_lossy());
        let input = Input { bytes: file.reader()?, path: file.is_parquet().then_some(path), told };
        formats::read(input, plan, found).map_err(|message| file.malformed(message))?;
        match found.seen > before {
            true if plan.purpose == Purpose::Probe => break,
            true => found.findings.used_file(),
            false => found.findings.not_data("holds no rows", source.name_of(path)),
        }
    }
    Ok(())
}

fn check_rows(channel: &Channel<'_>, found: &Collected) -> Result<(), DataError> {
    let (source, rows) = (channel.source(), found.store.rows);
    found.findings.check(&source, rows, channel.allow_skipped)?;
    match rows {
        0 => Err(source.malformed(format!("holds no rows{}", found.findings.describe_left_out()))),
        _ => Ok(()),
    }
}

/// For each column of categories, whether the job does not name it.
fn guessed(columns: &Columns, named: &[String]) -> Vec<bool> {
    let named: Vec<usize> = named.iter().filter_map(|name| columns.find("", name).ok()).collect();
    let all = columns.list.iter().enumerate().filter(|(_, column)| column.kind == Kind::Category);
    all.map(|(at, _)| !named.contains(&at)).collect()
}

/// The columns after some rows were seen: one holds categories if most of its filled cells are text.
fn revise(columns: &Columns, named: &[String], found: &Collected, purpose: Purpose) -> Columns {
    let (mut revised, guessed) = (columns.clone(), guessed(columns, named));
    let mut ends_empty = false;
    for (at, (column, role)) in revised.list.iter_mut().zip(columns.roles()).enumerate() {
        let tally = match role {
            Role::Number(slot) => found.tallies.get(&slot).copied(),
            Role::Category(slot) if guessed[slot as usize] => {
                found.dictionaries.get(slot as usize + 1).map(|dictionary| dictionary.tally)
            }
            _ => None,
        };
        let Some(tally) = tally else { continue };
        let filled = found.seen.saturating_sub(tally.empty);
        column.kind = if tally.texts * 2 > filled { Kind::Category } else { Kind::Number };
        ends_empty = filled == 0 && at + 1 == columns.list.len();
    }
    // Some programs end every line with a separator.
    if ends_empty && !columns.has_names && purpose == Purpose::Training {
        revised.list.pop();
    }
    revised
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
        let name = format!("`{}` ({})", excerpt(&column.name), texts.len());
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
