//! The environment that takes the place of an image of AWS. A coordinator describes it in a folder beside the user's files:
//!
//! ```text
//! requirements.txt  the packages of the image
//! user              the user's folder, and in further lines what to install from it: `requirements.txt`, `setup.py`
//! toolkits.txt      AWS's toolkits, which are installed without their dependencies
//! site/             modules that take the place of further libraries of AWS
//! bin/              programs
//! imports.py        only from earlier releases; it is a part of the environment's name, so stored models keep theirs
//! ```
//!
//! Only the first file is always there. Its comments can name the Pythons with which the image has the versions of its name
//! (`preferred-python`), and the packages of which other Pythons get other versions (`preferred-for`).

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use api::provenance::Packages;

use super::list::{Line, List, Places};
use super::uv::{Uv, arguments};
use super::versions::{Python, Pythons, setting};
use crate::exec::subprocess::run;

/// The name of the folder.
pub(super) const OWN_FOLDER: &str = ".cluster";
const SITE: &str = "site";
pub(super) const IMPORTS: &str = "imports.py";
/// Lets Python find the folder $1 after all packages, and load its module for the SageMaker SDK.
const ADD_SITE: &str = "import pathlib, shutil, sys, sysconfig
packages = pathlib.Path(sysconfig.get_path('purelib'))
shutil.copytree(sys.argv[1], packages / 'cohort-site')
has_module = (packages / 'cohort-site/cohort_sdk.py').exists()
(packages / 'cohort-site.pth').write_text('cohort-site' + '\\nimport cohort_sdk' * has_module)";

/// What the folder says.
#[derive(Clone)]
pub(super) struct AwsImage {
    folder: PathBuf,
    packages: List,
    pub(super) toolkits: List,
    /// What the user adds.
    pub(super) user: List,
    /// The other files on which the environment depends.
    pub(super) files: Vec<(PathBuf, String)>,
}

impl AwsImage {
    /// `packages`: the requirements.txt in `folder`.
    pub(super) fn read(folder: &Path, packages: List, places: &Places) -> io::Result<Self> {
        let toolkits = Some(folder.join("toolkits.txt")).filter(|path| path.exists());
        let toolkits = toolkits.map(|path| List::read(&path, places)).transpose()?;
        let toolkits = toolkits.unwrap_or_default();
        let mut files = toolkits.files.clone();
        for name in [IMPORTS, SITE] {
            add_files(&folder.join(name), &mut files)?;
        }
        let mut user = read_user(folder, places)?;
        // The image has these, so pip would not install them.
        let is_provided = |name: String| folder.join(SITE).join(name.replace('-', "_")).is_dir();
        user.requirements.retain(|line| !line.name().is_some_and(is_provided));
        Ok(Self { folder: folder.to_owned(), packages, toolkits, user, files })
    }

