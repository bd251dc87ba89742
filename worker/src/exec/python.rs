//! Python environments of commands, made by uv. Commands with the same requirements share one.

mod added;
mod aws;
mod bytecode;
mod fill;
mod indexes;
mod installed;
mod integrity;
mod interpreter;
mod keep;
mod list;
mod pickles;
mod support;
mod torch;
mod uv;
mod versions;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use api::outside::is_offline;
use api::provenance::Packages;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::cache::downloads::{DownloadCache, PIP_DOWNLOADS};
use super::cache::{HostCache, Recipe};
use super::subprocess::run;
use super::{ENVIRONMENT_VARIABLE, ExecError, MODEL, file_error};
pub(crate) use added::Added;
use aws::{AwsImage, OWN_FOLDER};
use bytecode::compile_bytecode;
pub use fill::{Filled, fill_folder};
pub(super) use indexes::installer_variables;
pub(crate) use indexes::{FOLDER_VARIABLE, package_folder, use_package_folder};
pub(super) use installed::of_program;
pub(crate) use interpreter::COMPILE_VARIABLE;
use interpreter::{Choice, Compiling, Needs};
pub(crate) use keep::keep_requirements;
use list::{Line, List, Places};
pub use support::{PythonSupport, python_support};
use uv::{Package, Uv, git_settings};
use versions::Pythons;

/// The key with which a list, in a comment, or a project names the Pythons that it fits.
const REQUIRES: &str = "requires-python";
/// Where a program finds the model that it serves.
const MODEL_FOLDER: &str = "/opt/ml/model";
/// The files beside the requirements that uv reads, too.
const SETTINGS: [&str; 3] = [".python-version", "pyproject.toml", "uv.toml"];

/// The file of an environment with what the log of each job says about its Python.
const NOTE: &str = "cohort-note.txt";

/// What the log of a rerun says before it installs earlier versions, and if that fails.
const RESTORING: &str = "cluster: installing the versions that the original run had";
const NOT_RESTORED: &str = "cluster: the packages differ from those of the original run";

/// A Python environment and where it is kept.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PythonEnvironment {
    /// The host's environments, and uv itself if the host has none.
    pub(crate) cache: HostCache,
    /// A requirements.txt, pyproject.toml or uv.lock.
    pub(crate) requirements: PathBuf,
    /// The command that uses it. With `is_fresh`, no other command does.
    pub(crate) command: String,
    /// Makes it anew.
    pub(crate) is_fresh: bool,
}

impl PythonEnvironment {
    /// The same for a process that leaves its folder. `channels`: where its data are.
    pub(super) fn locate(
        &self,
        channels: &BTreeMap<String, PathBuf>,
    ) -> Result<Located, ExecError> {
        let folder = std::env::current_dir().map_err(file_error(Path::new(".")))?;
        let requirements = folder.join(&self.requirements);
        let exported = Some(requirements.with_file_name(keep::EXPORTED));
        let requirements = exported.filter(|path| path.exists()).unwrap_or(requirements);
        let data = Path::new("/opt/ml/input/data");
        let mounts = channels.iter().map(|(name, path)| (data.join(name), path.clone()));
        let model = channels.get(MODEL).map(|path| (MODEL_FOLDER.into(), path.clone()));
        let places = Places { folder, mounts: mounts.chain(model).collect() };
        Ok(Located { of: Self { requirements, ..self.clone() }, places })
    }

    /// The environment `name` in the host's cache. `install` creates it if it is missing or damaged.
    fn hold(
        &self,
        name: &str,
        install: impl Fn(&Path) -> Result<(), ExecError>,
    ) -> Result<PathBuf, ExecError> {
        let recipe = Recipe {
            // An upgrade of the system may have taken the interpreter away.
            is_usable: &|folder| folder.join("bin/python").exists(),
            inspect: &integrity::inspect_and_recompile,
            verifies_size: self.is_fresh,
            make: &|folder| integrity::install_intact(&self.cache, folder, &install),
        };
        self.cache.hold(name, &recipe)
    }

    /// Where pip keeps what it has downloaded for images.
    pub(crate) fn pip_cache(&self) -> PathBuf {
        self.cache.0.join(PIP_DOWNLOADS)
    }
}

