//! Warns about retired flags and settings, which earlier releases used but which no longer have an
//! effect, and about other settings without effect.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use api::document;
use api::ignored::IgnoredSetting;
use api::retired::{RetiredSetting, SETTINGS};

/// Warns about a retired flag or setting.
pub fn warn(name: &str, reason: &str) {
    warn_once(name, &format!("`{name}` no longer has an effect: {reason}; you can remove it"));
}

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

/// Warns about retired settings in a file and in the `--set` values, and returns them.
pub fn warn_about_settings(file: Option<&Path>, overrides: &[String]) -> Vec<IgnoredSetting> {
    let table = explicit_settings(file, overrides);
    let mut settings = Vec::new();
    for RetiredSetting { section, key, explanation: reason } in SETTINGS {
        if table.get(section).is_some_and(|section| section.get(key).is_some()) {
            let name = format!("{section}.{key}");
            warn(&name, reason);
            settings.push(IgnoredSetting::new(name, reason));
        }
    }
    settings
}
