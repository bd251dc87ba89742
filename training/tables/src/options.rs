//! What a job and its algorithm say about a table.

use api_job::schema::{Hyperparameter, ignored, integer, text};
use serde::{Deserialize, Serialize};

/// Most features of a table.
pub(crate) const FEATURES_MAX: usize = 100_000_000;

/// What an algorithm learns to predict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Target {
    /// Nothing. If a table has a label, it is read as a number, and is NaN if it is none.
    None,
    /// A number.
    Number,
    /// One of this many classes, or of as many as the table has.
    Classes(Option<usize>),
}

/// The values of [`hyperparameters`].
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Options {
    /// The name or number of the label's column.
    pub label: Option<String>,
    /// The number of features that the job expects.
    pub feature_dim: Option<usize>,
    /// A list of columns to leave out.
    pub ignored_columns: String,
    /// A list of columns that hold categories.
    pub categorical_columns: String,
}

/// The hyperparameters of every algorithm that reads tables.
pub fn hyperparameters() -> Vec<Hyperparameter> {
    let feature_dim = integer(
        "feature_dim",
        1,
        (1, FEATURES_MAX as i64),
        "The number of features. It is found in the data, and checked if you set it.",
    );
    vec![
        text(
            "label",
            "",
            "The name of the label's column, or its number from 1. By default it is the column named \
             `label`, or the first one without a header.",
        )
        .auto(),
        Hyperparameter { tunable: false, ..feature_dim.auto() },
        text("ignored_columns", "", "Columns to leave out: names or numbers, separated by commas."),
        text(
            "categorical_columns",
            "",
            "Columns whose numbers stand for categories, or that have more than 1000 different texts.",
        ),
        ignored("force_dense", "The values decide whether rows are dense or sparse."),
    ]
}

/// The items of `a, b` or of `["a", "b"]`, as JSON or Python writes it.
pub(crate) fn items(list: &str) -> Vec<String> {
    serde_json::from_str(list).unwrap_or_else(|_| {
        let list = list.trim();
        let list = list.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(list);
        let items = list.split(',').map(|item| item.trim().trim_matches(['\'', '"']));
        items.filter(|item| !item.is_empty()).map(String::from).collect()
    })
}
