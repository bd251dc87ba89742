//! The inferred description of a table. Models store it, so its serialized names must not change.

use serde::{Deserialize, Serialize};

use crate::spelling::KnownCategories;

/// The file in which a model stores its [`ModelInputs`].
pub const INPUTS_FILE: &str = "layout.json";

/// The type of a column.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ColumnType {
    /// Any string. Only an empty cell counts as missing.
    #[default]
    Text,
    /// A 64-bit integer.
    Integer,
    /// A finite number.
    Number,
    /// `true` or `false`.
    Boolean,
    /// Such as `2024-01-31`.
    Date,
    /// Such as `2024-01-31 12:00:00`, with a fraction and an offset if it has them.
    Timestamp,
}

impl ColumnType {
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Text => "a text",
            Self::Integer => "a whole number",
            Self::Number => "a number",
            Self::Boolean => "true or false",
            Self::Date => "a date",
            Self::Timestamp => "a date with a time",
        }
    }
}

/// A column, and how its cells were written.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Column {
    /// The name. Unnamed columns are `_c0`, `_c1` and so on.
    pub name: String,
    /// The column's type.
    #[serde(rename = "type")]
    pub kind: ColumnType,
    /// The decimal mark. Defaults to a point.
    pub decimal: Option<char>,
    /// Whether a point or comma is never a thousands separator, as for tree models in format
    /// version 4.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "has_no_groups")]
    pub has_no_digit_groups: bool,
    /// A `strptime` pattern, set if the dates could be read another way.
    pub date_format: Option<String>,
    /// The currency of the amounts, or `%`.
    pub unit: Option<String>,
    /// A time zone such as `Europe/Rome`, or `offset` if each cell has its own.
    pub zone: Option<String>,
    /// The type of most cells, if the column fell back to text (see `text_reason`). Models should
    /// not train on such a column.
    #[serde(rename = "usual")]
    pub majority_type: Option<ColumnType>,
    /// Why the column is text although it looks like another type.
    #[serde(rename = "doubt")]
    pub text_reason: String,
    /// Whether every cell is empty.
    pub is_blank: bool,
    /// Whether this is the unnamed index of a data frame.
    pub is_index: bool,
    /// The categories that the model knows.
    pub categories: Option<KnownCategories>,
}

/// How a table was read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TableLayout {
    /// The separator of the first file.
    pub separator: char,
    /// Whether the columns had names.
    pub has_header: bool,
    /// Additional strings that the user has declared as missing values.
    #[serde(rename = "missing")]
    pub missing_markers: Vec<String>,
    /// The columns, in the order of a normalized row.
    pub columns: Vec<Column>,
}

impl Default for TableLayout {
    fn default() -> Self {
        Self { separator: ',', has_header: true, missing_markers: Vec::new(), columns: Vec::new() }
    }
}

impl TableLayout {
    /// Returns the index of the column with this name.
    pub fn column_index(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name == name)
    }
}

/// Describes the table on which a model was trained. Columns are identified by their index in
/// `layout`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelInputs {
    /// The layout of the training table.
    pub layout: TableLayout,
    /// The columns needed for a prediction.
    #[serde(rename = "needed")]
    pub required_columns: Vec<usize>,
    /// The column that the model predicts.
    pub label: Option<usize>,
    /// The possible column orders of a headerless row. The first that matches its width is used.
    #[serde(rename = "orders")]
    pub headerless_orders: Option<Vec<Vec<usize>>>,
}

impl ModelInputs {
    /// Returns the columns of a headerless row with `width` cells.
    pub fn order_for_width(&self, width: usize) -> Option<Vec<usize>> {
        let indices = 0..self.layout.columns.len();
        match &self.headerless_orders {
            Some(headerless_orders) => {
                headerless_orders.iter().find(|order| order.len() == width).cloned()
            }
            None if width == self.required_columns.len() => Some(self.required_columns.clone()),
            None if self.label.is_some() && width + 1 == indices.len() => {
                Some(indices.filter(|index| Some(*index) != self.label).collect())
            }
            // Accept a row that includes the label only if the training table had a header.
            // Otherwise the extra cell is just as likely to be a mistake.
            None => (width == indices.len() && self.layout.has_header).then(|| indices.collect()),
        }
    }

    pub(crate) fn has_valid_indices(&self) -> bool {
        let mut indices =
            self.headerless_orders.iter().flatten().flatten().chain(&self.required_columns);
        indices.all(|index| *index < self.layout.columns.len())
    }
}
