//! Reads a profile from `~/.aws/config` and `~/.aws/credentials`, as boto3 does.
//!
//! `rust-ini` reads an indented comment as part of the next key, and drops the indentation of a
//! nested setting that follows a comment. Either could select the wrong credentials or endpoint.

use std::collections::BTreeMap;
use std::path::PathBuf;

/// The settings in a section. A nested setting is keyed as `outer.inner`.
type IniSection = BTreeMap<String, String>;

/// The name of the selected profile and the files to read it from.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ProfileFiles {
    pub(super) name: String,
    pub(super) config: PathBuf,
    pub(super) credentials: PathBuf,
}

/// A profile's settings from both files.
#[derive(Default)]
pub(super) struct AwsProfile {
    pub(super) exists: bool,
    pub(super) config: IniSection,
    pub(super) credentials: IniSection,
    /// The section that the profile's `services` setting refers to.
    services: IniSection,
}

impl ProfileFiles {
    pub(super) fn new(env_var: &dyn Fn(&str) -> Option<String>) -> Self {
        let path_from_env = |name: &str, default: &str| {
            let path = env_var(name).unwrap_or_else(|| default.to_owned());
            match (path.strip_prefix("~/"), env_var("HOME")) {
                (Some(rest), Some(home)) => PathBuf::from(home).join(rest),
                _ => path.into(),
            }
        };

        let name = env_var("AWS_PROFILE").or_else(|| env_var("AWS_DEFAULT_PROFILE"));
        Self {
            name: name.unwrap_or_else(|| "default".to_owned()),
            config: path_from_env("AWS_CONFIG_FILE", "~/.aws/config"),
            credentials: path_from_env("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"),
        }
    }

    /// Reads the profile. As in the AWS SDKs, an unreadable file counts as empty.
    pub(super) fn read(&self) -> AwsProfile {
        let [config, credentials] = [&self.config, &self.credentials].map(|path| {
            parse_ini(&String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()))
        });
        let find_section = |kind: &str, name: &str| {
            let matches_title = |title: &str| match shlex::split(title).as_deref() {
                Some([title_kind, title_name]) => title_kind == kind && title_name == name,
                _ => title == "default" && kind == "profile" && name == title,
            };
            config
                .iter()
                .rfind(|(title, _)| matches_title(title))
                .map(|(_, section)| section.clone())
        };

        let config_section = find_section("profile", &self.name);
        let credentials_section = credentials.into_iter().rfind(|(title, _)| *title == self.name);
        let mut profile = AwsProfile {
            exists: config_section.is_some() || credentials_section.is_some(),
            config: config_section.unwrap_or_default(),
            credentials: credentials_section.unwrap_or_default().1,
            services: IniSection::new(),
        };

        let services = profile.get("services").and_then(|name| find_section("services", &name));
        profile.services = services.unwrap_or_default();
        profile
    }
}

impl AwsProfile {
    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.credentials.get(name).or(self.config.get(name)).cloned()
    }

    /// Returns the profile's S3 endpoint.
    pub(super) fn endpoint(&self) -> Option<String> {
        self.services.get("s3.endpoint_url").cloned().or_else(|| self.get("endpoint_url"))
    }
}

/// Parses a file into titled sections, skipping empty values and malformed lines.
fn parse_ini(text: &str) -> Vec<(String, IniSection)> {
    let mut sections: Vec<(String, IniSection)> = Vec::new();
    // The last top-level setting and its indentation.
    let mut parent: Option<(String, usize)> = None;

    for line in text.trim_start_matches('\u{feff}').lines() {
        let indent = line.len() - line.trim_start().len();
        let line = line.trim();
        if line.starts_with(['#', ';']) {
            continue;
        }
        if let Some((title, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            sections.push((title.trim().to_owned(), IniSection::new()));
            parent = None;
            continue;
        }

        let Some((name, value)) = line.split_once(['=', ':']) else { continue };
        let mut name = name.trim().to_lowercase();
        match &parent {
            Some((parent_name, parent_indent)) if indent > *parent_indent => {
                name = format!("{parent_name}.{name}")
            }
            _ => parent = Some((name.clone(), indent)),
        }
        if let Some((_, section)) = sections.last_mut().filter(|_| !value.trim().is_empty()) {
            section.insert(name, value.trim().to_owned());
        }
    }
    sections
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_is_independent_of_whitespace_and_comments() {
        let mut seed = 7_usize;
        let mut pick = |choices: &[&'static str]| {
            seed = seed.wrapping_mul(1_103_515_245).wrapping_add(12_345);
            choices[(seed >> 16) % choices.len()]
        };

        for _ in 0..300 {
            let line_ending = pick(&["\n", "\r\n", " \n\n"]);
            let indent = pick(&["", "  ", "\t"]);
            let noise = pick(&["", "# key = no", "; [other]", "ü", "[", "empty ="]);
            let value = pick(&["a/b+c==", "https://h:1/#x", "run --x=\"a b\" [1]"]);
            let bom = pick(&["", "\u{feff}"]);
            let name = pick(&["key=", "KEY = ", "key: "]);
            let text = format!(
                "{bom}[p] # note{line_ending}{indent}{noise}{line_ending}{indent}s3 ={line_ending}{indent}  key = inner{line_ending}\
                 {indent}{name}{value}{line_ending}"
            );

            let expected = [("key", value), ("s3.key", "inner")];
            let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
            assert_eq!(
                parse_ini(&text),
                [("p".to_owned(), IniSection::from(expected))],
                "{text:?}"
            );
        }
    }
}
