//! Kernel source files, and a parser for their kernels' parameter types.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::OnceLock;

/// The files that precede every source.
const PRELUDE_FILES: [(&str, &str); 3] = [
    ("prelude.cuh", include_str!("prelude.cuh")),
    ("tensor_cores.cuh", include_str!("tensor_cores.cuh")),
    ("packs.cuh", include_str!("packs.cuh")),
];
/// Ends the definitions that the `source!` macro puts before a file's text.
const HEADER_END: &str = "#line 1\n";

/// The replacements for embedded files, by file name.
static OVERRIDES: OnceLock<HashMap<String, String>> = OnceLock::new();

/// Replaces each embedded `.cu` or `.cuh` file with the file of the same name in `folder`, so that
/// a developer can try a kernel without a Rust build.
///
/// # Errors
/// If the folder cannot be read, or has no kernel file, or one that is neither among `embedded` nor
/// part of the prelude.
///
/// # Panics
/// If a source has been used before.
pub fn override_sources(folder: &Path, embedded: &[&str]) -> io::Result<()> {
    let mut files = HashMap::new();
    for entry in folder.read_dir()? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".cu") || name.ends_with(".cuh") {
            files.insert(name, std::fs::read_to_string(entry.path())?);
        }
    }

    let is_known = |name| embedded.contains(&name) || PRELUDE_FILES.iter().any(|it| it.0 == name);
    let unknown = files.keys().map(String::as_str).filter(|name| !is_known(name)).min();
    if let Some(found) = unknown.or(files.is_empty().then_some("none")) {
        return Err(io::Error::other(format!(
            "expected files named as those under compute/, found {found}"
        )));
    }
    assert!(OVERRIDES.set(files).is_ok(), "sources are replaced before their first use");
    Ok(())
}

fn find_override(file_name: &str) -> Option<&'static str> {
    OVERRIDES.get_or_init(HashMap::new).get(file_name).map(String::as_str)
}

/// Returns the helpers that precede every source.
pub(crate) fn prelude() -> String {
    PRELUDE_FILES.map(|(name, text)| find_override(name).unwrap_or(text)).concat()
}

/// A CUDA C++ source file, which can use `prelude.cuh`. Each kernel must be declared literally as
/// `KERNEL name(parameters)` at the start of a line. A parameter is an `Element` scalar, or a
/// pointer to an `Element` or to `void`.
#[derive(Debug)]
pub struct Source {
    /// The file name, which must be unique within the binary.
    pub name: &'static str,
    /// The source code.
    pub text: &'static str,
}

impl Source {
    /// Returns the type behind the `real` typedef, which the `source!` macro adds to compile a file
    /// for `float` or `bf16`.
    pub fn real_type(&self) -> Option<&'static str> {
        Some(self.text.lines().next()?.strip_prefix("typedef ")?.split_once(" real;")?.0)
    }

    /// Returns the name of the file, without the variant that follows it.
    pub fn file_name(&self) -> &'static str {
        self.name.split('<').next().unwrap_or_default()
    }

    /// Returns the code to compile: the text, unless [`override_sources`] has replaced the file.
    pub(crate) fn code(&self) -> String {
        let Some(replacement) = find_override(self.file_name()) else { return self.text.into() };
        let header_len = self.text.find(HEADER_END).map_or(0, |start| start + HEADER_END.len());
        [&self.text[..header_len], replacement].concat()
    }

    /// Lists each kernel's name and parameter types.
    pub fn kernels(&self) -> impl Iterator<Item = (&'static str, Vec<String>)> + use<> {
        let text = find_override(self.file_name()).unwrap_or(self.text);
        let real_type = self.real_type().unwrap_or("real");
        let starts = text.match_indices("KERNEL ");
        starts
            .filter(move |(offset, _)| *offset == 0 || text[..*offset].ends_with('\n'))
            .filter_map(move |(offset, keyword)| {
                let (name, rest) = text[offset + keyword.len()..].split_once('(')?;
                let uncommented_chars = rest
                    .lines()
                    .flat_map(|line| line.split("//").take(1).flat_map(str::chars).chain([' ']));
                let parameter_list: String =
                    uncommented_chars.take_while(|character| *character != ')').collect();
                let types = parameter_list
                    .split(',')
                    .filter_map(parameter_type)
                    .map(|type_name| type_name.replace("real", real_type));
                Some((name.trim(), types.collect()))
            })
    }
}

/// Extracts the unqualified type, such as `float*` from `const float* __restrict__ x`.
fn parameter_type(parameter: &str) -> Option<String> {
    let words = parameter.split(|character: char| character.is_whitespace() || character == '*');
    let words: Vec<&str> =
        words.filter(|word| !["", "const", "__restrict__"].contains(word)).collect();
    let (_name, words) = words.split_last()?;
    Some(words.join(" ") + &"*".repeat(parameter.matches('*').count()))
}
