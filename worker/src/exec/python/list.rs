//! Parses a requirements.txt and its includes the way pip does, and flattens them into one list
//! that uv interprets identically from any working directory.
//!
//! uv parses the requirements themselves. It refuses other things that pip accepts: several or
//! abbreviated options on a line, `-fDIR`, a second `--index-url`, and a backslash inside a
//! requirement. The includes and local paths are also needed for the cache key.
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

/// The lock files of large projects are only a few megabytes.
const MAX_FILE_BYTES: u64 = 32 << 20;
/// The limit on files in one list, counting includes.
const MAX_FILES: usize = 200;
/// The characters to escape in a `file:` URL.
const URL_ESCAPED_CHARS: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_');
/// pip treats a requirement with one of these extensions as a file.
const ARCHIVE_EXTENSIONS: [&str; 7] =
    [".whl", ".zip", ".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz"];
/// The options that appear on their own line, as (long name, alias, takes a value).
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

static VARIABLE_PATTERN: LazyLock<Regex> = LazyLock::new(|| compile_regex(r"\$\{([A-Z0-9_]+)\}"));
static COMMENT_PATTERN: LazyLock<Regex> = LazyLock::new(|| compile_regex(r"(^|\s)#.*"));
/// Captures the parts of `name[extra] @ location[extra] ; marker --hash=…`.
static PACKAGE_PATTERN: LazyLock<Regex> = LazyLock::new(|| {
    compile_regex(r"^([\w.-]+\s*(?:\[[^\]]*\])?\s*@\s*)?(.*?)(\[[^\]]*\])?\s*(;.*|\s--.*)?$")
});

fn compile_regex(text: &str) -> Regex {
    Regex::new(text).expect("the tests use every pattern")
}

/// The context for resolving paths in a requirements file.
#[derive(Clone, Debug, Default)]
pub(super) struct PathContext {
    /// The folder in which pip would run.
    pub(super) working_dir: PathBuf,
    /// Mounts that do not exist yet, as (mount point, source).
    pub(super) mounts: Vec<(PathBuf, PathBuf)>,
}

impl PathContext {
    /// Resolves `name`, a path or `file:` URL, against `folder` and the pending mounts.
    fn resolve(&self, folder: &Path, name: &str) -> PathBuf {
        let name = name.replace("${PROJECT_ROOT}", &self.working_dir.to_string_lossy());
        let path = match name.strip_prefix("file:") {
            Some(rest) => {
                let hosts = ["//localhost", "//"];
                let rest = hosts.iter().find_map(|host| rest.strip_prefix(host)).unwrap_or(rest);
                folder.join(OsStr::from_bytes(&percent_decode_str(rest).collect::<Vec<u8>>()))
            }
            None => folder.join(name),
        };

        let through_mount = |(mount_point, source): &(PathBuf, PathBuf)| {
            let rest = path.strip_prefix(mount_point).ok()?;
            // An input channel (a named dataset) that is a single file is mounted as a folder
            // containing that file.
            Some(source.parent().filter(|_| source.is_file()).unwrap_or(source).join(rest))
        };
        self.mounts.iter().find_map(through_mount).unwrap_or(path).components().collect()
    }
}

/// A package, or one option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RequirementLine {
    /// The line as the user wrote it. Variables stay unexpanded because they may be secrets.
    Text(String),
    /// A line that refers to a local file or folder. `prefix` and `suffix` are the text around the
    /// path.
    Local { prefix: String, path: PathBuf, suffix: String },
}

impl RequirementLine {
    /// Returns the line as passed to uv.
    pub(super) fn text(&self) -> String {
        match self {
            Self::Text(text) => expand_variables(text),
            Self::Local { prefix, path, suffix } => format!("{prefix}{}{suffix}", file_url(path)),
        }
    }