/// An environment whose paths are absolute.
pub(super) struct Located {
    of: PythonEnvironment,
    places: Places,
}

impl Located {
    /// Makes the environment if there is none, and returns the variables with which the program uses it. `git`:
    /// credentials for private packages. `former`: the packages of the run that it repeats.
    pub(super) fn prepare(
        &self,
        git: &[(String, String)],
        former: Option<&Packages>,
    ) -> Result<BTreeMap<String, OsString>, ExecError> {
        let PythonEnvironment { cache, requirements, .. } = &self.of;
        let failed = |error: io::Error| self.failed(error.to_string());
        let wanted = Wanted::read(requirements, &self.places).map_err(failed)?;
        let install =
            |folder: &Path| wanted.install(&Uv::find(cache, git)?, folder).map_err(failed);
        let mut name = self.hash(&wanted);
        let mut folder = self.of.hold(&name, install)?;
        if torch::is_for_other_host(&folder) {
            name = format!("{name}-{}", torch::kind_of_host());
            folder = self.of.hold(&name, install)?;
        }
        let found = former.map(|former| (former, installed::of_environment(&folder)));
        if let Some((former, _)) = found.filter(|(a, b)| !installed::missing(a, b).is_empty()) {
            let restore = |folder: &Path| {
                install(folder)?;
                wanted.restore(&Uv::find(cache, git)?, folder, former).map_err(failed)
            };
            let versions = api::hex(&Sha256::digest(format!("{former:?}"))[..8]);
            match self.of.hold(&format!("{name}-{versions}"), restore) {
                Ok(restored) => folder = restored,
                Err(error) => eprintln!("{NOT_RESTORED}: {error}"),
            }
        }
        match self.for_pickles(&wanted, &name, &folder, git) {
            Some(fitting) => folder = fitting,
            None => wanted.print_note(&folder),
        }
        if let Ok(note) = fs::read_to_string(folder.join(NOTE)) {
            eprintln!("cluster: {note}");
        }
        let before = |path: PathBuf, name: &str| {
            let mut all = OsString::from(path);
            if let Some(own) = std::env::var_os(name).filter(|own| !own.is_empty()) {
                all.push(":");
                all.push(own);
            }
            (name.to_owned(), all)
        };
        let mut programs = OsString::new();
        let own = requirements.with_file_name("bin");
        if wanted.image.is_some() && own.is_dir() {
            // First, because AWS's toolkit has a program `train`, too.
            programs.push(own);
            programs.push(":");
        }
        programs.push(folder.join("bin"));
        let mut variables = BTreeMap::from([
            before(programs.into(), "PATH"),
            (ENVIRONMENT_VARIABLE.into(), folder.into()),
        ]);
        // The packages of the project itself are not installed: they are in the folder of the command.
        let source = requirements.with_file_name("src");
        if !is_list(requirements) && source.is_dir() {
            variables.extend([before(source, "PYTHONPATH")]);
        }
        Ok(variables)
    }

    /// The environment with the scikit-learn that has pickled the model, if `usual` has another one. `name`: its hash.
    fn for_pickles(
        &self,
        wanted: &Wanted,
        name: &str,
        usual: &Path,
        git: &[(String, String)],
    ) -> Option<PathBuf> {
        let (_, model) = self.places.mounts.iter().find(|(at, _)| at == Path::new(MODEL_FOLDER))?;
        let has = installed::of_environment(usual).remove(pickles::LIBRARY)?;
        let all = pickles::versions(model);
        let fact = format!("the model was pickled with {} {}", pickles::LIBRARY, all.join(" and "));
        let made = match &all[..] {
            [made] if pickles::series(made) != pickles::series(&has) => made,
            [] | [_] => return None,
            _ => {
                // One of the files may be a leftover.
                eprintln!(
                    "cluster: warning: {fact}, and runs with {has}, so its answers may be wrong"
                );
                return None;
            }
        };
        let cache = &self.of.cache;
        let fitting = pickles::requirements(made).and_then(|lines| wanted.with(lines)).map(|all| {
            self.of.hold(&format!("{name}-{made}"), |folder| {
                all.install(&Uv::find(cache, git)?, folder)
                    .map_err(|it| self.failed(it.to_string()))
            })
        });
        let why = match fitting {
            Some(Ok(folder)) => {
                eprintln!("cluster: {fact}, so it gets that version instead of {has}");
                return Some(folder);
            }
            Some(Err(error)) => error.to_string(),
            None => "train it again, or name that version in its requirements".to_owned(),
        };
        eprintln!(
            "cluster: warning: {fact}, but runs with {has}, so its answers may be wrong: {why}"
        );
        None
    }

