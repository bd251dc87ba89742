//! Collects what users are told about a table.

use crate::listed;

const NOTES_MAX: usize = 50;

/// Each note once, with the files or columns that it is about.
pub(crate) struct Notes {
    has_files: bool,
    all: Vec<(String, bool, Vec<String>)>,
}

impl Notes {
    pub(crate) fn new(files: usize) -> Self {
        Self { has_files: files > 1, all: Vec::new() }
    }

    fn push(&mut self, note: String, is_of_column: bool, name: &str) {
        match self.all.iter_mut().take(NOTES_MAX).find(|it| it.0 == note) {
            Some(known) => known.2.push(name.into()),
            None => self.all.push((note, is_of_column, vec![name.into()])),
        }
    }

    pub(crate) fn add(&mut self, file: &str, notes: impl IntoIterator<Item = String>) {
        notes.into_iter().for_each(|note| self.push(note, false, file));
    }

    pub(crate) fn of_column(&mut self, name: &str, note: String) {
        self.push(note, true, name);
    }

    pub(crate) fn finish(self) -> Vec<String> {
        let more = self
            .all
            .len()
            .checked_sub(NOTES_MAX + 1)
            .map(|more| format!("and {} more notes", more + 1));
        let whole = |(note, is_of_column, names): (String, bool, Vec<String>)| match is_of_column {
            true => format!("column {}: {note}", listed(names)),
            false if self.has_files => format!("{}: {note}", listed(names)),
            false => note,
        };
        self.all.into_iter().take(NOTES_MAX).map(whole).chain(more).collect()
    }
}
