//! Reads a requirements.txt and the files that it includes as pip does, and writes them as one list that uv reads in the
//! same way, from any folder.
//!
//! Source: "Requirements File Format" in pip's reference.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use regex::{Captures, Regex};

/// Largest file. The lock files of large projects have a few megabytes.
const FILE_BYTES_MAX: u64 = 32 << 20;
/// Most files in one list.
const FILES_MAX: usize = 200;
/// What is escaped in a `file:` address.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_');
/// pip takes a word with one of these endings for a file.
const ARCHIVES: [&str; 7] = [".whl", ".zip", ".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz"];
/// The options that have a line of their own: the long name, another name, and whether a value follows.
const OPTIONS: [(&str, &str, bool); 14] = [
    ("--requirement", "-r", true),
    ("--constraint", "-c", true),
    ("--editable", "-e", true),
    ("--find-links", "-f", true),
    ("--index-url", "-i", true),
    ("--index-url", "--pypi-url", true),
    ("--extra-index-url", "", true),
    ("--no-binary", "", true),
    ("--only-binary", "", true),
    ("--trusted-host", "", true),
    ("--use-feature", "", true),
    ("--no-index", "", false),
    ("--prefer-binary", "", false),
    ("--pre", "", false),
];

static VARIABLE: LazyLock<Regex> = LazyLock::new(|| pattern(r"\$\{([A-Z0-9_]+)\}"));
static COMMENT: LazyLock<Regex> = LazyLock::new(|| pattern(r"(^|\s)#.*"));
/// The parts of `name[extra] @ place[extra] ; marker --hash=…`.
static PACKAGE: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r"^([\w.-]+\s*(?:\[[^\]]*\])?\s*@\s*)?(.*?)(\[[^\]]*\])?\s*(;.*|\s--.*)?$")
});

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the tests use every pattern")
}

/// Where the paths of a list lead.
#[derive(Clone, Debug, Default)]
pub(super) struct Places {
    /// The folder in which pip would run.
    pub(super) folder: PathBuf,
    /// Folders that are not mounted yet, and where their files are.
    pub(super) mounts: Vec<(PathBuf, PathBuf)>,
}

impl Places {
    /// `name`: a path, or a `file:` address.
    fn find(&self, folder: &Path, name: &str) -> PathBuf {
        let name = name.replace("${PROJECT_ROOT}", &self.folder.to_string_lossy());
        let path = match name.strip_prefix("file:") {
            Some(rest) => {
                let hosts = ["//localhost", "//"];
                let rest = hosts.iter().find_map(|host| rest.strip_prefix(host)).unwrap_or(rest);
                folder.join(OsStr::from_bytes(&percent_decode_str(rest).collect::<Vec<u8>>()))
            }
            None => folder.join(name),
        };
        let mounted = |(at, files): &(PathBuf, PathBuf)| {
            let rest = path.strip_prefix(at).ok()?;
            // A channel that is one file appears in a folder.
            Some(files.parent().filter(|_| files.is_file()).unwrap_or(files).join(rest))
        };
        self.mounts.iter().find_map(mounted).unwrap_or(path).components().collect()
    }
}

/// A package, or one option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Line {
    /// As the user wrote it. Its variables are not replaced, because they may be secrets.
    Text(String),
    /// It names a file or folder of this host.
    Local { before: String, path: PathBuf, after: String },
}

impl Line {
    /// The line for uv.
    pub(super) fn text(&self) -> String {
        match self {
            Self::Text(text) => expand(text),
            Self::Local { before, path, after } => format!("{before}{}{after}", address(path)),
        }
    }

    /// The name of its package.
    pub(super) fn name(&self) -> Option<String> {
        match self {
            Self::Text(text) => name(text),
            Self::Local { before, path, .. } => name(before).or_else(|| {
                let wheel = path.file_name()?.to_str()?.strip_suffix(".whl")?;
                name(wheel.split('-').next()?)
            }),
        }
    }

    pub(super) fn path(&self) -> Option<&Path> {
        match self {
            Self::Text(_) => None,
            Self::Local { path, .. } => Some(path),
        }
    }
}

/// A path as a `file:` address, which has no spaces and no commas.
pub(super) fn address(path: &Path) -> String {
    format!("file://{}", percent_encode(path.as_os_str().as_bytes(), ESCAPED))
}

/// The name at the start of a text, in the form in which names are compared.
fn name(text: &str) -> Option<String> {
    let end = text.find(|c: char| !(c.is_ascii_alphanumeric() || "-_.".contains(c)));
    let name = text[..end.unwrap_or(text.len())].to_lowercase().replace(['_', '.'], "-");
    name.starts_with(|c: char| c.is_ascii_alphanumeric()).then_some(name)
}

