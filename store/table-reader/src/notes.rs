//! Collects the notes shown to users about how a table was read.

use crate::format_names;

const MAX_NOTES: usize = 50;

/// Deduplicates notes, tracking the files or columns that each applies to.
pub(crate) struct NoteCollector {
    has_multiple_files: bool,
    /// Each entry is (note, is a column note, names of the affected columns or files).
    entries: Vec<(String, bool, Vec<String>)>,
}

impl NoteCollector {
    pub(crate) fn new(file_count: usize) -> Self {
        Self { has_multiple_files: file_count > 1, entries: Vec::new() }
    }

    fn push(&mut self, note: String, is_column_note: bool, name: &str) {
        match self.entries.iter_mut().take(MAX_NOTES).find(|it| it.0 == note) {
            Some(entry) => entry.2.push(name.into()),
            None => self.entries.push((note, is_column_note, vec![name.into()])),
        }
    }

    pub(crate) fn add_for_file(&mut self, file: &str, notes: impl IntoIterator<Item = String>) {
        notes.into_iter().for_each(|note| self.push(note, false, file));
    }

    pub(crate) fn add_for_column(&mut self, name: &str, note: String) {
        self.push(note, true, name);
    }

    pub(crate) fn finish(self) -> Vec<String> {
        let overflow = self
            .entries
            .len()
            .checked_sub(MAX_NOTES + 1)
            .map(|overflow| format!("and {} more notes", overflow + 1));

        let format_entry =
            |(note, is_column_note, names): (String, bool, Vec<String>)| match is_column_note {
                true => format!("column {}: {note}", format_names(names)),
                false if self.has_multiple_files => format!("{}: {note}", format_names(names)),
                false => note,
            };
        self.entries.into_iter().take(MAX_NOTES).map(format_entry).chain(overflow).collect()
    }
}
