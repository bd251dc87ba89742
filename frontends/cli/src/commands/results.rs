//! Adds the feature importances and ROC curves stored with a model to `--json` output.

use std::path::Path;
use std::time::Duration;

use serde_json::{Map, Value, json};
use store::{Store, Tree};

use crate::args::Global;
use crate::context::Access;
use crate::error::Result;

const FILE: &str = "pictures.json";
const BYTES_MAX: u64 = 32 << 20;
/// Limits the wait for the store, so that commands still work on a machine that cannot reach it.
const PATIENCE: Duration = Duration::from_secs(5);

fn fields(json: &[u8]) -> Map<String, Value> {
    let pictures: Vec<Value> = serde_json::from_slice(json).unwrap_or_default();
    let of_type = |kind: &'static str| pictures.iter().filter(move |it| it["type"] == kind);
    let is_importance =
        |it: &&Value| it["title"].as_str().is_some_and(|title| title.starts_with("Importance"));
    let bars = of_type("bars").filter(is_importance).filter_map(|it| it["bars"].as_array());
    let importances = bars.flatten().map(|bar| json!({ "feature": bar[0], "share": bar[1] }));
    let roc = of_type("roc").map(|it| json!({ "title": it["title"], "curves": it["curves"] }));

    let all = [("importances", Vec::from_iter(importances)), ("roc", Vec::from_iter(roc))];
    let found = all.into_iter().filter(|(_, list)| !list.is_empty());
    found.map(|(name, list)| (name.to_owned(), list.into())).collect()
}

async fn stored(global: &Global, key: &str) -> Result<Map<String, Value>> {
    let (_, section) = Access::find(global)?;
    let store = Store::open(&section, &section.uri)?;
    let tree = Tree::of_model(&store, key).await?;
    let Some((_, file)) = tree.files().find(|(path, _)| *path == FILE) else {
        return Ok(Map::new());
    };
    Ok(fields(&store.get_bounded(&file.key, BYTES_MAX).await?))
}

/// Adds the chart data of the model stored at `key` to `document`. For a local run, `folder` holds
/// the model's files instead.
pub(super) async fn add_results(
    global: &Global,
    document: &mut Value,
    (key, folder): (&str, Option<&Path>),
) {
    let found = match folder {
        Some(folder) => fields(&std::fs::read(folder.join(FILE)).unwrap_or_default()),
        None => {
            let why = match tokio::time::timeout(PATIENCE, stored(global, key)).await {
                Ok(found) => found.map_err(|error| error.message().to_owned()),
                Err(_) => Err("the store does not answer".to_owned()),
            };
            why.unwrap_or_else(|reason| {
                eprintln!("note: the model's importances and ROC curves cannot be read: {reason}");
                Map::new()
            })
        }
    };

    for (name, value) in found {
        document[name] = value;
    }
}
