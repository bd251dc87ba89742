//! The settings and column information that control how rows are parsed.

use std::borrow::Cow;

use data::{LABEL_COLUMN_NAMES, excerpt};
use table_reader::spelling::KnownCategories;
use table_reader::{ColumnType, Table, TableLayout};

use crate::columns::{CellRole, ColumnKind, ColumnSchema, find_label_column};
use crate::options::{TableOptions, TargetKind, parse_column_list};

/// Why rows are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadPurpose {
    Training,
    HeldOut,
    /// No row may be skipped, and labels are not required.
    Request,
}

#[derive(Clone)]
pub(crate) struct ParsePlan<'a> {
    pub(crate) purpose: ReadPurpose,
    pub(crate) target: TargetKind,
    pub(crate) options: &'a TableOptions,
    /// `None` until the first training file is opened.
    pub(crate) columns: Option<Cow<'a, ColumnSchema>>,
    /// How the columns were formatted in the file. `None` for vector data.
    pub(crate) layout: Option<Cow<'a, TableLayout>>,
    /// The training categories. Empty while the training data is being read.
    pub(crate) categories: &'a [KnownCategories],
    /// The number of numeric values per row. When training on vectors, this is known only if the
    /// job sets `feature_dim`.
    pub(crate) numeric_count: Option<usize>,
    /// Whether the training data had labels.
    pub(crate) had_labels: bool,
    /// Whether the model comes from a release that stored no layout. Its categories are normalized
    /// like labels: `NA` is empty, and `007` is `7`.
    pub(crate) is_legacy_model: bool,
    /// Whether a legacy model's training data used decimal commas.
    pub(crate) had_decimal_commas: bool,
    /// Whether the first rows have proved insufficient to infer the layout.
    pub(crate) needs_full_scan: bool,
    /// Whether the content type is CSV.
    pub(crate) is_declared_csv: bool,
    /// Options taken from the content type's parameters.
    pub(crate) reader_options: table_reader::ReadOptions,
    /// The number of leading label columns, from the content type.
    pub(crate) label_size: Option<usize>,
    /// The names of the feature field and the label field, from the content type.
    pub(crate) attributes: Vec<String>,
}

impl<'a> ParsePlan<'a> {
    /// Creates a plan with no column information.
    pub(crate) fn new(purpose: ReadPurpose, target: TargetKind, options: &'a TableOptions) -> Self {
        Self {
            purpose,
            target,
            options,
            columns: None,
            layout: None,
            categories: &[],
            numeric_count: None,
            had_labels: false,
            is_legacy_model: false,
            had_decimal_commas: false,
            needs_full_scan: false,
            is_declared_csv: false,
            reader_options: table_reader::ReadOptions::default(),
            label_size: None,
            attributes: Vec::new(),
        }
    }

    pub(crate) fn is_training(&self) -> bool {
        self.purpose == ReadPurpose::Training
    }

    pub(crate) fn needs_label(&self) -> bool {
        self.target != TargetKind::None && self.purpose != ReadPurpose::Request
    }

    pub(crate) fn has_classes(&self) -> bool {
        self.needs_label() && self.target_has_classes()
    }

    pub(crate) fn target_has_classes(&self) -> bool {
        matches!(self.target, TargetKind::Classes(_))
    }

    /// Returns the label column names by which a header row can be recognized. Excludes `y`, the
    /// last conventional name, which is just as likely to be a class value in a data row.
    pub(crate) fn label_names(&self) -> Vec<String> {
        let default_names = LABEL_COLUMN_NAMES[..LABEL_COLUMN_NAMES.len() - 1]
            .iter()
            .map(|name| (*name).to_owned());
        self.options
            .label
            .iter()
            .filter(|name| !name.is_empty())
            .cloned()
            .chain(default_names)
            .collect()
    }