    /// Adds the packages to those of the image in which this process is.
    pub(super) fn install_in_image(
        &self,
        argv: &[String],
        environment: &BTreeMap<String, OsString>,
        git: &[(String, String)],
        former: Option<&Packages>,
    ) -> Result<(), ExecError> {
        let failed = |problem| self.failed(problem);
        if !is_list(&self.of.requirements) {
            return Err(failed("images need a requirements.txt".into()));
        }
        // The interpreter of the program.
        let is_python = |program: &&String| {
            let name = Path::new(program).file_name().and_then(OsStr::to_str);
            let version = name.and_then(|name| name.strip_prefix("python"));
            version.is_some_and(|text| text.chars().all(|c| c.is_ascii_digit() || c == '.'))
        };
        let python = argv.first().filter(is_python).map_or("python3", String::as_str);
        // Without a writable cache, pip downloads everything.
        let _lease = DownloadCache(self.of.pip_cache()).lease();
        let pip = |arguments: Vec<OsString>| {
            let mut pip = Command::new(python);
            pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]);
            pip.args(arguments).env_clear().envs(environment).envs(git_settings(git, 0));
            pip.env("PIP_CACHE_DIR", self.of.pip_cache()).env("PIP_ROOT_USER_ACTION", "ignore");
            // The image is for this program alone.
            pip.env("PIP_BREAK_SYSTEM_PACKAGES", "1");
            run(pip)
        };
        eprintln!(
            "cluster: installing the packages of {} in the image",
            self.of.requirements.display()
        );
        pip(vec!["--requirement".into(), self.of.requirements.clone().into()])
            .map_err(|problem| failed(indexes::explained(problem)))?;
        let found = || of_program(python, |name| environment.get(name).cloned());
        let missing = former.map(|former| installed::missing(former, &found())).unwrap_or_default();
        if !missing.is_empty() {
            eprintln!("{RESTORING}");
            let arguments = ["--no-deps".into()].into_iter().chain(missing);
            if let Err(problem) = pip(arguments.map(OsString::from).collect()) {
                eprintln!("{NOT_RESTORED}: {problem}");
            }
        }
        Ok(())
    }

    fn failed(&self, problem: String) -> ExecError {
        let file = self.of.requirements.file_name().unwrap_or_default().into();
        ExecError::Install { file, problem }
    }

    /// The name of the environment: a hash of the files with the requirements. Packages on this host can change without
    /// them, so other commands and models do not share an environment with such packages.
    fn hash(&self, wanted: &Wanted) -> String {
        let mut hash = Sha256::new();
        for (path, text) in wanted.files() {
            let name = path.file_name().unwrap_or_default().display();
            match wanted.image.is_some() && path.ends_with(aws::IMPORTS) {
                // So the environments of stored models keep their names.
                true => hash.update(text),
                false => hash.update(format!("{name}\n{}\0", list::expand(text))),
            }
        }
        if self.of.is_fresh || wanted.has_local_packages() {
            hash.update(format!("{}\0{}", self.of.command, self.places.folder.display()));
        }
        api::hex(&hash.finalize()[..16])
    }
}

/// What an environment is made of.
#[derive(Clone)]
struct Wanted {
    file: PathBuf,
    /// Of a project, it has only the file.
    list: List,
    /// The [`SETTINGS`] that exist, with their texts.
    beside: Vec<(PathBuf, String)>,
    image: Option<AwsImage>,
    /// Those that the file names.
    pythons: Pythons,
    /// Whether Cohort has chosen the versions, and not the user.
    is_of_cohort: bool,
}

