//! `GET /v1/models`: the names that `model` in a request can have.

use algorithms::Reader;
use serde_json::{Value, json};

use super::envelope::now;

/// The model as it was deployed. Every name that was never an adapter's means the same.
pub(super) const DEFAULT: &str = "default";
/// The model without an adapter.
pub(super) const BASE: &str = "base";

/// The entries of a model, the default first.
pub(crate) struct Models(Vec<Value>);

impl Models {
    pub(crate) fn of(reader: Option<&Reader>) -> Self {
        let adapters = reader.map(Reader::adapters).unwrap_or_default();
        let base = (!adapters.is_empty()).then_some(BASE);
        let has_chat = reader.and_then(Reader::call_form).is_some();
        let entry = |id: &str| entry(id, reader.map(Reader::window), has_chat);
        let others = adapters.iter().map(String::as_str);
        Self([DEFAULT].into_iter().chain(base).chain(others).map(entry).collect())
    }

    /// Those of a model without adapters. `window`: its longest text, in tokens.
    pub(crate) fn one(window: Option<usize>, has_chat: bool) -> Self {
        Self(vec![entry(DEFAULT, window, has_chat)])
    }

    pub(crate) fn list(&self) -> Value {
        json!({ "object": "list", "data": self.0 })
    }

    /// The entry that answers to `id`.
    pub(crate) fn find(&self, id: &str) -> &Value {
        self.0.iter().find(|entry| entry["id"] == id).unwrap_or(&self.0[0])
    }
}

fn entry(id: &str, window: Option<usize>, has_chat: bool) -> Value {
    json!({
        "id": id,
        "object": "model",
        "created": now(),
        "owned_by": "cohort",
        "max_model_len": window,
        "chat": has_chat,
    })
}