/// What some files ask for.
#[derive(Clone, Debug, Default)]
pub(super) struct List {
    /// The files and their texts.
    pub(super) files: Vec<(PathBuf, String)>,
    /// Packages and options.
    pub(super) requirements: Vec<Line>,
    pub(super) constraints: Vec<Line>,
    /// The files that were read, and whether as constraints.
    seen: BTreeSet<(PathBuf, bool)>,
}

impl List {
    pub(super) fn read(file: &Path, places: &Places) -> io::Result<Self> {
        let mut list = Self::default();
        list.include(file, false, places)?;
        Ok(list)
    }

    /// All lines.
    pub(super) fn lines(&self) -> impl Iterator<Item = &Line> {
        self.requirements.iter().chain(&self.constraints)
    }

    fn include(&mut self, file: &Path, is_constraint: bool, places: &Places) -> io::Result<()> {
        let text = read(file)?;
        if !self.seen.insert((file.canonicalize()?, is_constraint)) {
            return Ok(());
        }
        if self.seen.len() > FILES_MAX {
            return Err(io::Error::other(format!("it includes more than {FILES_MAX} files")));
        }
        self.files.push((file.to_owned(), text.clone()));
        for (number, line) in join(&text) {
            if line.starts_with('-') {
                self.add_options(&line, file, places).map_err(|error| {
                    let name = file.file_name().unwrap_or_default().display();
                    io::Error::new(error.kind(), format!("line {number} of {name}: {error}"))
                })?;
            } else if is_constraint {
                self.constraints.push(package(&line, places));
            } else {
                self.requirements.push(package(&line, places));
            }
        }
        Ok(())
    }

    fn add_options(&mut self, line: &str, file: &Path, places: &Places) -> io::Result<()> {
        let words = shlex::split(line).ok_or_else(|| io::Error::other("a quote is not closed"))?;
        let beside = file.parent().unwrap_or(Path::new(""));
        let mut words = words.into_iter();
        while let Some(word) = words.next() {
            let Some((option, has_value, attached)) = option(&word) else {
                // uv has options of its own, and reports the unknown ones.
                let rest: Vec<String> = [word].into_iter().chain(words).collect();
                self.requirements.push(Line::Text(rest.join(" ")));
                break;
            };
            if !has_value {
                self.requirements.push(Line::Text(option.into()));
                continue;
            }
            let value = attached.or_else(|| words.next());
            let value = value.ok_or_else(|| io::Error::other(format!("{word} needs a value")))?;
            let place = expand(&value);
            let line = match option {
                "--requirement" | "--constraint" if !is_remote(&place) => {
                    self.include(&places.find(beside, &place), option == "--constraint", places)?;
                    continue;
                }
                "--editable" => {
                    let rest: Vec<String> = [value].into_iter().chain(words.by_ref()).collect();
                    editable(&rest.join(" "), places)
                }
                "--find-links" if !is_remote(&place) => {
                    let path = Some(places.find(beside, &place)).filter(|path| path.exists());
                    let path = path.unwrap_or_else(|| places.find(&places.folder, &place));
                    Line::Local { before: format!("{option} "), path, after: String::new() }
                }
                _ => Line::Text(format!("{option} {value}")),
            };
            if option == "--index-url" {
                // The last one counts.
                let is_index =
                    |old: &Line| matches!(old, Line::Text(old) if old.starts_with(option));
                self.requirements.retain(|old| !is_index(old));
            }
            self.requirements.push(line);
        }
        Ok(())
    }
}

/// The long name of an option, whether it has a value, and the value if it is a part of the word.
fn option(word: &str) -> Option<(&'static str, bool, Option<String>)> {
    let (name, value) = match word.starts_with("--") {
        true => word.split_once('=').unwrap_or((word, "")),
        false => word.split_at_checked(2)?,
    };
    let exact = OPTIONS.iter().find(|(long, other, _)| *long == name || *other == name);
    // A long name can be shortened.
    let mut longer = OPTIONS.iter().filter(|(long, ..)| name.len() > 3 && long.starts_with(name));
    let (long, _, has_value) = exact.or_else(|| longer.next())?;
    Some((*long, *has_value, (!value.is_empty()).then(|| value.to_owned())))
}

pub(super) fn is_archive(name: &str) -> bool {
    ARCHIVES.iter().any(|ending| name.ends_with(ending))
}

fn is_remote(place: &str) -> bool {
    place.contains("://") && !place.starts_with("file:")
}

