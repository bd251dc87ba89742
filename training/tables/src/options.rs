//! Table settings that come from the job and its algorithm.

use api_job::schema::{Hyperparameter, ignored, integer, text};
use serde::{Deserialize, Serialize};

/// The maximum number of features in a table.
pub(crate) const MAX_FEATURES: usize = 100_000_000;

/// The kind of value that an algorithm predicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TargetKind {
    /// No target. Any label is read as a number, or as NaN if it is not numeric.
    None,
    /// A number.
    Number,
    /// A class. If the class count is `None`, it is inferred from the table.
    Classes(Option<usize>),
}

/// The values of [`hyperparameters`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TableOptions {
    /// The name or number of the label column.
    pub label: Option<String>,
    /// The number of features that the job expects.
    pub feature_dim: Option<usize>,
    /// A list of columns to leave out.
    pub ignored_columns: String,
    /// A list of columns that hold categories.
    pub categorical_columns: String,
}

/// Returns the hyperparameters shared by all tabular algorithms.
pub fn hyperparameters() -> Vec<Hyperparameter> {
    let feature_dim = integer(
        "feature_dim",
        1,
        (1, MAX_FEATURES as i64),
        "The number of features. It is inferred from the data, and checked if you set it.",
    );
    vec![
        text(
            "label",
            "",
            "The label column, by name or 1-based index. Defaults to the column named `label`, or \
             to the first column if there is no header.",
        )
        .auto(),
        Hyperparameter { tunable: false, ..feature_dim.auto() },
        text("ignored_columns", "", "Columns to ignore: names or numbers, separated by commas."),
        text(
            "categorical_columns",
            "",
            "Columns whose numbers represent categories, or that have more than 1000 distinct strings.",
        ),
        ignored("force_dense", "The values decide whether rows are dense or sparse."),
    ]
}

/// Parses `a, b`, or a JSON or Python list such as `["a", "b"]`.
pub(crate) fn parse_column_list(list: &str) -> Vec<String> {
    serde_json::from_str(list).unwrap_or_else(|_| {
        let list = list.trim();
        let list = list.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(list);
        let items = list.split(',').map(|item| item.trim().trim_matches(['\'', '"']));
        items.filter(|item| !item.is_empty()).map(String::from).collect()
    })
}
