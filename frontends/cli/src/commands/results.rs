//! Adds the feature importances and ROC curves stored with a model to `--json` output.

use std::path::Path;
use std::time::Duration;

use serde_json::{Map, Value, json};
use store::{FileTree, Store};

use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::Result;

const CHARTS_FILE: &str = "pictures.json";
const MAX_FILE_BYTES: u64 = 32 << 20;
/// Limits the wait for the store, so that commands still work on a machine without access to the
/// store.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

fn parse_chart_fields(json: &[u8]) -> Map<String, Value> {
    let charts: Vec<Value> = serde_json::from_slice(json).unwrap_or_default();
    let of_type = |kind: &'static str| charts.iter().filter(move |it| it["type"] == kind);
    let is_importance =
        |it: &&Value| it["title"].as_str().is_some_and(|title| title.starts_with("Importance"));
    let bars = of_type("bars").filter(is_importance).filter_map(|it| it["bars"].as_array());
    let importances = bars.flatten().map(|bar| json!({ "feature": bar[0], "share": bar[1] }));
    let roc = of_type("roc").map(|it| json!({ "title": it["title"], "curves": it["curves"] }));

    let sections = [("importances", Vec::from_iter(importances)), ("roc", Vec::from_iter(roc))];
    let non_empty_sections = sections.into_iter().filter(|(_, list)| !list.is_empty());
    non_empty_sections.map(|(name, list)| (name.to_owned(), list.into())).collect()
}

async fn fetch_chart_fields(global: &GlobalArgs, key: &str) -> Result<Map<String, Value>> {
    let (_, store_config) = ClusterAccess::find(global)?;
    let store = Store::open(&store_config, &store_config.uri)?;
    let tree = FileTree::load_model(&store, key).await?;
    let Some((_, file)) = tree.files().find(|(path, _)| *path == CHARTS_FILE) else {
        return Ok(Map::new());
    };
    Ok(parse_chart_fields(&store.get_bounded(&file.key, MAX_FILE_BYTES).await?))
}

/// Adds the chart data of the model stored at `key` to `document`. For a local run, `folder` holds
/// the model's files instead.
pub(super) async fn add_results(
    global: &GlobalArgs,
    document: &mut Value,
    key: &str,
    folder: Option<&Path>,
) {
    let chart_fields = match folder {
        Some(folder) => {
            parse_chart_fields(&std::fs::read(folder.join(CHARTS_FILE)).unwrap_or_default())
        }
        None => {
            let fetch_result =
                match tokio::time::timeout(STORE_TIMEOUT, fetch_chart_fields(global, key)).await {
                    Ok(result) => result.map_err(|error| error.message().to_owned()),
                    Err(_) => Err("the store does not respond".to_owned()),
                };
            fetch_result.unwrap_or_else(|reason| {
                eprintln!("note: the model's importances and ROC curves cannot be read: {reason}");
                Map::new()
            })
        }
    };

    for (name, value) in chart_fields {
        document[name] = value;
    }
}
