//! Converts a row's cells to features. The preprocessor is fitted on the training data and stored
//! with the model.

use std::borrow::Cow;
use std::cmp::Ordering;

use data::excerpt;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use table_reader::TableLayout;
use table_reader::spelling::KnownCategories;

use crate::collector::{
    CategoryDictionary, MAX_CATEGORIES, MAX_INFERRED_CATEGORIES, MAX_MEAN_COLUMNS, RowCollector,
};
use crate::columns::{ColumnKind, ColumnSchema, format_name_list};
use crate::options::{MAX_FEATURES, TableOptions, TargetKind};
use crate::plan::{ParsePlan, ReadPurpose};

/// Maps columns to features: first the numeric columns, then the one-hot encoded categorical
/// columns.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Preprocessor {
    pub(crate) target: TargetKind,
    pub(crate) columns: ColumnSchema,
    /// The hyperparameter `label`.
    pub(crate) label: Option<String>,
    pub(crate) had_labels: bool,
    /// How the columns were formatted in the file. `None` for vector data, and for legacy models
    /// (release a4043d3).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) layout: Option<TableLayout>,
    /// Only legacy models store this flag, in place of `layout`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) had_decimal_commas: bool,
    /// The number of numeric features.
    pub(crate) numbers: usize,
    /// The column means, used to fill empty cells. Empty for very wide tables.
    pub(crate) means: Vec<f32>,
    /// Each categorical column's values, sorted as strings. An empty cell is the empty string.
    pub(crate) categories: Vec<KnownCategories>,
    pub(crate) classes: Vec<String>,
}

impl Serialize for Preprocessor {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Preprocessor {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let preprocessor = Self::deserialize(deserializer)?;
        let count = |kind| preprocessor.columns.of_kind(kind).count();
        let is_consistent = preprocessor.numbers <= MAX_FEATURES
            && (1..=MAX_FEATURES).contains(&preprocessor.features())
            && (preprocessor.columns.list.is_empty()
                || count(ColumnKind::Number) == preprocessor.numbers)
            && count(ColumnKind::Category) == preprocessor.categories.len()
            && preprocessor.categories.iter().all(|vocabulary| vocabulary.values().is_sorted())
            && preprocessor
                .layout
                .as_ref()
                .is_none_or(|layout| layout.columns.len() == preprocessor.columns.list.len())
            && preprocessor.means.iter().all(|mean| mean.is_finite());

        is_consistent
            .then_some(preprocessor)
            .ok_or_else(|| serde::de::Error::custom("the columns of the table are damaged"))
    }
}

impl Preprocessor {
    /// Returns the number of features.
    pub fn features(&self) -> usize {
        self.numbers
            + self.categories.iter().map(|vocabulary| vocabulary.values().len()).sum::<usize>()
    }

    /// Returns the class names in index order.
    pub fn classes(&self) -> &[String] {
        &self.classes
    }

    /// Returns a feature's name, such as `age` or `sex=Male`.
    pub fn feature_name(&self, index: usize) -> String {
        let categories = self.columns.of_kind(ColumnKind::Category).zip(&self.categories);
        let mut categories = categories.flat_map(|(column, vocabulary)| {
            vocabulary.values().iter().map(move |text| (column, text))
        });
        let name = match index.checked_sub(self.numbers) {
            Some(index) => {
                categories.nth(index).map(|(column, text)| format!("{}={text}", column.name))
            }
            None => self
                .columns
                .of_kind(ColumnKind::Number)
                .nth(index)
                .map(|column| column.name.clone()),
        };
        name.filter(|_| self.columns.has_names).unwrap_or_else(|| format!("feature {index}"))
    }

