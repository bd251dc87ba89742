//! Determines which source files and Python packages a pipeline step depends on, for its cache key.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::LazyLock;

use api::spec::command::{ACTIVE_ENVIRONMENT, SourceId};
use regex::Regex;
use serde_json::Value;
use store::{Entry, Store, StoreError, Tree};

use super::FILE_BYTES_MAX;

/// Larger files are not searched for paths and URIs.
const TEXT_BYTES_MAX: u64 = 1 << 20;
/// The extensions of scripts and config files. Only these and files without an extension are
/// searched.
const TEXTS: [&str; 19] = [
    "R", "bash", "cfg", "conf", "env", "ini", "ipynb", "jl", "js", "json", "pl", "py", "r", "rb",
    "sh", "sql", "toml", "yaml", "yml",
];
const TEXTS_MAX: usize = 500;

/// An index of an uploaded source folder's files, by path.
#[derive(Default)]
pub(super) struct Code {
    /// Each file's hash, or a symlink's target.
    digests: BTreeMap<String, String>,
    /// The store keys of the Python files.
    scripts: BTreeMap<String, String>,
    /// The store keys of all scripts and config files.
    texts: BTreeMap<String, String>,
    /// File contents by store key.
    read: RefCell<BTreeMap<String, Rc<str>>>,
}

/// Selects the files in a source folder that count as a step's code.
pub(super) struct Chosen {
    /// The paths to include, or `None` for everything except `excluded`.
    pub(super) only: Option<Vec<String>>,
    /// Paths that are not code, unless the step names them.
    pub(super) others: Vec<String>,
}

impl Chosen {
    /// `included` is the step's own `code` list. Paths mentioned in the step's action are always
    /// included.
    pub(super) fn new(only: Option<&Vec<String>>, not_code: &[String], action: &Value) -> Self {
        let named = paths_in(action, false);
        let is_named = |place: &&String| named.iter().any(|it| Path::new(it).starts_with(place));
        let others = not_code.iter().filter(|it| !is_named(it)).cloned().collect();
        Self { only: only.map(|only| [only.clone(), named].concat()), others }
    }

    pub(super) fn has(&self, path: &str) -> bool {
        match &self.only {
            Some(only) => is_among(path, only),
            None => !is_among(path, &self.others),
        }
    }

    /// Returns whether a file is excluded only because the step's `code` list omits it.
    pub(super) fn leaves_out(&self, path: &str) -> bool {
        !self.has(path) && !is_among(path, &self.others)
    }
}

fn is_among(path: &str, places: &[String]) -> bool {
    places.iter().any(|place| Path::new(path).starts_with(place))
}

impl Code {
    pub(super) async fn read(store: &Store, source: &SourceId) -> Result<Self, StoreError> {
        let (tree, mut code) = (Tree::of_source(store, source).await?, Self::default());

        // Follow symlinks, since a step's code can link to files that it does not name.
        let followed = tree.without_links().0;
        for (path, entry) in tree.entries.iter().chain(&followed.entries) {
            let digest = match entry {
                Entry::File(file) => {
                    let is_script = path.ends_with(".py") && file.bytes > 0;
                    code.scripts.extend(is_script.then(|| (path.clone(), file.key.clone())));

                    let ending = Path::new(path).extension();
                    if (1..=TEXT_BYTES_MAX).contains(&file.bytes)
                        && ending.is_none_or(|ending| TEXTS.iter().any(|it| ending == *it))
                    {
                        code.texts.insert(path.clone(), file.key.clone());
                    }
                    format!("{} {}", file.hash(), file.mode & 0o100)
                }
                Entry::Link { target } => target.clone(),
                Entry::Folder => {
                    let inside = tree.entries.range(format!("{path}/")..format!("{path}0"));
                    if inside.count() > 0 {
                        continue;
                    }
                    String::new()
                }
            };
            code.digests.insert(path.clone(), digest);
        }

        Ok(code)
    }

    /// Returns the selected paths with their digests. For a symlink that leaves the folder, the
    /// digest is its target.
    pub(super) fn of(&self, chosen: &Chosen) -> Vec<(&String, &String)> {
        self.digests.iter().filter(|(path, _)| chosen.has(path)).collect()
    }

    /// Returns the paths at which two folders differ.
    pub(super) fn differences<'a>(&'a self, other: &'a Self) -> BTreeSet<&'a str> {
        let paths = self.digests.keys().chain(other.digests.keys());
        paths
            .filter(|it| self.digests.get(*it) != other.digests.get(*it))
            .map(String::as_str)
            .collect()
    }

    /// Extends the filter with the local modules that its Python files import, transitively.
    pub(super) async fn add_imports(
        &self,
        store: &Store,
        chosen: &mut Chosen,
    ) -> Result<(), StoreError> {
        let Some(only) = &mut chosen.only else { return Ok(()) };
        let mut left = Vec::from_iter(&self.scripts);
        while let Some(at) = left.iter().position(|(path, _)| is_among(path, only)) {
            let (path, key) = left.swap_remove(at);
            self.add_modules(path, &self.text(store, key).await?, only);
        }
        Ok(())
    }

