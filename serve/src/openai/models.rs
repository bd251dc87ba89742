//! `GET /v1/models`: lists the valid values of a request's `model`.

use algorithms::RequestPreprocessor;
use serde_json::{Value, json};

use super::envelope::unix_seconds;

/// The model as deployed. Any name that has never belonged to an adapter also selects it.
pub(crate) const DEFAULT_MODEL_ID: &str = "default";
/// The model without an adapter.
pub(crate) const BASE_MODEL_ID: &str = "base";

/// The `/v1/models` entries for one deployed model and its adapters. The default entry comes first.
pub(crate) struct ModelList(Vec<Value>);

impl ModelList {
    pub(crate) fn from_preprocessor(preprocessor: Option<&RequestPreprocessor>) -> Self {
        let adapters = preprocessor.map(RequestPreprocessor::adapter_names).unwrap_or_default();
        let base = (!adapters.is_empty()).then_some(BASE_MODEL_ID);
        let has_chat = preprocessor.and_then(RequestPreprocessor::tool_call_format).is_some();
        let entry = |id: &str| {
            model_entry(id, preprocessor.map(RequestPreprocessor::context_length), has_chat)
        };
        let adapter_ids = adapters.iter().map(String::as_str);
        Self([DEFAULT_MODEL_ID].into_iter().chain(base).chain(adapter_ids).map(entry).collect())
    }

    /// Lists a model without adapters. `context_length` is in tokens.
    pub(crate) fn single(context_length: Option<usize>, has_chat: bool) -> Self {
        Self(vec![model_entry(DEFAULT_MODEL_ID, context_length, has_chat)])
    }

    /// Lists the default entry, and then `names`.
    pub(crate) fn with_adapters(
        names: &[&str],
        context_length: Option<usize>,
        has_chat: bool,
    ) -> Self {
        let ids = [DEFAULT_MODEL_ID].into_iter().chain(names.iter().copied());
        Self(ids.map(|id| model_entry(id, context_length, has_chat)).collect())
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({ "object": "list", "data": self.0 })
    }

    /// Returns the entry for `id`, or the default entry.
    pub(crate) fn find(&self, id: &str) -> &Value {
        self.0.iter().find(|entry| entry["id"] == id).unwrap_or(&self.0[0])
    }
}

fn model_entry(id: &str, context_length: Option<usize>, has_chat: bool) -> Value {
    json!({
        "id": id,
        "object": "model",
        "created": unix_seconds(),
        "owned_by": "cohort",
        "max_model_len": context_length,
        "chat": has_chat,
    })
}
