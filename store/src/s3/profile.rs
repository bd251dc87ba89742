//! Reads a profile of `~/.aws/config` and `~/.aws/credentials`, as boto3 does.

use std::collections::BTreeMap;
use std::path::PathBuf;

/// The settings of a section. A nested one is named `outer.inner`.
type Section = BTreeMap<String, String>;

/// Which profile is wanted, and where it is.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Files {
    pub(super) name: String,
    pub(super) config: PathBuf,
    pub(super) credentials: PathBuf,
}

/// What the two files say about a profile.
#[derive(Default)]
pub(super) struct Profile {
    pub(super) exists: bool,
    pub(super) config: Section,
    pub(super) credentials: Section,
    /// The section that its setting `services` names.
    services: Section,
}

impl Files {
    pub(super) fn new(variable: &dyn Fn(&str) -> Option<String>) -> Self {
        let path = |name: &str, default: &str| {
            let path = variable(name).unwrap_or_else(|| default.to_owned());
            match (path.strip_prefix("~/"), variable("HOME")) {
                (Some(rest), Some(home)) => PathBuf::from(home).join(rest),
                _ => path.into(),
            }
        };
        let name = variable("AWS_PROFILE").or_else(|| variable("AWS_DEFAULT_PROFILE"));
        Self {
            name: name.unwrap_or_else(|| "default".to_owned()),
            config: path("AWS_CONFIG_FILE", "~/.aws/config"),
            credentials: path("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"),
        }
    }

    /// As in the SDKs, a file that cannot be read counts as empty.
    pub(super) fn read(&self) -> Profile {
        let [config, credentials] = [&self.config, &self.credentials]
            .map(|path| parse(&String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default())));
        let find = |kind: &str, name: &str| {
            let is_it = |title: &str| match shlex::split(title).as_deref() {
                Some([first, second]) => first == kind && second == name,
                _ => title == "default" && kind == "profile" && name == title,
            };
            config.iter().rfind(|(title, _)| is_it(title)).map(|(_, section)| section.clone())
        };
        let own = find("profile", &self.name);
        let keys = credentials.into_iter().rfind(|(title, _)| *title == self.name);
        let mut profile = Profile {
            exists: own.is_some() || keys.is_some(),
            config: own.unwrap_or_default(),
            credentials: keys.unwrap_or_default().1,
            services: Section::new(),
        };
        let services = profile.get("services").and_then(|name| find("services", &name));
        profile.services = services.unwrap_or_default();
        profile
    }
}

impl Profile {
    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.credentials.get(name).or(self.config.get(name)).cloned()
    }

    /// The address of its S3 server.
    pub(super) fn endpoint(&self) -> Option<String> {
        self.services.get("s3.endpoint_url").cloned().or_else(|| self.get("endpoint_url"))
    }
}

/// The sections of a file with their titles. Empty settings and lines of other forms are left out.
fn parse(text: &str) -> Vec<(String, Section)> {
    let mut sections: Vec<(String, Section)> = Vec::new();
    // The last setting that is not nested, with its indentation.
    let mut outer: Option<(String, usize)> = None;
    for line in text.trim_start_matches('\u{feff}').lines() {
        let (indent, line) = (line.len() - line.trim_start().len(), line.trim());
        if line.starts_with(['#', ';']) {
            continue;
        }
        if let Some((title, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            sections.push((title.trim().to_owned(), Section::new()));
            outer = None;
            continue;
        }
        let Some((name, value)) = line.split_once(['=', ':']) else { continue };
        let mut name = name.trim().to_lowercase();
        match &outer {
            Some((outer, least)) if indent > *least => name = format!("{outer}.{name}"),
            _ => outer = Some((name.clone(), indent)),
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
    fn values_survive_any_layout() {
        let mut seed = 7_usize;
        let mut pick = |choices: &[&'static str]| {
            seed = seed.wrapping_mul(1_103_515_245).wrapping_add(12_345);
            choices[(seed >> 16) % choices.len()]
        };
        for _ in 0..300 {
            let (end, indent) = (pick(&["\n", "\r\n", " \n\n"]), pick(&["", "  ", "\t"]));
            let noise = pick(&["", "# key = no", "; [other]", "ü", "[", "empty ="]);
            let value = pick(&["a/b+c==", "https://h:1/#x", "run --x=\"a b\" [1]"]);
            let (start, name) = (pick(&["", "\u{feff}"]), pick(&["key=", "KEY = ", "key: "]));
            let text = format!(
                "{start}[p] # note{end}{indent}{noise}{end}{indent}s3 ={end}{indent}  key = inner{end}\
                 {indent}{name}{value}{end}"
            );
            let expected = [("key", value), ("s3.key", "inner")];
            let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
            assert_eq!(parse(&text), [("p".to_owned(), Section::from(expected))], "{text:?}");
        }
    }
}
