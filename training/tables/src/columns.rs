//! The columns of the training data, and what each is used for.

use data::{LABEL_COLUMN_NAMES, excerpt, is_index_column};
use serde::{Deserialize, Serialize};
use table_reader::{ColumnType, Table};

use crate::options::{TableOptions, TargetKind, parse_column_list};

/// How a column is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ColumnKind {
    Number,
    Category,
    Label,
    #[serde(rename = "left_out")]
    Ignored,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Column {
    /// The header name, or the 1-based column number if there is no header.
    pub(crate) name: String,
    pub(crate) kind: ColumnKind,
}

/// How a cell is used. The payload is the column's index among the numeric or the categorical
/// training columns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CellRole {
    Number(u32),
    Category(u32),
    Label,
    #[default]
    Skip,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ColumnSchema {
    /// Empty if the rows are vectors.
    pub(crate) list: Vec<Column>,
    pub(crate) has_names: bool,
}

impl ColumnSchema {
    /// Infers the columns of a table. Strings and dates are categorical, and index columns are
    /// ignored.
    pub(crate) fn from_table(table: &Table) -> Self {
        let header = table.parts.iter().find_map(|part| part.header.as_ref());
        // A data frame without column names is exported with the header `0,1,2,…`. These numbers do
        // not count as names.
        let is_numbered = |names: &&Vec<String>| {
            let names = names.iter().filter(|name| !name.is_empty());
            names.clone().count() > 2
                && names.zip(0..).all(|(name, index)| *name == format!("{index}"))
        };
        let is_csv = table.parts.iter().all(|part| part.format == table_reader::TableFormat::Csv);
        let has_names = header.is_some() && !(is_csv && header.as_ref().is_some_and(is_numbered));

        let list = table.layout.columns.iter().enumerate().map(|(index, column)| {
            let name = &column.name;
            let is_unnamed = name.starts_with("_c") && header.is_some_and(|it| !it.contains(name));
            let is_row_counter = table.parts.iter().any(|part| part.is_range_index(name));
            let kind = match column.majority_type.unwrap_or(column.kind) {
                _ if is_unnamed || is_row_counter || is_index_column(name) => ColumnKind::Ignored,
                // The type of an empty column cannot be inferred.
                _ if column.is_blank => ColumnKind::Number,
                ColumnType::Integer | ColumnType::Number | ColumnType::Boolean => {
                    ColumnKind::Number
                }
                ColumnType::Text | ColumnType::Date | ColumnType::Timestamp => ColumnKind::Category,
            };
            Column { name: if has_names { name.clone() } else { (index + 1).to_string() }, kind }
        });
        Self { list: list.collect(), has_names }
    }

    /// Marks the label, and the columns that the job lists as categorical or ignored. `label_size`
    /// is the number of leading label columns, as declared in the content type.
    pub(crate) fn apply_options(
        self,
        label_size: Option<usize>,
        options: &TableOptions,
        target: TargetKind,
    ) -> Result<Self, String> {
        let mut columns = self;
        let names: Vec<String> = columns.list.iter().map(|column| column.name.clone()).collect();
        let names = columns.has_names.then_some(&names[..]);

        for (key, list, kind) in [
            ("categorical_columns", &options.categorical_columns, ColumnKind::Category),
            ("ignored_columns", &options.ignored_columns, ColumnKind::Ignored),
        ] {
            for name in parse_column_list(list) {
                let index = columns.find_column(key, &name)?;
                columns.list[index].kind = kind;
            }
        }

        let needs_label = target != TargetKind::None;
        let label = match (options.label.as_deref().filter(|it| !it.is_empty()), names) {
            (Some(name), _) => Some(columns.find_column("label", name)?),
            (None, Some(names)) => {
                find_label_column(names, target).or(label_size.filter(|size| *size > 0).map(|_| 0))
            }
            (None, None) => label_size.map_or(needs_label, |size| size > 0).then_some(0),
        };
        // Only the first of several label columns is used. It is marked as the label below.
        let label_columns = label_size.filter(|_| label == Some(0)).unwrap_or(0);
        columns
            .list
            .iter_mut()
            .take(label_columns)
            .for_each(|column| column.kind = ColumnKind::Ignored);

        match label {
            Some(index) => columns.list[index].kind = ColumnKind::Label,
            None if !needs_label => {}
            None if names.is_none() => {
                return Err("the content type says `label_size=0`, but a label is needed".into());
            }
            None => {
                return Err(format!(
                    "no column is named `label`: set the hyperparameter `label` to one of {}",
                    format_name_list(columns.list.iter().map(|column| &column.name))
                ));
            }
        }
        Ok(columns)
    }

    /// Returns the index of the column `name`, which was given in the hyperparameter `key`.
    pub(crate) fn find_column(&self, key: &str, name: &str) -> Result<usize, String> {
        let names = || self.list.iter().map(|column| &column.name);
        // `table_reader` calls unnamed columns `_c0`, `_c1`, … in its messages, so accept these
        // names too.
        let placeholder_number =
            name.strip_prefix("_c").and_then(|index| index.parse::<u32>().ok());
        let placeholder_number =
            placeholder_number.filter(|_| !self.has_names).map(|index| index as usize + 1);
        let column_number = name
            .parse::<usize>()
            .ok()
            .or(placeholder_number)
            .filter(|index| (1..=self.list.len()).contains(index));

        let exact_match =
            names().position(|it| it == name).or(column_number.map(|index| index - 1));
        exact_match.or_else(|| names().position(|it| it.eq_ignore_ascii_case(name))).ok_or_else(
            || {
                let hint = match self.has_names {
                    true => format!("the columns are {}", format_name_list(names())),
                    false => {
                        format!(
                            "the table has no header: specify a column number from 1 to {}",
                            self.list.len()
                        )
                    }
                };
                format!("`{key}` refers to the column `{}`, but {hint}", excerpt(name))
            },
        )
    }

    pub(crate) fn of_kind(&self, kind: ColumnKind) -> impl Iterator<Item = &Column> {
        self.list.iter().filter(move |column| column.kind == kind)
    }

    /// Returns the role of each training column.
    pub(crate) fn roles(&self) -> Vec<CellRole> {
        let mut numbers = 0..;
        let mut categories = 0..;
        let roles = self.list.iter().map(|column| match column.kind {
            ColumnKind::Number => numbers.next().map(CellRole::Number),
            ColumnKind::Category => categories.next().map(CellRole::Category),
            ColumnKind::Label => Some(CellRole::Label),
            ColumnKind::Ignored => Some(CellRole::Skip),
        });
        roles.flatten().collect()
    }
}

/// Finds a column with a conventional label name.
pub(crate) fn find_label_column(names: &[impl AsRef<str>], target: TargetKind) -> Option<usize> {
    // In unsupervised data, skip the last conventional name, `y`, which is more likely a
    // coordinate.
    let label_names =
        &LABEL_COLUMN_NAMES[..LABEL_COLUMN_NAMES.len() - usize::from(target == TargetKind::None)];
    label_names
        .iter()
        .find_map(|label| names.iter().position(|name| name.as_ref().eq_ignore_ascii_case(label)))
}

/// Formats the first few names for a message, and counts the rest.
pub(crate) fn format_name_list(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    const MAX_SHOWN: usize = 16;
    let mut names = names.into_iter();
    let formatted =
        names.by_ref().take(MAX_SHOWN).map(|text| format!("`{}`", excerpt(text.as_ref())));
    let formatted = formatted.collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => formatted,
        remaining => format!("{formatted} and {remaining} more"),
    }
}
