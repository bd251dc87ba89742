//! Chooses how a flow (a data preparation container) passes its columns to the next model in a
//! chain: by name, if the model has column names.

use serde::Deserialize;
use serde_json::Value;
use table_reader::spelling::NameMatcher;
use table_reader::{Column, ColumnType, ModelInputs};

const ACCEPT_ANY: &str = "*/*";
const ACCEPT_CSV_WITH_HEADER: &str = "text/csv; header=present";
/// With `exact=1`, the model does not expect decimal commas, even if its training data had them.
const ACCEPT_EXACT_CSV: &str = "text/csv; exact=1; header=present";

/// The output format to request from a container, so that the next one can read it.
#[derive(Debug, PartialEq)]
pub(super) struct HandoverFormat {
    pub(super) accept: &'static str,
    /// A note for the client, attached to every response.
    pub(super) note: Option<String>,
}

impl Default for HandoverFormat {
    fn default() -> Self {
        Self { accept: ACCEPT_ANY, note: None }
    }
}

fn format_column_names<'a>(columns: impl IntoIterator<Item = &'a Column>) -> String {
    let names = columns.into_iter().map(|column| format!("`{}`", column.name));
    api::display::truncate(&names.collect::<Vec<_>>().join(", "), 300)
}

impl HandoverFormat {
    /// Chooses the format from the layouts (column descriptions) of two consecutive containers.
    /// Fails if no request could succeed.
    pub(super) fn negotiate(flow: &Value, model: &Value) -> Result<Self, String> {
        let (Ok(outputs), Ok(model)) =
            (Vec::<Column>::deserialize(&flow["outputs"]), ModelInputs::deserialize(model))
        else {
            return Ok(Self::default());
        };

        let columns = &model.layout.columns;
        if !model.layout.has_header
            || model.required_columns.iter().any(|index| *index >= columns.len())
        {
            return Ok(Self::default());
        }

        let names: Vec<String> = outputs.iter().map(|column| column.name.clone()).collect();
        let model_indices =
            NameMatcher::new(columns.iter().map(|column| &column.name)).find_all(&names);
        let missing =
            model.required_columns.iter().filter(|index| !model_indices.contains(&Some(**index)));
        let missing: Vec<&Column> = missing.map(|index| &columns[*index]).collect();

        if missing.is_empty() {
            // Only the model knows how to parse a string column that it treats as a number or a
            // date.
            let needs_model_parsing = |(output, index): (&Column, &Option<usize>)| {
                let required_index = index.filter(|index| model.required_columns.contains(index));
                output.kind == ColumnType::Text
                    && required_index.is_some_and(|index| columns[index].kind != ColumnType::Text)
            };
            let accept = if outputs.iter().zip(&model_indices).any(needs_model_parsing) {
                ACCEPT_CSV_WITH_HEADER
            } else {
                ACCEPT_EXACT_CSV
            };
            return Ok(Self { accept, note: None });
        }

        let mismatch = format!(
            "the model needs {}, but the flow produces {}",
            format_column_names(missing),
            format_column_names(&outputs)
        );
        // `is_earlier` marks a flow from format version 4, which matched columns by position only.
        // Such a flow may have renamed a column and still be valid.
        let matches_by_position = |order: Vec<usize>| {
            model_indices
                .iter()
                .zip(order)
                .all(|(index, expected_index)| index.is_none_or(|index| index == expected_index))
        };
        let is_legacy_positional_match = flow["is_earlier"] == true
            && model.order_for_width(model_indices.len()).is_some_and(matches_by_position);

        if is_legacy_positional_match {
            return Ok(Self {
                accept: ACCEPT_ANY,
                note: Some(format!("{mismatch}, so positions count")),
            });
        }
        Err(format!("{mismatch}; combine the flow with a model that was trained on its tables"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn flow_layout(names: &str, kind: &str, is_legacy: bool) -> Value {
        let outputs =
            Vec::from_iter(names.split(',').map(|it| json!({ "name": it, "type": kind })));
        json!({ "outputs": outputs, "is_earlier": is_legacy })
    }

    fn model_layout(has_header: bool) -> Value {
        let columns = ["y", "a", "b"].map(|name| json!({ "name": name, "type": "number" }));
        json!({ "layout": { "has_header": has_header, "columns": columns }, "needed": [1, 2] })
    }

    #[test]
    fn header_is_sent_only_to_models_with_column_names() {
        let numbers = flow_layout("B,more,a", "number", true);
        let texts = flow_layout("b,a", "text", false);
        for (first, second, accept) in [
            (&numbers, model_layout(true), ACCEPT_EXACT_CSV),
            (&texts, model_layout(true), ACCEPT_CSV_WITH_HEADER),
            (&numbers, model_layout(false), ACCEPT_ANY),
            (&numbers, Value::Null, ACCEPT_ANY),
            (&model_layout(true), model_layout(true), ACCEPT_ANY),
        ] {
            assert_eq!(
                HandoverFormat::negotiate(first, &second),
                Ok(HandoverFormat { accept, note: None })
            );
        }
    }

    #[test]
    fn reports_columns_missing_from_the_flow() {
        let negotiate = |names, is_legacy| {
            HandoverFormat::negotiate(&flow_layout(names, "number", is_legacy), &model_layout(true))
        };
        for (names, is_legacy) in [("c,d", true), ("a,d", true), ("y,a,d", true)] {
            let handover = negotiate(names, is_legacy).expect("by position");
            assert_eq!(handover.accept, ACCEPT_ANY);
            assert!(handover.note.is_some_and(|it| it.ends_with("so positions count")));
        }

        for (names, is_legacy) in
            [("a,d", false), ("d,a", true), ("a,y,d", true), ("a", true), ("c,d", false)]
        {
            let error = negotiate(names, is_legacy).expect_err("no fit");
            assert!(error.contains("`b`, but the flow produces `"), "{error}");
        }
    }
}