    /// Returns a plan for parsing rows with the training columns.
    pub(crate) fn parse_plan<'a>(
        &'a self,
        purpose: ReadPurpose,
        options: &'a TableOptions,
    ) -> ParsePlan<'a> {
        ParsePlan {
            columns: Some(Cow::Borrowed(&self.columns)),
            layout: self.layout.as_ref().map(Cow::Borrowed),
            categories: &self.categories,
            numeric_count: Some(self.numbers),
            had_labels: self.had_labels,
            is_legacy_model: self.layout.is_none() && !self.columns.list.is_empty(),
            had_decimal_commas: self.had_decimal_commas,
            ..ParsePlan::new(purpose, self.target, options)
        }
    }

    /// Fits a preprocessor to the training data. Drops string columns that do not look categorical.
    /// To make `EncodedRows` skip a dropped column, this sets the column's `is_full` flag, which
    /// otherwise means that its dictionary overflowed.
    pub(crate) fn fit(plan: &ParsePlan<'_>, collector: &mut RowCollector) -> Result<Self, String> {
        let mut columns = plan.columns.as_deref().cloned().unwrap_or_default();
        let numeric_count = plan
            .numeric_count
            .unwrap_or(collector.declared_features.unwrap_or(0).max(collector.required_features));
        let rows = collector.store.rows;
        let mean = |slot: usize| {
            let present_count = rows - collector.missing_counts.get(&slot).unwrap_or(&0);
            (collector.sums[slot] / present_count.max(1) as f64) as f32
        };
        let means = (0..if numeric_count <= MAX_MEAN_COLUMNS { numeric_count } else { 0 })
            .map(mean)
            .collect();

        let mut categories = Vec::new();
        let category_columns =
            columns.list.iter_mut().filter(|column| column.kind == ColumnKind::Category);
        for ((column, dictionary), is_inferred) in category_columns
            .zip(&mut collector.dictionaries[1..])
            .zip(&collector.is_inferred_category)
        {
            let name = excerpt(&column.name);
            let count = dictionary.row_counts.len();
            let reason = match (dictionary.is_full, is_inferred) {
                (true, false) => {
                    return Err(format!(
                        "column `{name}` has more than {MAX_CATEGORIES} categories: add it to `ignored_columns`"
                    ));
                }
                (true, true) => {
                    format!("it has more than {MAX_INFERRED_CATEGORIES} distinct strings")
                }
                (false, true) if count >= 20 && count as u64 * 10 > rows * 9 => {
                    "nearly every row has a different value".into()
                }
                _ => {
                    let values = match is_inferred {
                        true => dictionary
                            .canonical_values(&format!("`{name}`"), &mut collector.findings),
                        false => dictionary.values(),
                    };
                    let mut values: Vec<String> = values.into_iter().map(String::from).collect();
                    let count = values.len();
                    values.sort_unstable();

                    let is_numeric =
                        |text: &&String| text.starts_with(|c: char| c.is_ascii_digit());
                    if *is_inferred
                        && count > 20
                        && values.iter().filter(is_numeric).count() * 2 > count
                    {
                        collector.findings.warn(format!(
                            "column `{name}` is read as {count} categories: if it contains dates \
                             or numbers with units, such as `{}`, write plain numbers",
                            excerpt(&values[count / 2])
                        ));
                    }
                    categories.push(values.into());
                    continue;
                }
            };

            column.kind = ColumnKind::Ignored;
            dictionary.is_full = true;
            collector.findings.warn(format!(
                "column `{name}` is not used: {reason}; add it to `categorical_columns` to use it"
            ));
        }

        let classes = match plan.target {
            TargetKind::Classes(count) => sorted_classes(collector, count)?,
            _ => Vec::new(),
        };

        let target = plan.target;
        let label = plan.options.label.clone();
        let had_labels = collector.labelled_rows > 0;
        let preprocessor = Self {
            target,
            columns,
            label,
            had_labels,
            layout: plan.layout.as_deref().cloned(),
            had_decimal_commas: false,
            numbers: numeric_count,
            means,
            categories,
            classes,
        };
        preprocessor.check_features(plan.options.feature_dim).map(|()| preprocessor)
    }

    fn check_features(&self, expected: Option<usize>) -> Result<(), String> {
        let features = self.features();
        let columns = self.numbers + self.categories.len();
        let label_note = if self.had_labels { " besides the label" } else { "" };
        if features == 0 {
            return Err(format!(
                "has no column of numbers or categories{label_note}: are its cells separated by commas, \
                 semicolons or tabs?"
            ));
        }
        if features > MAX_FEATURES {
            return Err(format!("has {features} features, expected at most {MAX_FEATURES}"));
        }

        match expected.filter(|expected| ![features, columns].contains(expected)) {
            Some(expected) if expected + 1 == columns && !self.had_labels => Err(format!(
                "has {columns} features, but `feature_dim` is {expected}: correct or remove it, \
                 or specify the non-feature column in `label` or `ignored_columns`"
            )),
            Some(expected) => Err(format!(
                "has {columns} features{label_note}, but `feature_dim` is {expected}: correct or remove it"
            )),
            None => Ok(()),
        }
    }

    /// Maps class codes to the model's class indices. A class code is a label's position in this
    /// table's own dictionary, so the same label can have a different code in each table.
    pub(crate) fn class_indices(&self, collector: &RowCollector) -> Result<Vec<u32>, String> {
        let vocabulary = KnownCategories::from(self.classes.clone());
        let class_index = |(code, text): (usize, &str)| {
            vocabulary.find(text).map(|index| index as u32).ok_or_else(|| {
                let classes = format_name_list(&self.classes);
                format!(
                    "{} is not among the classes seen in training: {classes}",
                    describe_label(collector, code, text)
                )
            })
        };
        class_dictionary(collector)?.values().into_iter().enumerate().map(class_index).collect()
    }
}

