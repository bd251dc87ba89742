//! Warns about settings that have no effect.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use api::document;
use api::ignored::IgnoredSetting;

/// Warns about those of the settings that have not had a warning yet.
pub fn warn_about_ignored(settings: &[IgnoredSetting]) {
    for setting in settings {
        warn_once(&setting.name, &setting.to_string());
    }
}

/// Warns about each setting only once, even if its file is read several times.
pub fn warn_once(name: &str, message: &str) {
    static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if WARNED.lock().unwrap_or_else(PoisonError::into_inner).insert(name.to_owned()) {
        eprintln!("warning: {}", crate::output::sanitize(message));
    }
}

/// Returns the settings in a file and in the `--set` values, without defaults. Errors are ignored
/// here, and reported by the code that loads the settings.
pub fn explicit_settings(file: Option<&Path>, overrides: &[String]) -> toml::Table {
    let text = file.and_then(|path| document::read_text(path).ok()).unwrap_or_default();
    let mut table: toml::Table = text.parse().unwrap_or_default();
    let _ = api::job::apply_overrides(&mut table, overrides);
    table
}
