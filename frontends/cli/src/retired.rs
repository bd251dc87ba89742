//! Warns about retired flags and settings, which earlier releases used but which no longer have an
//! effect.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use api::document;
use api::retired::{RetiredSetting, SETTINGS};

/// Warns about a retired flag or setting, only once even if its file is read several times.
pub fn warn(name: &str, reason: &str) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if PRINTED.lock().unwrap_or_else(PoisonError::into_inner).insert(name.to_owned()) {
        eprintln!("warning: `{name}` no longer has an effect: {reason}; you can remove it");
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

/// Warns about retired settings in a file and in the `--set` values.
pub fn warn_about_settings(file: Option<&Path>, overrides: &[String]) {
    let table = explicit_settings(file, overrides);
    for RetiredSetting { section, key, explanation: reason } in SETTINGS {
        if table.get(section).is_some_and(|section| section.get(key).is_some()) {
            warn(&format!("{section}.{key}"), reason);
        }
    }
}