fn class_dictionary(collector: &RowCollector) -> Result<&CategoryDictionary, String> {
    let dictionary = Some(&collector.dictionaries[0]).filter(|dictionary| !dictionary.is_full);
    dictionary.ok_or_else(|| {
        format!("has more than {MAX_CATEGORIES} classes: is the label the right column?")
    })
}

/// Formats a label with the location of its first occurrence.
fn describe_label(collector: &RowCollector, code: usize, text: &str) -> String {
    let location = collector.class_locations.get(code).map(|location| format!(" ({location})"));
    format!("the label `{}`{}", excerpt(text), location.unwrap_or_default())
}

/// Orders numbers by value, followed by strings.
fn compare_classes(a: &str, b: &str) -> Ordering {
    let value =
        |text: &str| text.parse().ok().filter(|it: &f64| it.is_finite()).unwrap_or(f64::INFINITY);
    value(a).total_cmp(&value(b)).then(a.cmp(b))
}

/// Returns the sorted training classes, checked against the job's expected `count`.
fn sorted_classes(
    collector: &mut RowCollector,
    count: Option<usize>,
) -> Result<Vec<String>, String> {
    let canonical_labels =
        collector.dictionaries[0].canonical_values("the label", &mut collector.findings);
    let mut class_names: Vec<String> = canonical_labels.into_iter().map(String::from).collect();
    let dictionary = class_dictionary(collector)?;
    let values = dictionary.values();
    class_names.sort_unstable_by(|a, b| compare_classes(a, b));
    let Some(count) = count.filter(|count| *count != class_names.len()) else {
        return Ok(class_names);
    };

    // SageMaker labels are the integers from 0, and some of them may not occur.
    let is_index = |text: &&str| text.parse::<usize>().is_ok_and(|index| index < count);
    let unexpected_codes = (0..values.len()).filter(|code| !is_index(&values[*code]));
    let Some(rarest) = unexpected_codes.min_by_key(|code| dictionary.row_counts[*code]) else {
        return Ok((0..count.min(MAX_CATEGORIES)).map(|index| index.to_string()).collect());
    };

    let label_summary =
        format!("{} different labels ({})", class_names.len(), format_name_list(&class_names));
    Err(match class_names.len() > count || values.iter().any(is_index) {
        true => format!(
            "{} is outside the {count} classes that the job expects; the data have {label_summary}",
            describe_label(collector, rarest, values[rarest])
        ),
        false => format!("has {label_summary}, but the job expects {count} classes"),
    })
}