fn package(line: &str, places: &Places) -> Line {
    let is_path = |place: &str| place.starts_with('.') || place.contains('/') || is_archive(place);
    local(line, places, is_path).unwrap_or_else(|| Line::Text(line.to_owned()))
}

fn editable(line: &str, places: &Places) -> Line {
    match local(line, places, |_| true) {
        Some(Line::Local { before, path, after }) => {
            Line::Local { before: format!("-e {before}"), path, after }
        }
        // uv cannot edit a repository elsewhere, and no job does.
        _ => Line::Text(line.to_owned()),
    }
}

fn local(line: &str, places: &Places, is_path: impl Fn(&str) -> bool) -> Option<Line> {
    let line = expand(line);
    let parts = PACKAGE.captures(&line)?;
    let part = |number| parts.get(number).map_or("", |found| found.as_str());
    // After it is the name of the package, or a hash.
    let (place, fragment) = part(2).split_once('#').unwrap_or((part(2), ""));
    if is_remote(place) || !(is_path(place) || place.starts_with("file:")) {
        return None;
    }
    let mut path = places.find(&places.folder, place);
    path.extend(fragment.split('&').find_map(|pair| pair.strip_prefix("subdirectory=")));
    let after = format!("{} {}", part(3), part(4).trim()).trim_end().to_owned();
    Some(Line::Local { before: part(1).to_owned(), path, after })
}

/// Replaces each `${NAME}` that is a variable of this process.
pub(super) fn expand(text: &str) -> String {
    let value = |found: &Captures| std::env::var(&found[1]).unwrap_or_else(|_| found[0].to_owned());
    VARIABLE.replace_all(text, value).into_owned()
}

/// The lines with their numbers, without comments, and joined where they end with a backslash.
fn join(text: &str) -> Vec<(usize, String)> {
    let text = text.replace("\r\n", "\n");
    let (mut lines, mut begun) = (Vec::new(), None::<(usize, String)>);
    for (line, number) in text.split(['\n', '\r']).chain([""]).zip(1..) {
        let is_comment = line.trim_start().starts_with('#');
        let (number, mut whole) = begun.take().unwrap_or((number, String::new()));
        whole.push_str(if is_comment { "" } else { line.trim_end_matches('\\') });
        if line.ends_with('\\') && !is_comment {
            begun = Some((number, whole));
        } else {
            lines.push((number, COMMENT.replace(&whole, "").trim().to_owned()));
        }
    }
    lines.retain(|(_, line)| !line.is_empty());
    lines
}

/// The text of a file. An error names the file.
pub(super) fn read(file: &Path) -> io::Result<String> {
    let bytes = || {
        // Opening a pipe would wait.
        if !file.metadata()?.is_file() {
            return Err(io::Error::other("it is not a file"));
        }
        let mut bytes = Vec::new();
        match File::open(file)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 {
            0..=FILE_BYTES_MAX => Ok(bytes),
            _ => Err(io::Error::other(format!("it has more than {FILE_BYTES_MAX} bytes"))),
        }
    };
    let named =
        |error: io::Error| io::Error::new(error.kind(), format!("`{}`: {error}", file.display()));
    bytes().map(|bytes| decode(&bytes)).map_err(named)
}