    /// `scratch`: a folder for the lists that uv reads.
    pub(super) fn install(&self, uv: &Uv, environment: &Path, scratch: &Path) -> io::Result<()> {
        self.install_packages(uv, environment, scratch)?;
        let toolkits = self.without_those_of_user(&self.toolkits);
        if !toolkits.requirements.is_empty() {
            let mut install = uv.install(environment, &arguments(&toolkits, &scratch.join("aws"))?);
            // Their only C code changes the host name for MPI. Without it, the host needs no compiler.
            install.arg("--no-deps").env("CC", "true").env("LDSHARED", "true");
            // uv keeps what it builds with a setting apart from what it builds for others.
            install.arg("--config-setting=cohort=no-compiler");
            if let Err(problem) = run(install) {
                eprintln!("cluster: scripts cannot import the toolkits of AWS: {problem}");
            }
        }
        if self.folder.join(SITE).is_dir() {
            let mut add = Command::new(environment.join("bin/python"));
            add.args(["-I", "-c", ADD_SITE]).arg(self.folder.join(SITE));
            run(add).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// The packages whose versions depend on the Python, except those that the user chooses.
    fn changing(&self) -> impl Iterator<Item = &str> {
        let names = setting(self.text(), "preferred-for").into_iter().flat_map(|it| it.split(", "));
        names.filter(|name| self.user.lines().all(|it| it.name().as_deref() != Some(*name)))
    }

    /// The Pythons with which the image has the versions of its name.
    pub(super) fn preferred(&self) -> Pythons {
        let named =
            self.changing().next().and_then(|_| Pythons::named(self.text(), "preferred-python"));
        named.unwrap_or(Pythons::ANY)
    }

    /// What the log says about an environment that has other versions.
    pub(super) fn note(&self, python: Python, installed: &Packages) -> Option<String> {
        let used =
            self.changing().filter_map(|name| Some(format!("{name} {}", installed.get(name)?)));
        let (used, preferred) = (Vec::from_iter(used).join(", "), self.preferred());
        (!used.is_empty() && !preferred.contains(python)).then(|| {
            let preferred = preferred.and(Pythons::OF_COHORT);
            format!(
                "the versions of this image need Python {preferred}; with {python}, it has {used}"
            )
        })
    }

    fn text(&self) -> &str {
        self.packages.files.first().map_or("", |(_, text)| text.as_str())
    }

    /// The arguments of uv for the image and the user's packages together: with all versions of the image, or with those
    /// that the user does not name. The last ones are for the user's alone.
    pub(super) fn alternatives(&self, scratch: &Path) -> io::Result<Vec<Vec<OsString>>> {
        let image = arguments(&self.packages, &scratch.join("image"))?;
        if self.user.lines().next().is_none() {
            return Ok(vec![image]);
        }
        let user = arguments(&self.user, &scratch.join("user"))?;
        let rest = arguments(&self.without_those_of_user(&self.packages), &scratch.join("rest"))?;
        Ok(vec![[&image[..], &user].concat(), [&rest[..], &user].concat(), user])
    }

    /// On SageMaker, pip installs the user's packages in the finished image. That is the last resort here, because it
    /// can download large packages twice, and leave versions that do not fit together.
    fn install_packages(&self, uv: &Uv, environment: &Path, scratch: &Path) -> io::Result<()> {
        let install = |what: &[OsString]| uv.run(uv.install(environment, what));
        let image = arguments(&self.packages, &scratch.join("image"))?;
        let alternatives = self.alternatives(scratch)?;
        let Some((user, together)) = alternatives.split_last().filter(|it| !it.1.is_empty()) else {
            return install(&image);
        };
        if let Some(all) = together.iter().find(|all| uv.can_install(environment, all)) {
            return install(all);
        }
        install(&image)?;
        // The `setup.py` of a package may import packages of the image.
        let in_image = [&user[..], &["--no-build-isolation".into()]].concat();
        let needs_image =
            !uv.can_install(environment, user) && uv.can_install(environment, &in_image);
        install(if needs_image { &in_image } else { user })
    }

    fn without_those_of_user(&self, list: &List) -> List {
        let named: BTreeSet<String> = self.user.lines().filter_map(Line::name).collect();
        let mut list = list.clone();
        list.requirements.retain(|line| !line.name().is_some_and(|name| named.contains(&name)));
        list
    }
}

/// What SageMaker installs from the user's folder.
fn read_user(folder: &Path, places: &Places) -> io::Result<List> {
    let description = fs::read_to_string(folder.join("user")).unwrap_or_default();
    let root = folder.parent().unwrap_or(folder);
    let mut names = description.lines();
    let code = root.join(names.next().unwrap_or_default());
    let mut places = Places { folder: code.components().collect(), ..places.clone() };
    places.mounts.push(("/opt/ml/code".into(), code.clone()));
    let mut list = List::default();
    for name in names {
        let path = code.join(name);
        let is_inside = |found: PathBuf| root.canonicalize().is_ok_and(|it| found.starts_with(it));
        if !path.canonicalize().is_ok_and(is_inside) {
            eprintln!("cluster: {name} is ignored: it links to a file that is not in the archive");
        } else if name != "setup.py" {
            list = List::read(&path, &places)?;
        } else if list.lines().all(|line| line.path() != Some(&places.folder)) {
            let (before, after) = Default::default();
            list.requirements.push(Line::Local { before, path: places.folder.clone(), after });
        }
    }
    Ok(list)
}

/// Adds a file, or all files of a folder.
fn add_files(path: &Path, files: &mut Vec<(PathBuf, String)>) -> io::Result<()> {
    if path.is_file() {
        files.push((path.to_owned(), fs::read_to_string(path)?));
    } else if path.is_dir() {
        let paths = fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
        for path in paths.collect::<io::Result<BTreeSet<_>>>()? {
            add_files(&path, files)?;
        }
    }
    Ok(())
}