impl Wanted {
    fn read(file: &Path, places: &Places) -> io::Result<Self> {
        let with_text = |path: PathBuf| list::read(&path).map(|text| (path, text));
        let mut list = List::default();
        match is_list(file) {
            true => list = List::read(file, places)?,
            false => list.files.push(with_text(file.to_owned())?),
        }
        let beside = SETTINGS.iter().map(|name| file.with_file_name(name));
        let beside = beside.filter(|path| path.exists() && path != file).map(with_text);
        let own = file.parent().filter(|folder| folder.ends_with(OWN_FOLDER));
        let image = own.map(|folder| AwsImage::read(folder, list.clone(), places)).transpose()?;
        let text = list.files.first().map_or("", |(_, text)| text.as_str());
        let counts = |line: &&str| is_list(file) || !line.trim_start().starts_with('#');
        let pythons = text.lines().filter(counts).find_map(|line| Pythons::named(line, REQUIRES));
        // The images that earlier releases have stored name no Pythons. They may have been compiled.
        let is_of_cohort = pythons.is_some()
            && match &image {
                Some(image) => image.user.lines().next().is_none(),
                None => own_list(text).is_some(),
            };
        let (beside, pythons) =
            (beside.collect::<io::Result<_>>()?, pythons.unwrap_or(Pythons::ANY));
        Ok(Self { file: file.to_owned(), list, beside, image, pythons, is_of_cohort })
    }

    fn lists(&self) -> impl Iterator<Item = &List> {
        [&self.list].into_iter().chain(self.image.iter().map(|image| &image.user))
    }

    fn files(&self) -> impl Iterator<Item = &(PathBuf, String)> {
        let of_image = self.image.iter().flat_map(|image| &image.files);
        self.lists().flat_map(|list| &list.files).chain(&self.beside).chain(of_image)
    }

    /// Whether it depends on more of this host than its [`files`](Self::files).
    fn has_local_packages(&self) -> bool {
        if is_list(&self.file) {
            return self.lists().flat_map(List::lines).any(|line| line.path().is_some());
        }
        let is_program = ["setup.py", "setup.cfg"].iter().any(|name| self.file.ends_with(name));
        is_program || self.files().flat_map(|(_, text)| text.lines()).any(is_local)
    }

    /// The same with other versions of the library that has pickled a model. A project cannot get any, and the version
    /// that a user has pinned stays.
    fn with(&self, lines: Vec<String>) -> Option<Self> {
        let pythons = self.pythons.and(Pythons::OF_SERVER);
        let mut all = Self { pythons, is_of_cohort: true, ..self.clone() };
        let list = all.image.as_mut().map_or(&mut all.list, |image| &mut image.user);
        let is_pinned = list.lines().any(|line| {
            let is_exact = line.text().split(';').next().is_some_and(|it| it.contains("=="));
            is_exact && line.name().as_deref() == Some(pickles::LIBRARY)
        });
        list.requirements.extend(lines.into_iter().map(Line::Text));
        (is_list(&self.file) && !is_pinned).then_some(all)
    }

    /// The options of the lists, without their packages.
    fn options(&self) -> List {
        let is_option = |line: &&Line| {
            let text = line.text();
            let of_packages = ["--editable", "--require-hashes", "--requirement"];
            text.starts_with("--") && !of_packages.iter().any(|it| text.starts_with(it))
        };
        let mut list = List::default();
        list.requirements.extend(self.lists().flat_map(List::lines).filter(is_option).cloned());
        list
    }

    /// Whether an option of a list, or the file of a project, has one of these words.
    fn mentions(&self, words: &[&str]) -> bool {
        let has = |text: &str| words.iter().any(|word| text.contains(word));
        match is_list(&self.file) {
            true => self.lists().flat_map(List::lines).any(|line| has(&line.text())),
            false => self.files().any(|(_, text)| has(text)),
        }
    }

