//! `cluster monitor labels`: converts a table of labels to a SageMaker ground truth file.

use std::path::Path;

use coordinator::task_handlers::window;
use coordinator_core::kinds::analysis::hour_folder;
use coordinator_core::kinds::monitor::Monitor;
use serde_json::json;
use table_reader::{ColumnType, ReadOptions, Table, TableSource};

use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// The size limit for a label file, which is read into memory whole.
const MAX_FILE_BYTES: u64 = 256 << 20;

pub(super) async fn upload_labels(global: &GlobalArgs, name: &str, file: &Path) -> Result<()> {
    let read_error = format!("cannot read `{}`", file.display());
    if file.metadata().or_usage(&read_error)?.len() > MAX_FILE_BYTES {
        return Err(CliError::usage(format!("{read_error}: it has more than 256 MiB; split it")));
    }
    let (lines, label_count) = to_ground_truth(std::fs::read(file).or_usage(&read_error)?)
        .map_err(|problem| CliError::usage(format!("`{}`: {problem}", file.display())))?;

    let (access, store) = ClusterAccess::find(global)?;
    let monitor = access.connect().await?.record::<Monitor>(name).await?;
    let Some(folder) = monitor.spec.labels else {
        let message = format!(
            "monitor `{name}` watches {}, and reads no labels",
            monitor.spec.subject.name()
        );
        return Err(CliError::usage(message)
            .with_hint("only monitors with --watch quality or --watch bias read labels"));
    };

    let key = format!("{}/{}.jsonl", hour_folder(api::now_ms()), store::nonce());
    window::write_file(&store, &folder, &key, lines).await?;

    let uri = format!("{}/{key}", folder.trim_end_matches('/'));
    let message = format!(
        "sent {}; the next run joins them with their requests",
        output::format_count(label_count, "label")
    );
    output::print_result(global, &json!({ "labels": label_count, "uri": uri }), &message);
    Ok(())
}

/// Converts a table of ids and labels to ground truth JSON Lines. Also returns the label count.
fn to_ground_truth(bytes: Vec<u8>) -> Result<(Vec<u8>, u64), String> {
    // `_c0` is the first column. Read the ids as text, so that `007` keeps its zeros.
    let types = [("_c0".to_owned(), ColumnType::Text)].into();
    let options = ReadOptions { header: Some(true), types, ..ReadOptions::default() };
    let table = Table::open(vec![TableSource::from_bytes("the table", bytes)], &options)?;

    let [_, label_column] = &table.layout.columns[..] else {
        let column_count = output::format_count(table.layout.columns.len(), "column");
        return Err(format!("found {column_count}, expected 2: the id and the label"));
    };
    if !table.layout.has_header || table_reader::parse_number(&label_column.name, '.').is_some() {
        return Err("its first line is a label: start with a header row, such as `id,label`".into());
    }
    table.notes.iter().for_each(|note| eprintln!("note: {note}"));

    let mut lines = Vec::new();
    let mut label_count = 0;
    table.for_each_row(|row| {
        let id = row.raw_cell(0);
        let normalized_label = row.cells().nth(1).unwrap_or_default();
        if id.is_empty() || normalized_label.is_empty() {
            return Err(format!("row {} is missing its id or label", label_count + 1));
        }

        // Class labels keep their original spelling, such as `True`.
        let is_number = matches!(label_column.kind, ColumnType::Integer | ColumnType::Number);
        let label =
            table_reader::quote_cell(if is_number { normalized_label } else { row.raw_cell(1) });
        let line = json!({
            "groundTruthData": { "data": label, "encoding": "CSV" },
            "eventMetadata": { "eventId": id },
            "eventVersion": "0",
        });
        lines.extend(format!("{line}\n").bytes());
        label_count += 1;
        Ok(())
    })?;

    if label_count == 0 { Err("it has no labels".into()) } else { Ok((lines, label_count)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_stay_text_and_labels_become_csv() {
        let convert = |table: &str| {
            let lines = String::from_utf8(to_ground_truth(table.into())?.0).expect("UTF-8");
            let format_id_and_label = |line: &str| {
                let line: serde_json::Value = serde_json::from_str(line).expect("JSON");
                format!("{}={}", line["eventMetadata"]["eventId"], line["groundTruthData"]["data"])
            };
            Ok::<_, String>(lines.lines().map(format_id_and_label).collect::<Vec<_>>().join(" "))
        };

        assert_eq!(convert("id;price\n007;12,5\n"), Ok(r#""007"="12.5""#.into()));
        assert_eq!(convert("id,label\n1,NA\n2,\"a,b\"\n"), Ok(r#""1"="NA" "2"="\"a,b\"""#.into()));
        assert!(convert("a,1\nb,0\n").is_err_and(|error| error.contains("first line is a label")));
    }
}