    /// Returns, for each categorical column, whether it was inferred rather than listed by the job.
    pub(crate) fn inferred_category_flags(&self) -> Vec<bool> {
        let Some(columns) = self.columns.as_ref().filter(|_| self.is_training()) else {
            return Vec::new();
        };

        let listed_columns = parse_column_list(&self.options.categorical_columns);
        let listed_columns: Vec<usize> =
            listed_columns.iter().filter_map(|it| columns.find_column("", it).ok()).collect();
        let category_columns =
            columns.list.iter().enumerate().filter(|(_, it)| it.kind == ColumnKind::Category);
        category_columns.map(|(index, _)| !listed_columns.contains(&index)).collect()
    }

    /// Returns whether the first of `width` unnamed columns is an unused label. SageMaker's
    /// `text/csv` has a label unless stated otherwise.
    pub(crate) fn implies_label(&self, width: usize) -> bool {
        let TableOptions { label, feature_dim, ignored_columns, .. } = self.options;
        self.is_declared_csv
            && self.target == TargetKind::None
            && self.label_size.is_none()
            && label.as_ref().is_none_or(String::is_empty)
            && ignored_columns.is_empty()
            && feature_dim.is_some_and(|features| features + 1 == width)
    }

    pub(crate) fn count_columns(&self, kind: ColumnKind) -> usize {
        self.columns.as_ref().map_or(0, |columns| columns.of_kind(kind).count())
    }

    /// Describes a column for a message. `slot` is its index among the columns of that kind.
    pub(crate) fn describe_column(&self, kind: ColumnKind, slot: usize) -> String {
        match self.columns.as_ref().and_then(|columns| columns.of_kind(kind).nth(slot)) {
            Some(column) => format!("column `{}`", excerpt(&column.name)),
            None => format!("feature {slot}"),
        }
    }

    /// Finds the label among the fields of a record that holds a vector.
    pub(crate) fn find_label_field(&self, names: &[impl AsRef<str>]) -> Option<usize> {
        let declared_label = self.attributes.get(1).or(self.options.label.as_ref());
        match declared_label.filter(|name| !name.is_empty()) {
            Some(declared_label) => names.iter().position(|name| name.as_ref() == declared_label),
            None => find_label_column(names, self.target),
        }
    }

    /// Prepares to read a file whose rows are vectors.
    pub(crate) fn init_for_vectors(&mut self) -> Result<(), String> {
        let TableOptions { ignored_columns, categorical_columns, .. } = self.options;
        if self.columns.is_none() {
            if !ignored_columns.is_empty() || !categorical_columns.is_empty() {
                return Err(
                    "contains vectors, which have no columns: remove `ignored_columns` and \
                            `categorical_columns`"
                        .into(),
                );
            }
            self.columns = Some(Cow::default());
            self.numeric_count = self.options.feature_dim;
        }
        Ok(())
    }

    /// Adopts the columns of the first training table, and returns their roles.
    pub(crate) fn init_from_table(&mut self, table: &Table) -> Result<Vec<CellRole>, String> {
        let columns = ColumnSchema::from_table(table);
        let is_implied = !columns.has_names && self.implies_label(columns.list.len());
        let label_size = self.label_size.or(is_implied.then_some(1));
        let columns = columns.apply_options(label_size, self.options, self.target)?;
        let roles = columns.roles();

        let mut used_columns =
            table.layout.columns.iter().zip(&roles).filter(|it| *it.1 != CellRole::Skip);
        if let Some((column, _)) =
            used_columns.find(|it| it.0.majority_type == Some(ColumnType::Text))
        {
            return Err(format!(
                "column `{}` contains lists or structs: add it to `ignored_columns`, or make a \
                 list of numbers the only column besides the label",
                excerpt(&column.name)
            ));
        }

        self.numeric_count = Some(columns.of_kind(ColumnKind::Number).count());
        self.columns = Some(Cow::Owned(columns));
        self.layout = Some(Cow::Owned(table.layout.clone()));
        Ok(roles)
    }
}
