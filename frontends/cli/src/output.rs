//! Prints the results of commands: as tables and text, or as JSON documents with --json.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;

pub use api::display::{format_ago, format_bytes, format_duration, format_metric, truncate};
pub use api::{format_count, now_ms};
use comfy_table::Table;
use comfy_table::presets::NOTHING;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use crate::args::GlobalArgs;
use crate::error::{ErrorContext, Result};

/// The exit code when the reader of standard output has closed it, the same as after SIGPIPE.
const EXIT_CLOSED_PIPE: i32 = 141;

/// Prints a JSON document as one line. Exits if the write fails: see [`exit_on_write_error`].
pub fn print_json(document: &impl Serialize) {
    match serde_json::to_string(document) {
        Ok(text) => print_line(&text),
        Err(error) => eprintln!("error: cannot print the result as JSON: {error}"),
    }
}

/// Prints one line. Exits if the write fails: see [`exit_on_write_error`]. An embedded cluster and
/// its ranks then end too, and `cluster resume` continues the job.
pub fn print_line(text: &str) {
    if let Err(error) = writeln!(std::io::stdout(), "{text}")
        && !is_closed_terminal(&error)
    {
        exit_on_write_error(&error);
    }
}

/// Returns whether a write failed because the terminal closed. Such an error can be ignored: the
/// terminal also sends SIGHUP, which ends the command as Ctrl-C does.
fn is_closed_terminal(error: &std::io::Error) -> bool {
    let is_device = |metadata: std::fs::Metadata| metadata.file_type().is_char_device();
    error.raw_os_error() == Some(nix::errno::Errno::EIO as i32)
        && std::fs::metadata("/proc/self/fd/1").is_ok_and(is_device)
}

/// Ends the process because standard output cannot be written. There is no message if the reader
/// has closed it, as `head` does. Other errors, such as a full disk, are printed.
pub fn exit_on_write_error(error: &std::io::Error) -> ! {
    if error.kind() == std::io::ErrorKind::BrokenPipe {
        std::process::exit(EXIT_CLOSED_PIPE);
    }
    eprintln!("error: cannot write the result: {error}");
    std::process::exit(i32::from(api::ExitClass::Internal.code()));
}

/// Prints one line. Returns an error if that fails, for callers that must clean up first.
pub fn try_print_line(text: &str) -> Result<()> {
    writeln!(std::io::stdout(), "{text}").or_internal("cannot write the result")
}

/// Restricts a redirected standard output to its owner, and fails if it cannot. Call this before
/// creating or printing a secret, or jobs on this host could read the file.
pub fn make_stdout_private() -> Result<()> {
    make_private(Path::new("/proc/self/fd/1"))
        .or_usage(
            "the output would hold a secret, but goes to a file that other users can read and \
             that cannot be made private",
        )
        .map_err(|error| {
            error.with_hint("redirect it to a file of your own, or pipe it through `cat`")
        })
}

/// Restricts a file that holds a secret to its owner. Pipes and terminals are left unchanged.
pub fn make_private(path: &Path) -> std::io::Result<()> {
    let metadata = std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file);
    let mode = metadata.map_or(0, |metadata| metadata.permissions().mode());
    if mode & 0o077 != 0 {
        std::fs::set_permissions(path, PermissionsExt::from_mode(mode & 0o700))?;
    }
    Ok(())
}

/// Prints `document` with --json, and otherwise `text`.
pub fn print_result(global: &GlobalArgs, document: &impl Serialize, text: &str) {
    match global.json {
        true => print_json(document),
        false => print_line(text),
    }
}

/// Prints one document per record with --json, and otherwise a table.
pub fn print_list<T: Serialize>(
    global: &GlobalArgs,
    records: &[T],
    header: &[&str],
    format_row: impl FnMut(&T) -> Vec<String>,
    empty_message: &str,
) {
    match global.json {
        true => records.iter().for_each(print_json),
        false => print_table(header, records.iter().map(format_row).collect(), empty_message),
    }
}

/// Prints rows under a header, or only `empty_message` if there are none.
pub fn print_table(header: &[&str], rows: Vec<Vec<String>>, empty_message: &str) {
    if rows.is_empty() {
        return print_line(empty_message);
    }
    let header = header.iter().map(|name| sanitize(name).to_uppercase()).collect();
    print_rows([header].into_iter().chain(rows).collect());
}

/// Like [`print_table`], but inserts a project column if the rows belong to several projects.
pub fn print_table_with_projects<'a>(
    header: &[&str],
    mut rows: Vec<Vec<String>>,
    projects: impl IntoIterator<Item = &'a str>,
    empty_message: &str,
) {
    let mut header = header.to_vec();
    let projects = Vec::from_iter(projects);
    if projects.iter().any(|it| *it != projects[0]) && !header.contains(&"project") {
        header.insert(1, "project");
        for (row, project) in rows.iter_mut().zip(projects) {
            row.insert(1, project.to_owned());
        }
    }
    print_table(&header, rows, empty_message);
}

/// Like [`print_list`], but inserts a project column if the records belong to several projects.
pub fn print_list_with_projects<'a, T: Serialize>(
    global: &GlobalArgs,
    records: &[T],
    header: &[&str],
    format_row: impl FnMut(&T) -> Vec<String>,
    projects: impl IntoIterator<Item = &'a str>,
    empty_message: &str,
) {
    match global.json {
        true => records.iter().for_each(print_json),
        false => print_table_with_projects(
            header,
            records.iter().map(format_row).collect(),
            projects,
            empty_message,
        ),
    }
}

/// Prints rows in aligned columns.
pub fn print_rows(table_rows: Vec<Vec<String>>) {
    let mut table = Table::new();
    table.load_style(NOTHING);
    table.add_rows(
        table_rows.iter().map(|row| row.iter().map(|text| sanitize(text)).collect::<Vec<_>>()),
    );
    for text in table.to_string().lines() {
        print_line(text.trim_end());
    }
}

/// Converts untrusted text to a single line that cannot control the terminal.
pub fn sanitize(text: &str) -> String {
    worker::strip_escapes(text).replace(['\n', '\t'], " ")
}

/// Formats metrics, such as "accuracy 0.9731, loss 0.0912".
pub fn format_metrics(values: &BTreeMap<String, f64>) -> String {
    let parts: Vec<String> = values
        .iter()
        .map(|(name, value)| format!("{} {}", sanitize(name), format_metric(*value)))
        .collect();
    parts.join(", ")
}

/// Creates a progress bar that counts bytes, and is hidden if there is no terminal.
pub fn progress_bar(label: &str) -> ProgressBar {
    let bar = ProgressBar::new(0).with_message(label.to_owned());
    match ProgressStyle::with_template("  {msg} [{bar:32}] {bytes}/{total_bytes}") {
        Ok(style) => bar.with_style(style.progress_chars("=> ")),
        Err(_) => bar,
    }
}
