//! `cluster monitor labels`: turns a table of labels into a file of SageMaker's ground truth.

use std::path::Path;

use coordinator::task_handlers::window;
use coordinator_core::kinds::analysis::hour_folder;
use coordinator_core::kinds::monitor::Monitor;
use serde_json::json;

use crate::args::Global;
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::output;

/// The whole file is in memory.
const BYTES_MAX: u64 = 256 << 20;

pub(super) async fn send(global: &Global, name: &str, file: &Path) -> Result<()> {
    let unreadable = format!("cannot read `{}`", file.display());
    if file.metadata().or_usage(&unreadable)?.len() > BYTES_MAX {
        return Err(CliError::usage(format!("{unreadable}: it has more than 256 MiB; split it")));
    }
    let (lines, labels) = ground_truth(&std::fs::read(file).or_usage(&unreadable)?)
        .map_err(|problem| CliError::usage(format!("`{}`: {problem}", file.display())))?;
    let (access, store) = Access::find(global)?;
    let monitor = access.connect().await?.record::<Monitor>(name).await?;
    let Some(folder) = monitor.spec.labels else {
        let text = format!(
            "monitor `{name}` watches {}, and reads no labels",
            monitor.spec.subject.name()
        );
        return Err(
            CliError::usage(text).with_hint("those with --watch quality or --watch bias do")
        );
    };
    let key = format!("{}/{}.jsonl", hour_folder(api::now_ms()), store::nonce());
    window::put(&store, &folder, &key, lines).await?;
    let uri = format!("{}/{key}", folder.trim_end_matches('/'));
    let text = format!(
        "sent {}; the next run joins them with their requests",
        output::count(labels, "label")
    );
    output::result(global, &json!({ "labels": labels, "uri": uri }), &text);
    Ok(())
}

/// The lines, and their number.
fn ground_truth(table: &[u8]) -> Result<(Vec<u8>, u64), String> {
    let mut reader = csv::Reader::from_reader(table);
    let header = reader.headers().map_err(|error| error.to_string())?;
    if header.len() != 2 {
        return Err(format!(
            "found {}, expected 2: the id and the label",
            output::count(header.len(), "column")
        ));
    }
    if header[1].trim().parse::<f64>().is_ok() {
        return Err(
            "its first line is a label: begin with a line of names, such as `id,label`".into()
        );
    }
    let (mut lines, mut labels) = (Vec::new(), 0);
    for row in reader.records() {
        let row = row.map_err(|error| error.to_string())?;
        let (id, label) = (row[0].trim(), row[1].trim());
        if id.is_empty() || label.is_empty() {
            return Err(format!("row {} lacks its id or its label", labels + 1));
        }
        let line = json!({
            "groundTruthData": { "data": label, "encoding": "CSV" },
            "eventMetadata": { "eventId": id },
            "eventVersion": "0",
        });
        lines.extend(format!("{line}\n").bytes());
        labels += 1;
    }
    if labels == 0 { Err("it has no labels".into()) } else { Ok((lines, labels)) }
}
