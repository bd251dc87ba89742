//! Fills a folder with the packages of some lists, for workers without the internet. uv resolves the lists as a worker would,
//! and pip downloads the files, which uv cannot do.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use serde::Serialize;

use super::interpreter::{COMPILE_VARIABLE, Trials, create_with};
use super::list::Places;
use super::uv::{self, Package, Uv};
use super::versions::{Python, Pythons};
use super::{Wanted, indexes};
use crate::exec::HostCache;
use crate::exec::subprocess::run;

/// Besides uv, a worker needs these to build the user's own packages and the toolkits of AWS.
const BUILDERS: &str = "setuptools\nwheel\nhatchling\neditables";

/// What has become of one list with one Python.
#[derive(Debug, Default, Serialize)]
pub struct Filled {
    /// The name of the list.
    pub list: String,
    /// Such as `3.12`.
    pub python: String,
    /// As `name==version`.
    pub packages: Vec<String>,
    /// Those of them that are published without a wheel.
    pub sources: Vec<String>,
    /// Why the list is not meant for this Python.
    pub skipped: Option<String>,
    /// Why the folder lacks its packages.
    pub problem: Option<String>,
}

/// Puts uv and the packages of `lists`, which are names with their files, into `folder`. Without a folder it only resolves
/// them. `pythons`: versions such as `3.12`; if there are none, the usual one of this machine.
///
/// # Errors
/// If a version is invalid, or this machine has no Python or cannot get uv.
pub fn fill_folder(
    folder: Option<&Path>,
    lists: &[(String, PathBuf)],
    pythons: &[String],
) -> io::Result<Vec<Filled>> {
    let parse = |text: &String| {
        let wrong =
            || io::Error::other(format!("Python `{text}`: expected a version such as 3.12"));
        Python::parse(text).map(Some).ok_or_else(wrong)
    };
    let mut pythons = pythons.iter().map(parse).collect::<io::Result<Vec<_>>>()?;
    if pythons.is_empty() {
        pythons.push(None);
    }
    let folder = folder.map(std::path::absolute).transpose()?;
    let temporary = tempfile::tempdir()?;
    let [environment, scratch, tools] =
        ["environment", "lists", "tools.txt"].map(|name| temporary.path().join(name));
    let uv = Uv::find(&HostCache(temporary.path().into()), &[]).map_err(io::Error::other)?;
    fs::write(&tools, format!("{}\n{BUILDERS}", uv::PINNED))?;
    let tools = [("tools".to_owned(), tools)];
    let mut all = Vec::new();
    for python in pythons {
        // Any Python can resolve and download for another one.
        let own = python.and_then(|it| create_with(&uv, &environment, Some(&it.to_string())));
        let own = own.or_else(|| create_with(&uv, &environment, None));
        let own = own.ok_or_else(|| io::Error::other("uv finds no Python: install Python 3"))?;
        if let Some(folder) = &folder {
            fs::create_dir_all(folder)?;
            run(uv.install(&environment, &["--quiet", "pip"])).map_err(io::Error::other)?;
        }
        let (python, folder) = (python.unwrap_or(own), folder.as_deref());
        let filler = Filler { uv: &uv, environment: &environment, scratch: &scratch, python };
        for (list, file) in tools.iter().chain(lists) {
            eprintln!("{list}, for Python {python}");
            let python = python.to_string();
            let mut filled = Filled { list: list.clone(), python, ..Filled::default() };
            filled.problem = filler.fill(file, folder, &mut filled).err().map(|it| it.to_string());
            all.push(filled);
        }
    }
    Ok(all)
}

struct Filler<'a> {
    uv: &'a Uv<'a>,
    /// It has pip.
    environment: &'a Path,
    scratch: &'a Path,
    /// That of the workers.
    python: Python,
}

impl Filler<'_> {
    fn fill(&self, file: &Path, folder: Option<&Path>, filled: &mut Filled) -> io::Result<()> {
        let Self { environment, scratch, python, .. } = *self;
        let places = Places { folder: std::env::current_dir()?, mounts: Vec::new() };
        let wanted = Wanted::read(&std::path::absolute(file)?, &places)?;
        let uv = wanted.installer(self.uv);
        let needs = wanted.needs(&uv, scratch)?;
        if !needs.pythons.contains(python) {
            filled.skipped = Some(format!("it needs Python {}", needs.pythons));
            return Ok(());
        }
        let resolve = |uv: &Uv| {
            let mut trials = Trials::new(uv, environment, &needs, scratch);
            let trial = trials.with(Some(python)).map_err(io::Error::other)?;
            if trial.avoidable.is_empty() {
                return Ok(trial.packages);
            }
            let mut others = needs.pythons.and(Pythons::OF_ALL_LISTS).known().into_iter().rev();
            let fits = |it: &Python| trials.with(Some(*it)).is_ok_and(|it| it.avoidable.is_empty());
            let advice = others.find(fits).map_or("choose other versions".into(), |other| {
                format!("give the workers Python {other} and pass `--python {other}`")
            });
            Err(io::Error::other(format!(
                "there is no wheel of {} for Python {python}: {advice}, or set {COMPILE_VARIABLE}=1 to compile",
                trial.avoidable.join(", ")
            )))
        };
        let (packages, others): (Vec<Package>, Vec<Package>) =
            resolve(&uv)?.into_iter().partition(|it| it.location().is_some());
        let mut toolkits = Vec::new();
        if let Some(image) = wanted.image.as_ref().filter(|it| it.toolkits.lines().count() > 0) {
            let mut what = uv::arguments(&image.toolkits, &scratch.join("aws"))?;
            what.push("--no-deps".into());
            toolkits = uv.resolve(environment, Some(python), &what).map_err(io::Error::other)?;
        }
        let all = || packages.iter().chain(&toolkits);
        filled.packages = all().map(Package::pin).collect();
        filled.sources = all().filter(|it| it.is_built()).map(Package::pin).collect();
        for Package { name, .. } in others {
            eprintln!("warning: `{name}` is left out: workers get it from its folder or address");
        }
        let Some(folder) = folder else { return Ok(()) };
        let (sources, wheels): (Vec<_>, Vec<_>) = packages.iter().partition(|it| it.is_built());
        // Workers build the toolkits themselves, without their C code.
        let wheels = Vec::from_iter(wheels.into_iter().chain(&toolkits));
        let version = format!("--python-version={python}");
        self.pip(&["download", &version, "--ignore-requires-python", "--dest"], folder, &wheels)?;
        self.pip(&["wheel", "--wheel-dir"], folder, &sources)?;
        resolve(&uv.with_folder(folder)).map(drop)
    }

    fn pip(&self, words: &[&str], folder: &Path, packages: &[&Package]) -> io::Result<()> {
        if packages.is_empty() {
            return Ok(());
        }
        let mut pip = Command::new(self.environment.join("bin/python"));
        pip.args(["-I", "-m", "pip", "--quiet", "--disable-pip-version-check", "--no-cache-dir"]);
        pip.args(words).arg(folder).arg("--no-deps");
        pip.args(packages.iter().filter_map(|it| it.location()).map(OsString::from));
        // It takes credentials from the address of the index.
        pip.envs(indexes::named().map(|index| (indexes::PIP_INDEX, index)));
        pip.envs(indexes::installer_variables());
        run(pip).map_err(io::Error::other)
    }
}
