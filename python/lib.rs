//! The files of the Python package in `cohort/`. The program brings them to wherever they run.

pub mod flow;
mod library;

pub use library::{Library, SEED_VARIABLE, libraries};

/// All files by their paths in the package, with their texts.
pub static FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// The text of a file.
pub fn file(path: &str) -> Option<&'static str> {
    FILES.iter().find(|(own, _)| *own == path).map(|(_, text)| *text)
}

/// The files in a folder such as `libraries/`, by their paths in it.
pub fn below(folder: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    FILES.iter().filter_map(move |(path, text)| Some((path.strip_prefix(folder)?, *text)))
}

/// The path of the file with the packages that a module such as `a.b` needs: `a/b.txt`, or else the nearest
/// `requirements.txt`.
pub fn requirements(module: &str) -> Option<String> {
    let path = module.replace('.', "/");
    let folders = std::path::Path::new(&path).ancestors().map(|it| it.join("requirements.txt"));
    let nearest = folders.map(|path| path.to_string_lossy().into_owned());
    [format!("{path}.txt")].into_iter().chain(nearest).find(|path| file(path).is_some())
}