    /// uv as it is for these packages.
    fn installer<'a>(&self, uv: &Uv<'a>) -> Uv<'a> {
        let mut uv = uv.clone();
        // The variable takes the place of that index. Without it, the packages of an image would come from PyPI.
        if let Some((index, own)) = uv.variables.get_mut(indexes::UV_INDEX).zip(self.own_index()) {
            *index = own.into();
        }
        uv
    }

    /// The index that a list puts in the place of PyPI.
    fn own_index(&self) -> Option<String> {
        let mut texts = self.lists().flat_map(List::lines).map(Line::text);
        texts.find_map(|text| text.strip_prefix("--index-url ").map(str::to_owned))
    }

    /// `scratch`: a folder for the lists that uv reads.
    fn needs(&self, uv: &Uv, scratch: &Path) -> io::Result<Needs> {
        let alternatives = match &self.image {
            Some(image) => image.alternatives(scratch)?,
            None if is_list(&self.file) => vec![uv::arguments(&self.list, scratch)?],
            None if self.is_locked() => {
                fs::create_dir_all(scratch)?;
                let list = keep::export(uv, &self.file, &scratch.join("locked.txt"))?;
                vec![[uv::arguments(&list, scratch)?, vec!["--no-deps".into()]].concat()]
            }
            None => vec![vec!["--requirement".into(), self.file.clone().into()]],
        };
        let pinned = self.beside.iter().find(|(path, _)| path.ends_with(".python-version"));
        let is_version = |line: &&str| !line.is_empty() && !line.starts_with('#');
        let pinned = pinned.and_then(|(_, text)| text.lines().map(str::trim).find(is_version));
        Ok(Needs {
            pythons: self.pythons,
            is_binding: !self.file.ends_with("pyproject.toml"),
            preferred: self.image.as_ref().map_or(Pythons::ANY, AwsImage::preferred),
            pinned: pinned.map(str::to_owned),
            alternatives,
            options: self.options(),
            compiling: Compiling::of(self.is_of_cohort),
        })
    }

    fn is_locked(&self) -> bool {
        self.file.ends_with("uv.lock")
    }

    fn install(&self, uv: &Uv, environment: &Path) -> io::Result<()> {
        eprintln!("cluster: installing the packages of {}", self.file.display());
        // It is deleted, because the variables in the lists may be secrets.
        let scratch = tempfile::tempdir_in(environment.with_file_name(""))?;
        let (uv, scratch) = (self.installer(uv), scratch.path());
        let mut needs = self.needs(&uv, scratch)?;
        let mut choice = interpreter::create(&uv, environment, &needs, scratch)?;
        let mut result = self.install_choice(&uv, environment, &needs, &choice, scratch);
        if result.is_err() && choice.is_last_resort {
            // An old Python may have wheels. Otherwise this says which one to install.
            needs.compiling = Compiling::Failed;
            choice = interpreter::create(&uv, environment, &needs, scratch)?;
            result = self.install_choice(&uv, environment, &needs, &choice, scratch);
        }
        result.map_err(|error| {
            let name = self.list.files.first().and_then(|(_, text)| own_list(text));
            let name = name.map(|name| format!("Cohort's list `{name}`: ")).unwrap_or_default();
            io::Error::other(name + &indexes::explained(error))
        })?;
        compile_bytecode(environment);
        choice.note.map_or(Ok(()), |note| fs::write(environment.join(NOTE), note))
    }

    fn install_choice(
        &self,
        uv: &Uv,
        environment: &Path,
        needs: &Needs,
        choice: &Choice,
        scratch: &Path,
    ) -> io::Result<()> {
        let mut uv = uv.clone();
        if choice.packages.iter().any(|package| package.name == "torch") {
            uv = self.for_torch(uv, environment, needs, &choice.packages)?;
        }
        let built = choice.packages.iter().filter(|package| package.is_built());
        let built = Vec::from_iter(built.map(Package::pin)).join(", ");
        let is_forbidden = needs.compiling == Compiling::Never;
        if is_forbidden {
            // Packages of pure Python can still be built.
            uv.variables.extend(["CC", "CXX"].map(|name| (name, OsString::from("false"))));
        }
        // Some packages do without their C code. For the others, one line says more than the output of their builds.
        uv.is_quiet = choice.is_last_resort && !interpreter::has_compiler();
        let line = format!("cluster: there is no wheel of {built} here: building from source code");
        match is_forbidden {
            _ if built.is_empty() || uv.is_quiet => {}
            true => eprintln!("{line}, without a compiler"),
            false => eprintln!("{line}; {COMPILE_VARIABLE}=0 forbids compiling"),
        }
        match self.install_packages(&uv, environment, needs, scratch) {
            Ok(()) if uv.is_quiet => eprintln!("{line} has worked without a compiler"),
            Err(error) if is_forbidden && !built.is_empty() => {
                let advice = format!("if {built} needs a compiler, set {COMPILE_VARIABLE}=1");
                return Err(io::Error::other(format!("{error} ({advice})")));
            }
            result => return result,
        }
        Ok(())
    }

    fn install_packages(
        &self,
        uv: &Uv,
        environment: &Path,
        needs: &Needs,
        scratch: &Path,
    ) -> io::Result<()> {
        if let Some(image) = &self.image {
            return image.install(uv, environment, scratch);
        }
        // A lock has the addresses of its files.
        let is_closed =
            package_folder().is_some() || is_offline() && self.mentions(&["pythonhosted.org"]);
        let mut command;
        if self.is_locked() && !is_closed {
            command = uv.command(&["sync", "--frozen", "--no-install-project", "--project"]);
            command.arg(self.file.with_file_name(".")).arg("--python").arg(environment);
            command.env("UV_PROJECT_ENVIRONMENT", environment);
        } else {
            command = uv.install(environment, &needs.alternatives.concat());
        }
        let has_flag = command.get_args().any(|word| word == "--refresh");
        command.args((self.has_local_packages() && !has_flag).then_some("--refresh"));
        uv.run(command)
    }

    /// Whether nothing in the files says where PyTorch comes from.
    fn leaves_torch_open(&self) -> bool {
        let words = ["index-url", "--no-index", "--find-links", "--hash", "tool.uv"];
        !self.is_locked() && !self.mentions(&words) && torch::may_choose()
    }

    /// uv with the build of PyTorch that fits this host, if that can be had. `usual`: the packages without it.
    fn for_torch<'a>(
        &self,
        uv: Uv<'a>,
        environment: &Path,
        needs: &Needs,
        usual: &[Package],
    ) -> io::Result<Uv<'a>> {
        if self.leaves_torch_open() {
            let (backend, mut fitting) = (torch::backend(), uv.clone());
            eprintln!("cluster: asking download.pytorch.org for the build `{backend}` of PyTorch");
            fitting.variables.insert(torch::BACKEND, backend.into());
            let mut all = needs.alternatives.iter().take(2);
            if all.any(|what| fitting.resolve(environment, None, what).is_ok()) {
                return torch::mark(environment).map(|()| fitting);
            }
            eprintln!("cluster: that has failed, so PyTorch comes from PyPI");
        }
        if torch::cuda() == Some(12) && usual.iter().any(|it| it.name.ends_with("-cu13")) {
            eprintln!(
                "cluster: warning: this PyTorch needs CUDA 13, but the driver has 12, so it cannot use the GPUs: \
                 install driver 580, or provide its build `cu126`"
            );
        }
        Ok(uv)
    }

    /// Says so if the environment of an image has other versions than the image.
    fn print_note(&self, environment: &Path) {
        let note = self.image.as_ref().and_then(|image| {
            image.note(installed::python_of(environment)?, &installed::of_environment(environment))
        });
        if let Some(note) = note {
            eprintln!("cluster: {note}");
        }
    }

    /// Changes the packages of an environment to those of an earlier run. They come from the same indexes.
    fn restore(&self, uv: &Uv, environment: &Path, former: &Packages) -> io::Result<()> {
        eprintln!("{RESTORING}");
        let found = installed::of_environment(environment);
        let (mut uv, mut list) = (self.installer(uv), self.options());
        // A build such as `2.15.0+cpu` is only in the index of PyTorch.
        let build = former.get("torch").and_then(|version| version.split_once('+'));
        if let Some((_, build)) = build.filter(|_| self.leaves_torch_open()) {
            uv.variables.insert(torch::BACKEND, build.into());
        }
        list.requirements.extend(installed::missing(former, &found).into_iter().map(Line::Text));
        let scratch = environment.join("lists");
        let mut install = uv.install(environment, &uv::arguments(&list, &scratch)?);
        install.arg("--no-deps");
        run(install).map_err(io::Error::other)?;
        fs::remove_dir_all(scratch)?;
        compile_bytecode(environment);
        let added: Vec<&String> = found.keys().filter(|name| !former.contains_key(*name)).collect();
        if added.is_empty() {
            return Ok(());
        }
        let mut uninstall = uv.command(&["pip", "uninstall", "--python"]);
        uninstall.arg(environment).args(added);
        run(uninstall).map_err(io::Error::other)
    }
}

