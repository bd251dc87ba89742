//! Prints the results of commands: as tables and text, or as JSON documents with --json.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;

pub use api::shown::{ago, bytes, clip, metric, span};
pub use api::{count, now_ms};
use comfy_table::Table;
use comfy_table::presets::NOTHING;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use crate::args::Global;
use crate::error::{Context, Result};

/// The exit code when the reader of standard output has closed it, the same as after SIGPIPE.
const EXIT_CLOSED_PIPE: i32 = 141;

/// Prints a JSON document as one line. Exits if the write fails: see [`exit_on_write_error`].
pub fn json(document: &impl Serialize) {
    match serde_json::to_string(document) {
        Ok(text) => line(&text),
        Err(error) => eprintln!("error: cannot print the result as JSON: {error}"),
    }
}

/// Prints one line. Exits if the write fails: see [`exit_on_write_error`]. An embedded cluster and
/// its ranks then end too, and `cluster resume` continues the job.
pub fn line(text: &str) {
    if let Err(error) = writeln!(std::io::stdout(), "{text}")
        && !is_closed_terminal(&error)
    {
        end_unread(&error);
    }
}

/// Returns whether a write failed because the terminal closed. That also sends SIGHUP, which ends
/// the command as Ctrl-C does.
fn is_closed_terminal(error: &std::io::Error) -> bool {
    let is_device = |found: std::fs::Metadata| found.file_type().is_char_device();
    error.raw_os_error() == Some(nix::errno::Errno::EIO as i32)
        && std::fs::metadata("/proc/self/fd/1").is_ok_and(is_device)
}

/// Ends the process because standard output cannot be written. There is no message if the reader
/// has closed it, as `head` does. Other errors, such as a full disk, are printed.
pub fn end_unread(error: &std::io::Error) -> ! {
    if error.kind() == std::io::ErrorKind::BrokenPipe {
        std::process::exit(EXIT_CLOSED_PIPE);
    }
    eprintln!("error: cannot write the result: {error}");
    std::process::exit(i32::from(api::ExitClass::Internal.code()));
}

/// Prints one line. Returns an error if that fails, for callers that must clean up first.
pub fn try_line(text: &str) -> Result<()> {
    writeln!(std::io::stdout(), "{text}").or_internal("cannot write the result")
}

/// Restricts a redirected standard output to its owner. Call this before printing a secret, or jobs
/// on this host could read the file.
pub fn keep_private() {
    make_private(Path::new("/proc/self/fd/1"));
}

/// Restricts a file that holds a secret to its owner. Pipes and terminals are left unchanged.
pub fn make_private(path: &Path) {
    let found = std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file);
    let mode = found.map_or(0, |found| found.permissions().mode());
    if mode & 0o077 != 0
        && let Err(error) = std::fs::set_permissions(path, PermissionsExt::from_mode(mode & 0o700))
    {
        let path = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        eprintln!(
            "warning: `{}` has a secret, but other users can read it ({error}): delete it after use",
            path.display()
        );
    }
}

/// Prints `document` with --json, and otherwise `text`.
pub fn result(global: &Global, document: &impl Serialize, text: &str) {
    match global.json {
        true => json(document),
        false => line(text),
    }
}

/// Prints one document per record with --json, and otherwise a table.
pub fn list<T: Serialize>(
    global: &Global,
    records: &[T],
    header: &[&str],
    row: impl FnMut(&T) -> Vec<String>,
    empty: &str,
) {
    match global.json {
        true => records.iter().for_each(json),
        false => table(header, records.iter().map(row).collect(), empty),
    }
}

/// Prints rows under a header, or only `empty_message` if there are none.
pub fn table(header: &[&str], rows: Vec<Vec<String>>, empty: &str) {
    if rows.is_empty() {
        return line(empty);
    }
    let header = header.iter().map(|name| cell(name).to_uppercase()).collect();
    self::rows([header].into_iter().chain(rows).collect());
}

/// Like [`print_table`], but inserts a project column if the rows belong to several projects.
pub fn table_of_projects<'a>(
    header: &[&str],
    mut rows: Vec<Vec<String>>,
    projects: impl IntoIterator<Item = &'a str>,
    empty: &str,
) {
    let (mut header, projects) = (header.to_vec(), Vec::from_iter(projects));
    if projects.iter().any(|it| *it != projects[0]) && !header.contains(&"project") {
        header.insert(1, "project");
        for (row, project) in rows.iter_mut().zip(projects) {
            row.insert(1, project.to_owned());
        }
    }
    table(&header, rows, empty);
}

/// Like [`print_list`], but inserts a project column if the records belong to several projects.
pub fn list_of_projects<'a, T: Serialize>(
    global: &Global,
    records: &[T],
    header: &[&str],
    row: impl FnMut(&T) -> Vec<String>,
    projects: impl IntoIterator<Item = &'a str>,
    empty: &str,
) {
    match global.json {
        true => records.iter().for_each(json),
        false => table_of_projects(header, records.iter().map(row).collect(), projects, empty),
    }
}

/// Prints rows in aligned columns.
pub fn rows(table_rows: Vec<Vec<String>>) {
    let mut table = Table::new();
    table.load_preset(NOTHING);
    table.add_rows(table_rows.iter().map(|row| row.iter().map(|text| cell(text)).collect::<Vec<_>>()));
    for text in table.to_string().lines() {
        line(text.trim_end());
    }
}

/// Converts untrusted text to a single line that cannot control the terminal.
pub fn cell(text: &str) -> String {
    worker::plain(text).replace(['\n', '\t'], " ")
}

/// Formats metrics, such as "accuracy 0.9731, loss 0.0912".
pub fn metrics(values: &BTreeMap<String, f64>) -> String {
    let shown: Vec<String> =
        values.iter().map(|(name, value)| format!("{} {}", cell(name), metric(*value))).collect();
    shown.join(", ")
}

/// Creates a progress bar that counts bytes, and is hidden if there is no terminal.
pub fn progress_bar(doing: &str) -> ProgressBar {
    let bar = ProgressBar::new(0).with_message(doing.to_owned());
    match ProgressStyle::with_template("  {msg} [{bar:32}] {bytes}/{total_bytes}") {
        Ok(style) => bar.with_style(style.progress_chars("=> ")),
        Err(_) => bar,
    }
}