    /// Returns the normalized package name, if the line has one.
    pub(super) fn package_name(&self) -> Option<String> {
        match self {
            Self::Text(text) => parse_package_name(text),
            Self::Local { prefix, path, .. } => parse_package_name(prefix).or_else(|| {
                let wheel = path.file_name()?.to_str()?.strip_suffix(".whl")?;
                parse_package_name(wheel.split('-').next()?)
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

/// Converts a path to a `file:` URL, which contains no spaces or commas.
pub(super) fn file_url(path: &Path) -> String {
    format!("file://{}", percent_encode(path.as_os_str().as_bytes(), URL_ESCAPED_CHARS))
}

/// Returns the normalized package name at the start of `text`.
pub(super) fn parse_package_name(text: &str) -> Option<String> {
    let end = text.find(|c: char| !(c.is_ascii_alphanumeric() || "-_.".contains(c)));
    let name = text[..end.unwrap_or(text.len())].to_lowercase().replace(['_', '.'], "-");
    name.starts_with(|c: char| c.is_ascii_alphanumeric()).then_some(name)
}

/// The contents of a requirements file and its includes.
#[derive(Clone, Debug, Default)]
pub(super) struct RequirementsList {
    /// The path and contents of each file.
    pub(super) files: Vec<(PathBuf, String)>,
    /// Packages and options.
    pub(super) requirements: Vec<RequirementLine>,
    pub(super) constraints: Vec<RequirementLine>,
    /// The files already read, as (path, read as constraints).
    visited_files: BTreeSet<(PathBuf, bool)>,
}

impl RequirementsList {
    pub(super) fn read(file: &Path, path_context: &PathContext) -> io::Result<Self> {
        let mut list = Self::default();
        list.include(file, false, path_context)?;
        Ok(list)
    }

    /// Returns the requirements, followed by the constraints.
    pub(super) fn lines(&self) -> impl Iterator<Item = &RequirementLine> {
        self.requirements.iter().chain(&self.constraints)
    }

    fn include(
        &mut self,
        file: &Path,
        is_constraint: bool,
        path_context: &PathContext,
    ) -> io::Result<()> {
        let text = read_text(file)?;
        if !self.visited_files.insert((file.canonicalize()?, is_constraint)) {
            return Ok(());
        }
        if self.visited_files.len() > MAX_FILES {
            return Err(io::Error::other(format!("it includes more than {MAX_FILES} files")));
        }

        self.files.push((file.to_owned(), text.clone()));
        for (number, line) in logical_lines(&text) {
            if line.starts_with('-') {
                self.add_options(&line, file, path_context).map_err(|error| {
                    let name = file.file_name().unwrap_or_default().display();
                    io::Error::new(error.kind(), format!("line {number} of {name}: {error}"))
                })?;
            } else if is_constraint {
                self.constraints.push(parse_package(&line, path_context));
            } else {
                self.requirements.push(parse_package(&line, path_context));
            }
        }
        Ok(())
    }

    fn add_options(
        &mut self,
        line: &str,
        file: &Path,
        path_context: &PathContext,
    ) -> io::Result<()> {
        let words = shlex::split(line).ok_or_else(|| io::Error::other("a quote is not closed"))?;
        let parent_dir = file.parent().unwrap_or(Path::new(""));
        let mut words = words.into_iter();
        while let Some(word) = words.next() {
            let Some((option, has_value, inline_value)) = parse_option(&word) else {
                // Pass unknown options to uv, which supports more options than pip and reports
                // invalid ones.
                let rest: Vec<String> = [word].into_iter().chain(words).collect();
                self.requirements.push(RequirementLine::Text(rest.join(" ")));
                break;
            };
            if !has_value {
                self.requirements.push(RequirementLine::Text(option.into()));
                continue;
            }

            let value = inline_value.or_else(|| words.next());
            let value = value.ok_or_else(|| io::Error::other(format!("{word} needs a value")))?;
            let location = expand_variables(&value);
            let line = match option {
                "--requirement" | "--constraint" if !is_remote(&location) => {
                    self.include(
                        &path_context.resolve(parent_dir, &location),
                        option == "--constraint",
                        path_context,
                    )?;
                    continue;
                }
                "--editable" => {
                    let rest: Vec<String> = [value].into_iter().chain(words.by_ref()).collect();
                    parse_editable(&rest.join(" "), path_context)
                }
                "--find-links" if !is_remote(&location) => {
                    let path = Some(path_context.resolve(parent_dir, &location))
                        .filter(|path| path.exists());
                    let path = path.unwrap_or_else(|| {
                        path_context.resolve(&path_context.working_dir, &location)
                    });
                    RequirementLine::Local {
                        prefix: format!("{option} "),
                        path,
                        suffix: String::new(),
                    }
                }
                _ => RequirementLine::Text(format!("{option} {value}")),
            };

            if option == "--index-url" {
                // The last `--index-url` wins.
                let is_index = |old: &RequirementLine| matches!(old, RequirementLine::Text(old) if old.starts_with(option));
                self.requirements.retain(|old| !is_index(old));
            }
            self.requirements.push(line);
        }
        Ok(())
    }
}

/// Returns an option's long name, whether it takes a value, and the value if it is inline.
fn parse_option(word: &str) -> Option<(&'static str, bool, Option<String>)> {
    let (name, value) = match word.starts_with("--") {
        true => word.split_once('=').unwrap_or((word, "")),
        false => word.split_at_checked(2)?,
    };

    let exact_match = OPTIONS.iter().find(|(long, alias, _)| *long == name || *alias == name);
    // pip accepts abbreviated long names.
    let mut prefix_matches =
        OPTIONS.iter().filter(|(long, ..)| name.len() > 3 && long.starts_with(name));
    let (long, _, has_value) = exact_match.or_else(|| prefix_matches.next())?;
    Some((*long, *has_value, (!value.is_empty()).then(|| value.to_owned())))
}

pub(super) fn is_archive(name: &str) -> bool {
    ARCHIVE_EXTENSIONS.iter().any(|extension| name.ends_with(extension))
}

fn is_remote(location: &str) -> bool {
    location.contains("://") && !location.starts_with("file:")
}

fn parse_package(line: &str, path_context: &PathContext) -> RequirementLine {
    let is_path = |location: &str| {
        location.starts_with('.') || location.contains('/') || is_archive(location)
    };
    parse_local(line, path_context, is_path)
        .unwrap_or_else(|| RequirementLine::Text(line.to_owned()))
}

fn parse_editable(line: &str, path_context: &PathContext) -> RequirementLine {
    match parse_local(line, path_context, |_| true) {
        Some(RequirementLine::Local { prefix, path, suffix }) => {
            RequirementLine::Local { prefix: format!("-e {prefix}"), path, suffix }
        }
        // Drop `-e`: uv cannot install a remote repository as editable, and no job needs that.
        _ => RequirementLine::Text(line.to_owned()),
    }
}

fn parse_local(
    line: &str,
    path_context: &PathContext,
    is_path: impl Fn(&str) -> bool,
) -> Option<RequirementLine> {
    let line = expand_variables(line);
    let parts = PACKAGE_PATTERN.captures(&line)?;
    // The capture groups are 1: `name @`, 2: the location, 3: the extras, 4: the marker and
    // options.
    let part = |number| parts.get(number).map_or("", |capture| capture.as_str());
    // The fragment may hold the package name or a hash.
    let (location, fragment) = part(2).split_once('#').unwrap_or((part(2), ""));
    if is_remote(location) || !(is_path(location) || location.starts_with("file:")) {
        return None;
    }

    let mut path = path_context.resolve(&path_context.working_dir, location);
    path.extend(fragment.split('&').find_map(|pair| pair.strip_prefix("subdirectory=")));
    let suffix = format!("{} {}", part(3), part(4).trim()).trim_end().to_owned();
    Some(RequirementLine::Local { prefix: part(1).to_owned(), path, suffix })
}

/// Replaces each `${NAME}` that is set in this process's environment.
pub(super) fn expand_variables(text: &str) -> String {
    let value = |captures: &Captures| {
        std::env::var(&captures[1]).unwrap_or_else(|_| captures[0].to_owned())
    };
    VARIABLE_PATTERN.replace_all(text, value).into_owned()
}

/// Returns the numbered lines, with comments removed and backslash continuations joined.
fn logical_lines(text: &str) -> Vec<(usize, String)> {
    let text = text.replace("\r\n", "\n");
    let mut lines = Vec::new();
    let mut pending_line = None::<(usize, String)>;
    for (line, number) in text.split(['\n', '\r']).chain([""]).zip(1..) {
        let is_comment = line.trim_start().starts_with('#');
        let (number, mut joined_line) = pending_line.take().unwrap_or((number, String::new()));
        joined_line.push_str(if is_comment { "" } else { line.trim_end_matches('\\') });
        if line.ends_with('\\') && !is_comment {
            pending_line = Some((number, joined_line));
        } else {
            lines.push((number, COMMENT_PATTERN.replace(&joined_line, "").trim().to_owned()));
        }
    }

    lines.retain(|(_, line)| !line.is_empty());
    lines
}

/// Reads and decodes a file. Errors include the file's path.
pub(super) fn read_text(file: &Path) -> io::Result<String> {
    let read_bytes = || {
        // Opening a pipe would block.
        if !file.metadata()?.is_file() {
            return Err(io::Error::other("it is not a file"));
        }
        let mut bytes = Vec::new();
        match File::open(file)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 {
            0..=MAX_FILE_BYTES => Ok(bytes),
            _ => Err(io::Error::other(format!("it has more than {MAX_FILE_BYTES} bytes"))),
        }
    };

    let add_path_to_error =
        |error: io::Error| io::Error::new(error.kind(), format!("`{}`: {error}", file.display()));
    read_bytes().and_then(|bytes| decode(&bytes)).map_err(add_path_to_error)
}

/// Decodes by byte order mark, or else as UTF-8.
fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    // UTF-32, and UTF-16 without a byte order mark, can decode without errors, but with NULs.
    if has_errors || text.contains('\0') {
        let valid_text = text.split([char::REPLACEMENT_CHARACTER, '\0']).next().unwrap_or_default();
        let number = valid_text.split('\n').count();
        return Err(io::Error::other(format!(
            "line {number} is neither UTF-8, nor UTF-16 with a byte order mark: save the file as UTF-8"
        )));
    }
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Returns the requirements and constraints of the first file, with the folder's URL shortened
    /// to `@`.
    fn parse_files(files: &[(&str, &str)]) -> io::Result<[Vec<String>; 2]> {
        let folder = tempfile::tempdir()?;
        let folder = folder.path();
        fs::create_dir(folder.join("sub"))?;
        for (name, text) in files {
            fs::write(folder.join(name), text)?;
        }

        let mounts = vec![("/opt/ml/code".into(), folder.into())];
        let list = RequirementsList::read(
            &folder.join(files[0].0),
            &PathContext { working_dir: folder.into(), mounts },
        )?;
        let folder_url = format!("file://{}", folder.display());
        let text = |line: &RequirementLine| line.text().replace(&folder_url, "@");
        Ok([list.requirements, list.constraints].map(|lines| lines.iter().map(text).collect()))
    }

    #[test]
    fn lines_are_parsed_like_pip() {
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
            assert_eq!(parse_files(&[("r.txt", text)]).expect("valid")[0], expected, "{text}");
        }

        assert_eq!(
            expand_variables("a${PATH}"),
            format!("a{}", std::env::var("PATH").expect("set"))
        );
    }

    #[test]
    fn includes_are_relative_to_file_and_packages_to_working_dir() {
        let result = parse_files(&[
            ("sub/r.txt", "-r ../base.txt\n-cpins.txt\n./a"),
            ("base.txt", "b\n--requirement=sub/r.txt"),
            ("sub/pins.txt", "b<2"),
        ]);
        assert_eq!(result.expect("valid"), [vec!["b", "@/a"], vec!["b<2"]]);

        for (text, expected) in [
            ("a\n-r none.txt", "none.txt`: No such file"),
            ("a\n-r", "line 2 of r.txt: -r needs a value"),
            ("-r /dev/zero", "it is not a file"),
            ("-r 'a", "a quote is not closed"),
        ] {
            let error = parse_files(&[("r.txt", text)]).expect_err("refused").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn text_is_decoded_by_its_byte_order_mark_or_as_utf8() {
        let text = "\u{FEFF}a # é\r\n";
        let encode_utf16 =
            |convert_unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(convert_unit).collect();
        let encodings: [Vec<u8>; 4] = [
            text.into(),
            "a # é\r\n".into(),
            encode_utf16(u16::to_le_bytes),
            encode_utf16(u16::to_be_bytes),
        ];
        for bytes in encodings {
            assert_eq!(decode(&bytes).expect("text"), "a # é\r\n");
        }
    }

    #[test]
    fn other_encodings_are_refused_with_the_line_number() {
        let cases: [(&[u8], usize); 6] = [
            // Latin-1.
            (b"a # b\n./caf\xE9\n", 2),
            (b"a # \xE9\n", 1),
            // UTF-16, truncated and without a byte order mark.
            (b"\xFF\xFEa\0b", 1),
            (b"a\0b\0", 1),
            // UTF-32.
            (b"\xFF\xFE\0\0a\0\0\0", 1),
            (b"\0\0\xFE\xFF\0\0\0a", 1),
        ];
        let problem = "is neither UTF-8, nor UTF-16 with a byte order mark";
        for (bytes, line) in cases {
            let error = decode(bytes).expect_err("refused").to_string();
            assert_eq!(error, format!("line {line} {problem}: save the file as UTF-8"));
        }
    }

    #[test]
    fn local_lines_round_trip() {
        let pieces = ["a", "é", "./b", "/", "-e ", "-f ", "[x]", " ", "\n", "\r", "#", "%", "==1"];
        // A linear congruential generator keeps the test reproducible.
        let mut rng_state = 1_u64;
        let mut random_piece = || {
            rng_state = rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            pieces[(rng_state >> 33) as usize % pieces.len()]
        };

        let path_context = PathContext { working_dir: "/my folder".into(), mounts: Vec::new() };
        let local_lines = |text: &str| {
            let mut list = RequirementsList::default();
            for (_, line) in logical_lines(text) {
                match line.starts_with('-') {
                    true => list.add_options(&line, Path::new("/r.txt"), &path_context).ok()?,
                    false => list.requirements.push(parse_package(&line, &path_context)),
                }
            }
            list.requirements.retain(|line| line.path().is_some());
            Some(list.requirements)
        };

        for _ in 0..1000 {
            let text: String = (0..6).map(|_| random_piece()).collect();
            for line in local_lines(&text).unwrap_or_default() {
                assert_eq!(local_lines(&line.text()), Some(vec![line]), "{text:?}");
            }
        }
    }
}
