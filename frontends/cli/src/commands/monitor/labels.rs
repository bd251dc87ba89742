//! `cluster monitor labels`: converts a table of labels to a SageMaker ground truth file.

use std::path::Path;

use coordinator::task_handlers::window;
use coordinator_core::kinds::analysis::hour_folder;
use coordinator_core::kinds::monitor::Monitor;
use serde_json::json;
use sniff::{Options, Source, Table, Type};

use crate::args::Global;
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::output;

/// The size limit for a label file, which is read into memory whole.
const BYTES_MAX: u64 = 256 << 20;

pub(super) async fn send(global: &Global, name: &str, file: &Path) -> Result<()> {
    let unreadable = format!("cannot read `{}`", file.display());
    if file.metadata().or_usage(&unreadable)?.len() > BYTES_MAX {
        return Err(CliError::usage(format!("{unreadable}: it has more than 256 MiB; split it")));
    }
    let (lines, labels) = ground_truth(std::fs::read(file).or_usage(&unreadable)?)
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

/// Converts a table of ids and labels to ground truth JSON Lines. Also returns the label count.
fn ground_truth(bytes: Vec<u8>) -> Result<(Vec<u8>, u64), String> {
    let types = [("_c0".to_owned(), Type::Text)].into();
    let options = Options { header: Some(true), types, ..Options::default() };
    let table = Table::open(vec![Source::bytes("the table", bytes)], &options)?;

    let [_, column] = &table.layout.columns[..] else {
        let found = output::count(table.layout.columns.len(), "column");
        return Err(format!("found {found}, expected 2: the id and the label"));
    };
    if !table.layout.has_header || sniff::number(&column.name, '.').is_some() {
        return Err(
            "its first line is a label: begin with a line of names, such as `id,label`".into()
        );
    }
    table.notes.iter().for_each(|note| eprintln!("note: {note}"));

    let (mut lines, mut labels) = (Vec::new(), 0);
    table.for_each_row(|row| {
        let (id, clean) = (row.as_typed(0), row.cells().nth(1).unwrap_or_default());
        if id.is_empty() || clean.is_empty() {
            return Err(format!("row {} lacks its id or its label", labels + 1));
        }

        // Class labels keep their original spelling, such as `True`.
        let is_number = matches!(column.kind, Type::Integer | Type::Number);
        let label = sniff::quoted(if is_number { clean } else { row.as_typed(1) });
        let line = json!({
            "groundTruthData": { "data": label, "encoding": "CSV" },
            "eventMetadata": { "eventId": id },
            "eventVersion": "0",
        });
        lines.extend(format!("{line}\n").bytes());
        labels += 1;
        Ok(())
    })?;

    if labels == 0 { Err("it has no labels".into()) } else { Ok((lines, labels)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_stay_text_and_labels_become_csv() {
        let read = |table: &str| {
            let lines = String::from_utf8(ground_truth(table.into())?.0).expect("UTF-8");
            let pair = |line: &str| {
                let line: serde_json::Value = serde_json::from_str(line).expect("JSON");
                format!("{}={}", line["eventMetadata"]["eventId"], line["groundTruthData"]["data"])
            };
            Ok::<_, String>(lines.lines().map(pair).collect::<Vec<_>>().join(" "))
        };

        assert_eq!(read("id;price\n007;12,5\n"), Ok(r#""007"="12.5""#.into()));
        assert_eq!(read("id,label\n1,NA\n2,\"a,b\"\n"), Ok(r#""1"="NA" "2"="\"a,b\"""#.into()));
        assert!(read("a,1\nb,0\n").is_err_and(|error| error.contains("first line is a label")));
    }
}
