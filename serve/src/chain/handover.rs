//! How a flow hands its columns to the next model of a chain: with their names, if that model knows names.

use serde::Deserialize;
use serde_json::Value;
use sniff::spelling::Names;
use sniff::{Column, Inputs, Type};

const ANY: &str = "*/*";
const NAMED: &str = "text/csv; header=present";
/// The model then does not look for the decimal commas of its own training data.
const EXACT: &str = "text/csv; exact=1; header=present";

/// What a container is asked for, so that the next one can read it.
#[derive(Debug, PartialEq)]
pub(super) struct Handover {
    pub(super) accept: &'static str,
    /// What the caller is told with each answer.
    pub(super) note: Option<String>,
}

impl Default for Handover {
    fn default() -> Self {
        Self { accept: ANY, note: None }
    }
}

fn listed<'a>(columns: impl IntoIterator<Item = &'a Column>) -> String {
    let names = columns.into_iter().map(|column| format!("`{}`", column.name));
    api::shown::clip(&names.collect::<Vec<_>>().join(", "), 300)
}

impl Handover {
    /// From the layouts of a container and of the next one. An error if no request could get an answer.
    pub(super) fn between(flow: &Value, model: &Value) -> Result<Self, String> {
        let (Ok(outputs), Ok(model)) =
            (Vec::<Column>::deserialize(&flow["outputs"]), Inputs::deserialize(model))
        else {
            return Ok(Self::default());
        };
        let columns = &model.layout.columns;
        if !model.layout.has_header || model.needed.iter().any(|at| *at >= columns.len()) {
            return Ok(Self::default());
        }
        let names: Vec<String> = outputs.iter().map(|column| column.name.clone()).collect();
        let found = Names::new(columns.iter().map(|column| &column.name)).find_all(&names);
        let missing = model.needed.iter().filter(|at| !found.contains(&Some(**at)));
        let missing: Vec<&Column> = missing.map(|at| &columns[*at]).collect();
        if missing.is_empty() {
            // Only the model knows how to read a text that it takes for a number or a date.
            let is_raw = |(output, at): (&Column, &Option<usize>)| {
                let needed = at.filter(|at| model.needed.contains(at));
                output.kind == Type::Text && needed.is_some_and(|at| columns[at].kind != Type::Text)
            };
            let accept = if outputs.iter().zip(&found).any(is_raw) { NAMED } else { EXACT };
            return Ok(Self { accept, note: None });
        }
        let lack =
            format!("the model needs {}, but the flow gives {}", listed(missing), listed(&outputs));
        let is_unrelated = found.iter().all(Option::is_none) && found.len() >= model.needed.len();
        // Format 4 has used only positions, so its flows may have renamed a column.
        let is_in_place = |order: Vec<usize>| {
            found.iter().zip(order).all(|(at, own)| at.is_none_or(|at| at == own))
        };
        let is_renamed =
            flow["is_earlier"] == true && model.order(found.len()).is_some_and(is_in_place);
        if is_unrelated || is_renamed {
            return Ok(Self { accept: ANY, note: Some(format!("{lack}, so positions count")) });
        }
        Err(format!("{lack}; combine the flow with a model that was trained on its tables"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn flow(names: &str, kind: &str, is_earlier: bool) -> Value {
        let outputs =
            Vec::from_iter(names.split(',').map(|it| json!({ "name": it, "type": kind })));
        json!({ "outputs": outputs, "is_earlier": is_earlier })
    }

    fn model(has_header: bool) -> Value {
        let columns = ["y", "a", "b"].map(|name| json!({ "name": name, "type": "number" }));
        json!({ "layout": { "has_header": has_header, "columns": columns }, "needed": [1, 2] })
    }

    #[test]
    fn only_a_model_with_names_gets_those_of_a_flow() {
        let (numbers, texts) = (flow("B,more,a", "number", true), flow("b,a", "text", false));
        for (first, second, accept) in [
            (&numbers, model(true), EXACT),
            (&texts, model(true), NAMED),
            (&numbers, model(false), ANY),
            (&numbers, Value::Null, ANY),
            (&model(true), model(true), ANY),
        ] {
            assert_eq!(Handover::between(first, &second), Ok(Handover { accept, note: None }));
        }
    }

    #[test]
    fn a_column_that_the_flow_lacks_is_named() {
        let between =
            |names, is_earlier| Handover::between(&flow(names, "number", is_earlier), &model(true));
        for (names, is_earlier) in [("c,d", false), ("a,d", true), ("y,a,d", true)] {
            let found = between(names, is_earlier).expect("by position");
            assert_eq!(found.accept, ANY);
            assert!(found.note.is_some_and(|it| it.ends_with("so positions count")));
        }
        for (names, is_earlier) in
            [("a,d", false), ("d,a", true), ("a,y,d", true), ("a", true), ("c", false)]
        {
            let error = between(names, is_earlier).expect_err("no fit");
            assert!(error.contains("`b`, but the flow gives `"), "{error}");
        }
    }
}
