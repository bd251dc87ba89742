//! What was decided about a table. Models store it, so its names stay.

use serde::{Deserialize, Serialize};

use crate::spelling::Known;

/// The file in which a model keeps its [`Inputs`].
pub const INPUTS_FILE: &str = "layout.json";

/// The type of a column.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Type {
    /// Only an empty cell is missing.
    #[default]
    Text,
    /// It fits 64 bits.
    Integer,
    /// Finite.
    Number,
    /// `true` or `false`.
    Boolean,
    /// Such as `2024-01-31`.
    Date,
    /// Such as `2024-01-31 12:00:00`, with a fraction and an offset if it has them.
    Timestamp,
}

impl Type {
    pub(crate) fn expected(self) -> &'static str {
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
    /// `_c0`, `_c1` and so on, if it has none.
    pub name: String,
    /// Its type.
    #[serde(rename = "type")]
    pub kind: Type,
    /// The decimal mark; a point if there is none.
    pub decimal: Option<char>,
    /// Whether a point or a comma is always a decimal mark, as for the trees of format 4.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_no_groups: bool,
    /// As for `strptime`, if its dates could be read in another way.
    pub date_format: Option<String>,
    /// The currency of its amounts, or `%`.
    pub unit: Option<String>,
    /// A name such as `Europe/Rome`, or `offset` if the cells have their own.
    pub zone: Option<String>,
    /// For a column that is text only because of `doubt`: the type of most cells. No model should learn from it.
    pub usual: Option<Type>,
    /// Why it is text, if it looks like something else.
    pub doubt: String,
    /// Whether all its cells are empty.
    pub is_blank: bool,
    /// Whether it is the unnamed index of a data frame.
    pub is_index: bool,
    /// The texts that a model knows.
    pub categories: Option<Known>,
}

/// How a table was read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Layout {
    /// That of its first file.
    pub separator: char,
    /// Whether the columns had names.
    pub has_header: bool,
    /// The user's own words for a missing value.
    pub missing: Vec<String>,
    /// The columns, in the order of the cells of a clean row.
    pub columns: Vec<Column>,
}

impl Default for Layout {
    fn default() -> Self {
        Self { separator: ',', has_header: true, missing: Vec::new(), columns: Vec::new() }
    }
}

impl Layout {
    /// The index of the column with this name.
    pub fn find(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name == name)
    }
}

/// What a model remembers of its table. All numbers are indices of columns.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inputs {
    /// That of training.
    pub layout: Layout,
    /// The columns without which it cannot answer.
    pub needed: Vec<usize>,
    /// What it predicts.
    pub label: Option<usize>,
    /// Which columns a row without a header may have. The first with its width counts.
    pub orders: Option<Vec<Vec<usize>>>,
}

impl Inputs {
    /// The columns of a row without a header.
    pub fn order(&self, width: usize) -> Option<Vec<usize>> {
        let all = 0..self.layout.columns.len();
        match &self.orders {
            Some(orders) => orders.iter().find(|order| order.len() == width).cloned(),
            None if width == self.needed.len() => Some(self.needed.clone()),
            None if self.label.is_some() && width + 1 == all.len() => {
                Some(all.filter(|at| Some(*at) != self.label).collect())
            }
            // Without names, one column too many is as likely to be a mistake as the label.
            None => (width == all.len() && self.layout.has_header).then(|| all.collect()),
        }
    }

    pub(crate) fn is_whole(&self) -> bool {
        let mut all = self.orders.iter().flatten().flatten().chain(&self.needed);
        all.all(|at| *at < self.layout.columns.len())
    }
}
