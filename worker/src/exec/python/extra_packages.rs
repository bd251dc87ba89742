//! Installs extra packages that Cohort needs in a model's Python, such as ONNX Runtime. That Python
//! may be the user's, so the missing packages go into a separate folder and no installed version
//! changes.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io};

use api::provenance::PackageVersions;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::indexes::{add_source_hint, package_folder};
use super::installed::packages_for_program;
use super::integrity::install_and_verify;
use super::list::{file_url, parse_package_name};
use super::uv::Uv;
use crate::exec::cache::EntryRecipe;
use crate::exec::start::find_program;
use crate::exec::subprocess::run;
use crate::exec::{ExecError, HostCache, module};

const PYTHON: &str = "python3";
/// The subfolder of a cache entry that holds the packages.
const SITE_DIR: &str = "site";
/// This comment in a list allows packages that are published without a wheel.
const ALLOW_SOURCES: &str = "# allow-sources";
/// This comment in a list leaves out the dependencies of its packages.
pub(super) const NO_DEPENDENCIES: &str = "# no-dependencies";

/// The host caches used to install extra packages.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ExtraPackages {
    pub(crate) cache: HostCache,
    /// The host's Python environments, and uv.
    pub(crate) environments: HostCache,
}

impl ExtraPackages {
    /// Installs the requirements in `list` that the command's Python lacks. Returns their folder,
    /// or `None` if nothing is missing. `variables` is the command's environment.
    pub(in crate::exec) fn install_missing(
        &self,
        list: &str,
        variables: &BTreeMap<String, OsString>,
    ) -> Result<Option<PathBuf>, ExecError> {
        let get_variable =
            |name: &str| variables.get(name).cloned().or_else(|| std::env::var_os(name));
        let installed_packages = packages_for_program(PYTHON, get_variable);
        let missing_lines = missing_requirements(list, &installed_packages);
        if missing_lines.is_empty() {
            return Ok(None);
        }

        let names =
            missing_lines.iter().map(|line| package_name(line)).collect::<Vec<_>>().join(", ");
        let install_error =
            |problem: String| ExecError::Install { file: names.clone().into(), problem };
        let python = get_variable("PATH").and_then(|folders| find_program(&folders, PYTHON));
        let python = python.ok_or_else(|| install_error(format!("this host has no {PYTHON}")))?;

        let install_into = |folder: &Path| {
            eprintln!("cluster: adding {names} to the packages of {}", python.display());
            let uv = Uv::find(&self.environments, &[])?;
            install(&uv, &python, list, &missing_lines, &installed_packages, folder)
                .map_err(|it| install_error(add_source_hint(it)))
        };
        let create_entry =
            |folder: &Path| install_and_verify(&self.environments, folder, install_into);
        let cache_key =
            api::hex(&Sha256::digest(format!("{missing_lines:?} {installed_packages:?}"))[..16]);
        Ok(Some(
            self.cache.ensure_and_pin(&cache_key, &EntryRecipe::new(&create_entry))?.join(SITE_DIR),
        ))
    }

    /// Installs ONNX Runtime if the model has an `.onnx` file at its top level or up to two folders
    /// down, as Triton models do.
    pub(in crate::exec) fn install_onnx_runtime(
        &self,
        model: Option<&PathBuf>,
        variables: &BTreeMap<String, OsString>,
    ) -> Option<PathBuf> {
        let children = |dir: &Path| {
            fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
        };
        let with_children = |path: PathBuf| children(&path).chain([path]);
        let mut paths = children(model?).flat_map(with_children).flat_map(with_children);
        paths.find(|path| path.extension().is_some_and(|suffix| suffix == "onnx"))?;

        // A failure is only logged: the model may not need the runtime, and if it does, the import
        // reports the error.
        let install_result = self.install_missing(module::requirements("serving"), variables);
        install_result.inspect_err(|error| eprintln!("cluster: {error}")).ok()?
    }
}

fn package_name(requirement: &str) -> &str {
    requirement.split(['<', '>', '=', ' ', '[', ';']).next().unwrap_or_default()
}

/// Returns the lines of `list` to install. A line ending in `# with NAME` applies only if an
/// installed package's name starts with NAME.
fn missing_requirements<'a>(list: &'a str, installed_packages: &PackageVersions) -> Vec<&'a str> {
    let lines = list.lines().map(|line| line.split_once('#').unwrap_or((line, "")));
    let lines = lines.filter(|(_, comment)| {
        let required_prefix = comment.trim().strip_prefix("with ");
        required_prefix.is_none_or(|required_prefix| {
            installed_packages.keys().any(|name| name.starts_with(required_prefix))
        })
    });
    let lines = lines.map(|(line, _)| line.trim());
    lines
        .filter(|line| !line.is_empty() && !installed_packages.contains_key(package_name(line)))
        .collect()
}