/// The name of Cohort's own list with this text.
fn own_list(text: &str) -> Option<&'static str> {
    python::lists().find(|(_, path)| python::file(path) == Some(text)).map(|(name, _)| name)
}

/// Whether a file is a requirements.txt, which describes no project.
fn is_list(file: &Path) -> bool {
    let kind = file.extension().and_then(OsStr::to_str);
    !matches!(kind, Some("toml" | "lock" | "py" | "cfg"))
}

/// A file with requirements, those that it includes and those that describe the project beside it, with their texts.
///
/// # Errors
/// If one of them cannot be read.
pub fn requirements(file: &Path) -> io::Result<Vec<(PathBuf, String)>> {
    Ok(Wanted::read(file, &Places::default())?.files().cloned().collect())
}

/// Whether a line of a pyproject.toml or uv.lock names a package on this host, or a file with the dependencies.
fn is_local(line: &str) -> bool {
    let line = line.split('#').next().unwrap_or(line).replace(' ', "").replace('\'', "\"");
    let contains = ["@file:", "@.", "@/", "workspace=true", "dependencies={file="];
    let is_path = |key: &str| {
        // `.` is the project itself, which is not installed.
        let value = line.split_once(key).map(|(_, value)| value);
        value.is_some_and(|value| !value.starts_with(".\""))
    };
    contains.iter().any(|part| line.contains(part))
        || ["path=\"", "editable=\"", "directory=\""].into_iter().any(is_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_option_of_a_list_names_its_index() {
        let folder = tempfile::tempdir().expect("a folder");
        for (name, text, expected) in [
            ("a.txt", "six\n-i http://a/simple\n", Some("http://a/simple")),
            ("b.txt", "--extra-index-url http://a\n", None),
            ("pyproject.toml", "# pip install --index-url http://a\n", None),
        ] {
            let file = folder.path().join(name);
            fs::write(&file, text).expect("written");
            let wanted = Wanted::read(&file, &Places::default()).expect("readable");
            assert_eq!(wanted.own_index().as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn equal_requirements_share_an_environment() {
        let folder = tempfile::tempdir().expect("a folder");
        let write =
            |name: &str, text: &str| fs::write(folder.path().join(name), text).expect("written");
        let hash_of = |file: &str, command: &str, place: &str, is_fresh| {
            let (requirements, command) = (folder.path().join(file), command.to_owned());
            let places = Places { folder: place.into(), mounts: Vec::new() };
            let wanted = Wanted::read(&requirements, &places).expect("readable");
            let cache = HostCache(PathBuf::new());
            let of = PythonEnvironment { cache, requirements, command, is_fresh };
            Located { of, places }.hash(&wanted)
        };
        let hash = |command: &str, is_fresh| hash_of("requirements.txt", command, "/", is_fresh);
        write("requirements.txt", "numpy\n-r more.txt\n");
        write("more.txt", "six");
        let first = hash("a", false);
        assert_eq!(first, hash("b", false));
        assert_ne!(first, hash("b", true));
        write("more.txt", "six==1.16");
        assert_ne!(first, hash("a", false));
        write("more.txt", "six # comment\n-c https://host/constraints.txt\n");
        assert_eq!(hash("a", false), hash("b", false));
        // A package on this host may change, also when an endpoint gets another model.
        for local in ["-e ./library", "mine @ ./mine", "mine-1.whl", "lib/mine", "-f wheels"] {
            write("more.txt", local);
            assert_ne!(hash("a", false), hash("b", false), "{local}");
            assert_ne!(hash("a", false), hash_of("requirements.txt", "a", "/new", false));
        }
        for (text, is_shared) in [
            ("source = { editable = \".\" }", true),
            ("mine = { path = '../mine' }", false),
            ("dependencies = { file = [\"more.txt\"] }", false),
        ] {
            write("pyproject.toml", text);
            let [a, b] = ["a", "b"].map(|name| hash_of("pyproject.toml", name, "/", false));
            assert_eq!(a == b, is_shared, "{text}");
        }
    }
}
