//! Prints or installs an AppArmor profile that allows user namespaces to this program. Ubuntu 24.04
//! refuses them to programs without one.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use api::ExitClass;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::args::GlobalArgs;
use crate::error::{CliError, Result};
use crate::output;
use crate::processes::current_binary;

const TEMPLATE: &str = include_str!("cohort.apparmor");
/// AppArmor loads the profiles in this folder at boot.
const PROFILE_DIR: &str = "/etc/apparmor.d";
/// The characters that end a quoted path, or make it a pattern that matches other programs.
const SPECIAL_CHARACTERS: &str = "\"\\*?[]{}^";

struct Profile {
    /// Contains a hash of the program's path, so that each installation has its own profile.
    name: String,
    text: String,
}

impl Profile {
    fn for_program(program: &Path) -> Result<Self> {
        let is_special = |it: char| it.is_control() || SPECIAL_CHARACTERS.contains(it);
        let Some(path) = program.to_str().filter(|path| !path.contains(is_special)) else {
            let message = format!(
                "an AppArmor profile cannot name `{}`: move the program to a path without any of \
                 {SPECIAL_CHARACTERS}",
                program.display()
            );
            return Err(CliError::new(ExitClass::Usage, message));
        };

        let name = format!("cohort-{}", api::hex(&Sha256::digest(path)[..4]));
        let text = TEMPLATE.replace("PROFILE_NAME", &name).replace("PROGRAM_PATH", path);
        Ok(Self { name, text })
    }

    fn file(&self) -> PathBuf {
        Path::new(PROFILE_DIR).join(&self.name)
    }

    fn print_json(&self) {
        output::print_json(&json!({ "file": self.file(), "profile": self.text }));
    }
}

pub(super) fn print_profile(global: &GlobalArgs) -> Result<()> {
    let profile = Profile::for_program(&current_binary()?)?;
    if global.json {
        profile.print_json();
    } else {
        profile.text.lines().for_each(output::print_line);
    }
    Ok(())
}

pub(super) fn install_profile(global: &GlobalArgs) -> Result<()> {
    let profile = Profile::for_program(&current_binary()?)?;
    let file = profile.file();
    let was_installed = file.exists();

    fs::write(&file, &profile.text).map_err(|error| {
        let message = format!(
            "cannot write `{}`: {error}; run this as root, on a host with AppArmor",
            file.display()
        );
        CliError::new(ExitClass::Usage, message)
    })?;

    if let Err(problem) = load_profile(&file) {
        // A profile that does not load would make AppArmor's service fail at the next boot.
        if !was_installed {
            let _ = fs::remove_file(&file);
        }
        let message = format!(
            "cannot load the profile: {problem}; it needs AppArmor 4, and hosts with an earlier \
             version do not need it"
        );
        return Err(CliError::new(ExitClass::Usage, message));
    }

    if global.json {
        profile.print_json();
    } else {
        output::print_line(&format!("installed `{}`; restart this host's workers", file.display()));
    }
    Ok(())
}

/// Loads a profile into the kernel. The error is the parser's message.
fn load_profile(file: &Path) -> Result<(), String> {
    let output = Command::new("apparmor_parser").arg("--replace").arg(file).output();
    let output = output.map_err(|error| format!("apparmor_parser: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_names_exactly_one_program() {
        let profile = |path: &str| Profile::for_program(Path::new(path)).ok();

        let first = profile("/home/ann@corp/my tools/cluster").expect("a profile");
        let header = format!("profile {} \"/home/ann@corp/my tools/cluster\" flags", first.name);
        assert!(first.text.contains(&header), "{}", first.text);
        assert_ne!(first.name, profile("/usr/bin/cluster").expect("a profile").name);

        for path in ["/a/*/cluster", "/a/{b,c}/cluster", "/a\"/cluster", "/a\n/cluster"] {
            assert!(profile(path).is_none(), "{path}");
        }
    }
}