    /// Returns the path and content of each script or config file reachable from a step's entry
    /// points, through imports or file names.
    pub(super) async fn texts(
        &self,
        store: &Store,
        started: Chosen,
    ) -> Result<Vec<(&str, Rc<str>)>, StoreError> {
        let (mut reached, mut found) = (started.only.unwrap_or_default(), Vec::new());
        let mut left = Vec::from_iter(&self.texts);
        while found.len() < TEXTS_MAX
            && let Some(at) = left.iter().position(|(path, _)| is_among(path, &reached))
        {
            let (path, key) = left.swap_remove(at);
            let text = self.text(store, key).await?;
            if text.contains('\0') {
                continue;
            }

            self.add_modules(path, &text, &mut reached);
            // Match on the file name alone, since its folder may appear elsewhere in the text.
            let words = text.split(|it: char| !it.is_alphanumeric() && !"._-".contains(it));
            let words = BTreeSet::from_iter(words.filter(|word| word.contains('.')));
            let is_named =
                |other: &&String| other.rsplit('/').next().is_some_and(|it| words.contains(it));
            reached.extend(left.iter().map(|(other, _)| *other).filter(is_named).cloned());
            found.push((path.as_str(), text));
        }
        Ok(found)
    }

    async fn text(&self, store: &Store, key: &str) -> Result<Rc<str>, StoreError> {
        if let Some(text) = self.read.borrow().get(key) {
            return Ok(Rc::clone(text));
        }

        let text: Rc<str> =
            String::from_utf8_lossy(&store.get_bounded(key, FILE_BYTES_MAX).await?).into();
        self.read.borrow_mut().insert(key.to_owned(), Rc::clone(&text));
        Ok(text)
    }

    /// Adds the local modules that the script at `path` imports.
    fn add_modules(&self, path: &str, script: &str, only: &mut Vec<String>) {
        for module in imports(script) {
            // Any folder may be in the search path.
            for other in self.scripts.keys() {
                let is_meant = match module {
                    "" => {
                        Path::new(path).parent().is_some_and(|it| Path::new(other).starts_with(it))
                    }
                    name => other.trim_end_matches(".py").split('/').any(|part| part == name),
                };
                if is_meant && !is_among(other, only) {
                    only.push(other.clone());
                }
            }
        }
    }
}

/// Returns the top-level names of the modules that a script imports. The name is empty for
/// `from . import a`.
fn imports(script: &str) -> BTreeSet<&str> {
    static IMPORT: LazyLock<Regex> = LazyLock::new(|| {
        let import =
            r"(?m)(?:^|[;:])[ \t]*(?:from[ \t]+([\w.]+)[ \t]+import\b|import[ \t]+([^;#\n]+))";
        Regex::new(import).expect("a valid expression")
    });

    let lists =
        IMPORT.captures_iter(script).filter_map(|it| Some(it.get(1).or(it.get(2))?.as_str()));
    let names =
        lists.flat_map(|list| list.split(',')).filter_map(|it| it.split_whitespace().next());
    names.filter_map(|name| name.trim_start_matches('.').split('.').next()).collect()
}

/// Returns the words in a resolved action that may be source paths, as in `--config=a.yaml`,
/// `sh -c './a.sh; ./b.sh'` or `python -m lib.train`.
fn paths_in(value: &Value, has_paths: bool) -> Vec<String> {
    const WITH_PATHS: [&str; 5] = ["argv", "environment", "image", "python", "space"];
    match value {
        Value::String(text) if has_paths => {
            let words = text.split(|it: char| it.is_whitespace() || "=,:;&|<>()'\"".contains(it));
            let words = words.chain([text.as_str()]).map(|word| word.trim_start_matches("./"));
            let forms = |word: &str| {
                // A glob pattern selects its whole folder.
                let fixed = word
                    .find(['*', '?'])
                    .map(|at| word[..at].rsplit_once('/').map_or("", |(folder, _)| folder));
                let module = word.replace('.', "/");
                let package =
                    module.split('/').next().filter(|_| !word.contains('/')).unwrap_or_default();
                [fixed.unwrap_or(word).to_owned(), format!("{module}.py"), package.to_owned()]
            };
            words.flat_map(forms).filter(|word| !word.is_empty()).collect()
        }
        Value::Array(all) => all.iter().flat_map(|it| paths_in(it, has_paths)).collect(),
        Value::Object(members) => members
            .iter()
            .flat_map(|(name, it)| paths_in(it, has_paths || WITH_PATHS.contains(&name.as_str())))
            .collect(),
        _ => Vec::new(),
    }
}

/// Returns the packages, with versions, in the shell's active Python environment.
pub(super) fn packages(shell: &BTreeMap<String, String>) -> BTreeSet<String> {
    let inside = |folder: &Path| std::fs::read_dir(folder).into_iter().flatten().flatten();
    let active = ACTIVE_ENVIRONMENT.iter().filter_map(|name| shell.get(*name));
    let pythons = active.flat_map(|folder| inside(&Path::new(folder).join("lib")));
    let all = pythons.flat_map(|python| inside(&python.path().join("site-packages")));
    let names = all.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.filter(|name| name.ends_with("-info")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imports_are_found_in_all_forms() {
        let script = "import a.b as c, d  # e\nfrom f.g import (\n    h,\n)\ntry: import i; from .j import k\n\
            def l():\n    from . import m\nprint('important n')";
        assert_eq!(Vec::from_iter(imports(script)), ["", "a", "d", "f", "i", "j"]);
    }
}