/// A byte order mark says how a text is encoded. Without one it is UTF-8, or else Latin-1: the encodings that a file can
/// declare differ only in letters that no package has in its name.
fn decode(bytes: &[u8]) -> String {
    let of_16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = rest.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units)
    };
    let of_32 = |rest: &[u8], unit: fn([u8; 4]) -> u32| {
        let units = rest.as_chunks().0.iter().copied().map(unit);
        units.map(|unit| char::from_u32(unit).unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
    };
    match bytes {
        [0xFF, 0xFE, 0, 0, rest @ ..] => of_32(rest, u32::from_le_bytes),
        [0, 0, 0xFE, 0xFF, rest @ ..] => of_32(rest, u32::from_be_bytes),
        [0xFF, 0xFE, rest @ ..] => of_16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => of_16(rest, u16::from_be_bytes),
        [0xEF, 0xBB, 0xBF, rest @ ..] | rest => match str::from_utf8(rest) {
            Ok(text) => text.to_owned(),
            Err(_) => rest.iter().copied().map(char::from).collect(),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// The requirements and the constraints of the first file. `@` is the folder of the files.
    fn lines(files: &[(&str, &str)]) -> io::Result<[Vec<String>; 2]> {
        let folder = tempfile::tempdir()?;
        let folder = folder.path();
        fs::create_dir(folder.join("sub"))?;
        for (name, text) in files {
            fs::write(folder.join(name), text)?;
        }
        let mounts = vec![("/opt/ml/code".into(), folder.into())];
        let list = List::read(&folder.join(files[0].0), &Places { folder: folder.into(), mounts })?;
        let address = format!("file://{}", folder.display());
        let text = |line: &Line| line.text().replace(&address, "@");
        Ok([list.requirements, list.constraints].map(|lines| lines.iter().map(text).collect()))
    }

    #[test]
    fn lines_mean_what_they_mean_to_pip() {
        for (text, expected) in [
            ("a # one\r\n\tb\t#two\rc", &["a", "b", "c"][..]),
            ("a==1 \\\n  --hash=x \\\n  # via b \\\nc\\", &["a==1   --hash=x", "c"]),
            ("a @ git+https://h/a@v1#egg=a", &["a @ git+https://h/a@v1#egg=a"]),
            ("-e git+https://h/a#egg=a", &["git+https://h/a#egg=a"]),
            ("a[b]>=1; os_name == 'a/b'", &["a[b]>=1; os_name == 'a/b'"]),
            ("-e .\n--editable=sub[x]\n.[y]", &["-e @", "-e @/sub[x]", "@[y]"]),
            ("-e 'my lib'\n-e file:.#egg=a", &["-e @/my%20lib", "-e @"]),
            ("a-1.whl;os_name=='posix'", &["@/a-1.whl ;os_name=='posix'"]),
            ("a[b] @ file:///opt/ml/code/a%20b\nsub/a", &["a[b] @ @/a%20b", "@/sub/a"]),
            ("--no-index -f sub --pre", &["--no-index", "--find-links @/sub", "--pre"]),
            ("-i https://a\n-ihttps://b", &["--index-url https://b"]),
            ("--extra-index https://a", &["--extra-index-url https://a"]),
            ("${CARGO_PKG_NAME_NOT_SET}\n--new x", &["${CARGO_PKG_NAME_NOT_SET}", "--new x"]),
        ] {
            assert_eq!(lines(&[("r.txt", text)]).expect("valid")[0], expected, "{text}");
        }
        assert_eq!(expand("a${PATH}"), format!("a{}", std::env::var("PATH").expect("set")));
    }

    #[test]
    fn files_are_relative_to_their_file_and_packages_to_the_folder() {
        let found = lines(&[
            ("sub/r.txt", "-r ../base.txt\n-cpins.txt\n./a"),
            ("base.txt", "b\n--requirement=sub/r.txt"),
            ("sub/pins.txt", "b<2"),
        ]);
        assert_eq!(found.expect("valid"), [vec!["b", "@/a"], vec!["b<2"]]);
        for (text, expected) in [
            ("a\n-r none.txt", "none.txt`: No such file"),
            ("a\n-r", "line 2 of r.txt: -r needs a value"),
            ("-r /dev/zero", "it is not a file"),
            ("-r 'a", "a quote is not closed"),
        ] {
            let error = lines(&[("r.txt", text)]).expect_err("refused").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn every_encoding_gives_the_same_text() {
        let text = "\u{FEFF}a # é\r\n";
        let of_16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
        let of_32 = |unit: fn(u32) -> [u8; 4]| text.chars().map(u32::from).flat_map(unit).collect();
        let all: [Vec<u8>; 6] = [
            text.into(),
            b"a # \xE9\r\n".into(),
            of_16(u16::to_le_bytes),
            of_16(u16::to_be_bytes),
            of_32(u32::to_le_bytes),
            of_32(u32::to_be_bytes),
        ];
        for bytes in all {
            assert_eq!(decode(&bytes), "a # é\r\n");
        }
    }

    #[test]
    fn a_list_that_was_written_is_read_unchanged() {
        let pieces = ["a", "é", "./b", "/", "-e ", "-f ", "[x]", " ", "\n", "\r", "#", "%", "==1"];
        let mut state = 1_u64;
        let mut piece = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            pieces[(state >> 33) as usize % pieces.len()]
        };
        let places = Places { folder: "/my folder".into(), mounts: Vec::new() };
        let paths = |text: &str| {
            let mut list = List::default();
            for (_, line) in join(text) {
                match line.starts_with('-') {
                    true => list.add_options(&line, Path::new("/r.txt"), &places).ok()?,
                    false => list.requirements.push(package(&line, &places)),
                }
            }
            list.requirements.retain(|line| line.path().is_some());
            Some(list.requirements)
        };
        for _ in 0..1000 {
            let text: String = (0..6).map(|_| piece()).collect();
            for line in paths(&text).unwrap_or_default() {
                assert_eq!(paths(&line.text()), Some(vec![line]), "{text:?}");
            }
        }
    }
}