/// Replaces each pin that `wheel_dir` cannot satisfy by an empty project in `placeholder_dir`.
///
/// An offline folder rarely has the very versions that are installed. With the placeholders, uv
/// still checks that the added packages accept those versions.
fn replace_unavailable_pins(
    pins: &mut [String],
    wheel_dir: &Path,
    placeholder_dir: &Path,
) -> io::Result<()> {
    let entries = fs::read_dir(wheel_dir).into_iter().flatten().flatten();
    let available_pins = BTreeSet::from_iter(entries.filter_map(|entry| {
        let file_name = entry.file_name().into_string().ok()?;
        let mut fields = file_name.split('-');
        Some(format!("{}=={}", parse_package_name(fields.next()?)?, fields.next()?))
    }));

    for pin in pins.iter_mut().filter(|pin| !available_pins.contains(*pin)) {
        let Some((name, version)) = pin.split_once("==") else { continue };
        let project_dir = placeholder_dir.join(name);
        let metadata = format!("[project]\nname = {name:?}\nversion = {version:?}\n");

        fs::create_dir_all(&project_dir)?;
        fs::write(project_dir.join("pyproject.toml"), metadata)?;
        *pin = format!("{name} @ {}", file_url(&project_dir));
    }
    Ok(())
}

fn install(
    uv: &Uv,
    python: &Path,
    list: &str,
    missing_lines: &[&str],
    installed_packages: &PackageVersions,
    folder: &Path,
) -> io::Result<()> {
    let [requirements_file, constraints_file, resolved_file] =
        ["asked.txt", "fixed.txt", "all.txt"].map(|it| folder.join(it));
    fs::create_dir_all(folder)?;
    fs::write(&requirements_file, missing_lines.join("\n"))?;

    // Local builds such as `2.1.0+cpu` are not in the index, so they cannot be constraints.
    // Comparing with an empty set yields pins for all installed packages.
    let mut versions = super::installed::missing_pins(installed_packages, &PackageVersions::new());
    versions.retain(|line| !line.contains('+'));
    if let Some(wheel_dir) = package_folder() {
        replace_unavailable_pins(&mut versions, &wheel_dir, &folder.join("installed"))?;
    }
    fs::write(&constraints_file, versions.join("\n"))?;

    let mut resolve = uv.command(&["pip", "compile", "--quiet", "--no-header", "--no-annotate"]);
    resolve
        .arg(&requirements_file)
        .arg("--constraint")
        .arg(&constraints_file)
        .arg("--python")
        .arg(python);
    resolve.arg("--output-file").arg(&resolved_file);
    let has_comment = |comment: &str| list.lines().any(|line| line == comment);
    let mut options = vec!["--no-deps", "--compile-bytecode"];
    if !has_comment(ALLOW_SOURCES) {
        let names = missing_lines.iter().map(|line| package_name(line));
        resolve.args(names.map(|name| format!("--only-binary={name}")));
        options.push("--only-binary=:all:");
    }
    resolve.args(has_comment(NO_DEPENDENCIES).then_some("--no-deps"));
    run(resolve).map_err(io::Error::other)?;

    options.push("--target");
    let mut install = uv.install_command(python, &options);
    install
        .arg(folder.join(SITE_DIR))
        .args(missing_requirements(&fs::read_to_string(resolved_file)?, installed_packages));
    run(install).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_and_applicable_packages_are_added() {
        let list = "# A remark.\nonnx<=1\nnumpy==2\nskl2onnx<=1  # with scikit-learn\ntf2onnx # with tensorflow\n";
        let installed_packages =
            ["numpy", "tensorflow-cpu"].map(|name| (name.to_owned(), "1".to_owned()));
        assert_eq!(missing_requirements(list, &installed_packages.into()), ["onnx<=1", "tf2onnx"]);
    }

    #[test]
    fn an_installed_version_that_the_offline_folder_lacks_gets_a_placeholder() {
        let folder = tempfile::tempdir().unwrap();
        for wheel in ["click-8.5.1-py3-none-any.whl", "Typing_Extensions-4.16.0-py3-none-any.whl"] {
            fs::write(folder.path().join(wheel), "").unwrap();
        }

        let mut pins = ["click==8.4.0", "typing-extensions==4.16.0"].map(str::to_owned);
        replace_unavailable_pins(&mut pins, folder.path(), folder.path()).unwrap();

        let project_dir = folder.path().join("click");
        let placeholder = format!("click @ {}", file_url(&project_dir));
        assert_eq!(pins, [placeholder.as_str(), "typing-extensions==4.16.0"]);
        assert_eq!(package_name(&placeholder), "click");

        let metadata = fs::read_to_string(project_dir.join("pyproject.toml")).unwrap();
        assert_eq!(metadata, "[project]\nname = \"click\"\nversion = \"8.4.0\"\n");
    }
}
