//! Packages that Cohort adds to the Python of a model, such as ONNX Runtime. That Python may be the user's own, so they
//! get a folder of their own, which has only what it lacks and changes none of its versions.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io};

use api::provenance::Packages;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::indexes::explained;
use super::installed::of_program;
use super::integrity::install_intact;
use super::uv::Uv;
use crate::exec::cache::Recipe;
use crate::exec::start::find_program;
use crate::exec::subprocess::run;
use crate::exec::{ExecError, HostCache, module};

const PYTHON: &str = "python3";
/// The folder with the packages, in that of the cache.
const SITE: &str = "site";

/// Where a host keeps such packages.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Added {
    pub(crate) cache: HostCache,
    /// The host's Python environments, and uv.
    pub(crate) environments: HostCache,
}

impl Added {
    /// The folder with what the program's Python lacks of a list, if anything. `variables`: those of the program.
    pub(in crate::exec) fn provide(
        &self,
        list: &str,
        variables: &BTreeMap<String, OsString>,
    ) -> Result<Option<PathBuf>, ExecError> {
        let variable = |name: &str| variables.get(name).cloned().or_else(|| std::env::var_os(name));
        let present = of_program(PYTHON, variable);
        let wanted = lacking(list, &present);
        if wanted.is_empty() {
            return Ok(None);
        }
        let names = wanted.iter().map(|line| name_in(line)).collect::<Vec<_>>().join(", ");
        let failed = |problem: String| ExecError::Install { file: names.clone().into(), problem };
        let python = variable("PATH").and_then(|folders| find_program(&folders, PYTHON));
        let python = python.ok_or_else(|| failed(format!("this host has no {PYTHON}")))?;
        let add = |folder: &Path| {
            eprintln!("cluster: adding {names} to the packages of {}", python.display());
            let uv = Uv::find(&self.environments, &[])?;
            install(&uv, &python, &wanted, &present, folder).map_err(|it| failed(explained(it)))
        };
        let make = |folder: &Path| install_intact(&self.environments, folder, add);
        let name = api::hex(&Sha256::digest(format!("{wanted:?} {present:?}"))[..16]);
        Ok(Some(self.cache.hold(&name, &Recipe::new(&make))?.join(SITE)))
    }

    /// The same with ONNX Runtime, if a model has a graph of ONNX at its top or up to two folders below, as Triton's have.
    pub(in crate::exec) fn provide_runtime(
        &self,
        model: Option<&PathBuf>,
        variables: &BTreeMap<String, OsString>,
    ) -> Option<PathBuf> {
        let inside =
            |it: &Path| fs::read_dir(it).into_iter().flatten().flatten().map(|it| it.path());
        let deeper = |path: PathBuf| inside(&path).chain([path]);
        let mut paths = inside(model?).flat_map(deeper).flat_map(deeper);
        paths.find(|path| path.extension().is_some_and(|suffix| suffix == "onnx"))?;
        // The model may not need it. If it does, its import fails.
        let provided = self.provide(module::requirements("serving"), variables);
        provided.inspect_err(|error| eprintln!("cluster: {error}")).ok()?
    }
}

fn name_in(requirement: &str) -> &str {
    requirement.split(['<', '>', '=', ' ']).next().unwrap_or_default()
}

/// The lines of a list that are to be installed. One that ends with `# with NAME` needs a package whose name begins so.
fn lacking<'a>(list: &'a str, present: &Packages) -> Vec<&'a str> {
    let lines = list.lines().map(|line| line.split_once('#').unwrap_or((line, "")));
    let lines = lines.filter(|(_, remark)| {
        let needed = remark.trim().strip_prefix("with ");
        needed.is_none_or(|needed| present.keys().any(|name| name.starts_with(needed)))
    });
    let lines = lines.map(|(line, _)| line.trim());
    lines.filter(|line| !line.is_empty() && !present.contains_key(name_in(line))).collect()
}

fn install(
    uv: &Uv,
    python: &Path,
    wanted: &[&str],
    present: &Packages,
    folder: &Path,
) -> io::Result<()> {
    let [asked, fixed, resolved] = ["asked.txt", "fixed.txt", "all.txt"].map(|it| folder.join(it));
    fs::create_dir_all(folder)?;
    fs::write(&asked, wanted.join("\n"))?;
    // An index does not have a local build such as `2.1.0+cpu`.
    let mut versions = super::installed::missing(present, &Packages::new());
    versions.retain(|line| !line.contains('+'));
    fs::write(&fixed, versions.join("\n"))?;
    let mut resolve = uv.command(&["pip", "compile", "--quiet", "--no-header", "--no-annotate"]);
    resolve.arg(&asked).arg("--constraint").arg(&fixed).arg("--python").arg(python);
    resolve.arg("--output-file").arg(&resolved);
    resolve.args(wanted.iter().map(|line| format!("--only-binary={}", name_in(line))));
    run(resolve).map_err(io::Error::other)?;
    let options = ["--no-deps", "--only-binary=:all:", "--compile-bytecode", "--target"];
    let mut install = uv.install(python, &options);
    install.arg(folder.join(SITE)).args(lacking(&fs::read_to_string(resolved)?, present));
    run(install).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_missing_and_of_use_is_added() {
        let list = "# A remark.\nonnx<=1\nnumpy==2\nskl2onnx<=1  # with scikit-learn\ntf2onnx # with tensorflow\n";
        let present = ["numpy", "tensorflow-cpu"].map(|name| (name.to_owned(), "1".to_owned()));
        assert_eq!(lacking(list, &present.into()), ["onnx<=1", "tf2onnx"]);
    }
}
