//! Chooses the Python of an environment: one for which its packages have wheels.
//!
//! The host's usual Python comes first, then its others, and then one that uv downloads. Only if there is none, a list of the
//! user is built from source code. So is a package that has no wheel for any Python.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::{fs, io, thread};

use super::list::{Line, List};
use super::uv::{Package, Unresolved, Uv, arguments};
use super::versions::{Python, Pythons};
use super::{indexes, installed};
use crate::exec::start::find_program;
use crate::exec::subprocess::run;

/// `1` is [`Compiling::Asked`], and `0` is [`Compiling::Never`].
pub(crate) const COMPILE_VARIABLE: &str = "COHORT_COMPILE_PACKAGES";

/// When a package without a wheel for the host's usual Python is compiled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Compiling {
    /// Always.
    Asked,
    /// If no other Python has a wheel.
    LastResort,
    /// The last resort was tried.
    Failed,
    Never,
}

impl Compiling {
    /// `is_of_cohort`: whether Cohort has chosen the packages, and not the user.
    pub(super) fn of(is_of_cohort: bool) -> Self {
        match indexes::variable(COMPILE_VARIABLE).as_deref() {
            Some("1") => Self::Asked,
            Some("0") => Self::Never,
            _ if is_of_cohort => Self::Never,
            _ => Self::LastResort,
        }
    }
}

pub(super) fn has_compiler() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    indexes::variable("CC").is_some()
        || ["cc", "gcc", "clang"].iter().any(|name| find_program(&path, name).is_some())
}

/// What has been chosen for an environment.
#[derive(Default)]
pub(super) struct Choice {
    /// Those that it will get, as far as uv can tell.
    pub(super) packages: Vec<Package>,
    /// Whether some are built only because no Python with wheels can be had.
    pub(super) is_last_resort: bool,
    /// What the log of each job says about its Python.
    pub(super) note: Option<String>,
}

/// What the Python of an environment must fit.
pub(super) struct Needs {
    /// Those that the list names.
    pub(super) pythons: Pythons,
    /// Whether the list is refused without one of them. Installers do not heed those of a `pyproject.toml`.
    pub(super) is_binding: bool,
    /// Those with which an image has the versions of its name.
    pub(super) preferred: Pythons,
    /// The text of a `.python-version`. No other Python is used then.
    pub(super) pinned: Option<String>,
    /// Arguments of uv with the packages. The first that can be resolved count.
    pub(super) alternatives: Vec<Vec<OsString>>,
    /// The options of the lists, such as their indexes.
    pub(super) options: List,
    pub(super) compiling: Compiling,
}

/// What installing with one Python would mean.
pub(super) struct Trial {
    pub(super) packages: Vec<Package>,
    /// Those that would be compiled, although other Pythons have wheels, as `name==version`.
    pub(super) avoidable: Vec<String>,
}

/// Asks uv what the packages would be for any version of Python. It needs only one interpreter for that.
pub(super) struct Trials<'a> {
    uv: &'a Uv<'a>,
    environment: &'a Path,
    needs: &'a Needs,
    scratch: &'a Path,
    /// Whether `name==version` has a wheel for some Python.
    has_wheel: BTreeMap<String, bool>,
}

impl<'a> Trials<'a> {
    pub(super) fn new(
        uv: &'a Uv<'a>,
        environment: &'a Path,
        needs: &'a Needs,
        scratch: &'a Path,
    ) -> Self {
        Self { uv, environment, needs, scratch, has_wheel: BTreeMap::new() }
    }

    /// `None` is the Python of the environment.
    pub(super) fn with(&mut self, python: Option<Python>) -> Result<Trial, Unresolved> {
        let mut resolved = Err(Unresolved::Failed(String::new()));
        for what in &self.needs.alternatives {
            resolved = self.uv.resolve(self.environment, python, what);
            if !matches!(resolved, Err(Unresolved::Conflict(_))) {
                break;
            }
        }
        let packages = resolved?;
        let is_asked = self.needs.compiling == Compiling::Asked;
        let built = packages.iter().filter(|it| it.is_built() && !is_asked).map(Package::pin);
        let avoidable = built.filter(|pin| self.has_some_wheel(pin)).collect();
        Ok(Trial { packages, avoidable })
    }

    fn has_some_wheel(&mut self, pin: &str) -> bool {
        let (uv, environment, scratch) = (self.uv, self.environment, self.scratch);
        let mut list = self.needs.options.clone();
        *self.has_wheel.entry(pin.to_owned()).or_insert_with(|| {
            list.requirements.push(Line::Text(pin.to_owned()));
            let Ok(mut what) = arguments(&list, &scratch.join("one")) else { return false };
            what.push("--no-deps".into());
            let has_wheel = |python: Python| {
                let found = uv.resolve(environment, Some(python), &what);
                found.is_ok_and(|found| !found.iter().any(Package::is_built))
            };
            // Each waits for the index.
            thread::scope(|scope| {
                let ask = |python| scope.spawn(move || has_wheel(python));
                let asked = Vec::from_iter(Pythons::ANY.known().into_iter().map(ask));
                asked.into_iter().any(|one| one.join().unwrap_or(false))
            })
        })
    }
}

/// Makes an empty environment with a Python of this host, and returns its version. `request`: as for `uv venv --python`.
pub(super) fn create_with(uv: &Uv, environment: &Path, request: Option<&str>) -> Option<Python> {
    let _ = fs::remove_dir_all(environment);
    let mut venv = uv.command(&["venv", "--quiet", "--no-python-downloads"]);
    venv.arg(environment).args(request.iter().flat_map(|it| ["--python", *it]));
    venv.output().ok().filter(|output| output.status.success())?;
    installed::python_of(environment)
}

/// The same with a Python that uv downloads, if it may.
fn fetch(uv: &Uv, environment: &Path, request: Option<&str>) -> Option<Python> {
    if !indexes::may_fetch_python() {
        return None;
    }
    eprintln!(
        "cluster: no Python of this host fits, so uv downloads Python {}; {}=never prevents that",
        request.unwrap_or("3"),
        indexes::DOWNLOADS
    );
    let _ = fs::remove_dir_all(environment);
    let mut venv = uv.command(&["venv", "--quiet"]);
    venv.arg(environment).args(request.iter().flat_map(|it| ["--python", *it]));
    run(venv).ok()?;
    installed::python_of(environment)
}

/// Makes an empty environment whose Python fits.
pub(super) fn create(
    uv: &Uv,
    environment: &Path,
    needs: &Needs,
    scratch: &Path,
) -> io::Result<Choice> {
    let own = create_first(uv, environment, needs)?;
    let allowed = if needs.pinned.is_some() { Pythons::from_iter([own]) } else { needs.pythons };
    let mut trials = Trials::new(uv, environment, needs, scratch);
    let mut fitting = BTreeMap::<Python, Vec<Package>>::new();
    let (mut usual, mut avoidable) = (Vec::new(), Vec::new());
    match allowed.contains(own).then(|| trials.with(None)) {
        Some(Ok(trial)) if !trial.avoidable.is_empty() => {
            (usual, avoidable) = (trial.packages, trial.avoidable);
        }
        Some(Ok(trial)) if needs.preferred.contains(own) => {
            return Ok(Choice { packages: trial.packages, ..Choice::default() });
        }
        Some(Ok(trial)) => fitting.extend([(own, trial.packages)]),
        // The installation says why.
        Some(Err(Unresolved::Failed(_))) => return Ok(Choice::default()),
        Some(Err(Unresolved::Conflict(_))) | None => {}
    }
    let is_last_resort = !avoidable.is_empty() && needs.compiling == Compiling::LastResort;
    let others = if fitting.is_empty() { allowed } else { allowed.and(needs.preferred) };
    // A program that is written for today's Pythons may not run with an old one.
    let has_other_way = is_last_resort || !fitting.is_empty();
    let is_too_old = |it: Python| has_other_way && it < own && !Pythons::OF_COHORT.contains(it);
    for python in others.known().into_iter().filter(|it| *it != own && !is_too_old(*it)) {
        let trial = trials.with(Some(python)).ok().filter(|trial| trial.avoidable.is_empty());
        fitting.extend(trial.map(|trial| (python, trial.packages)));
    }
    if fitting.is_empty() && avoidable.is_empty() {
        // The fault is not Python's.
        match allowed.contains(own) {
            true => return Ok(Choice::default()),
            false => fitting.extend(allowed.known().into_iter().map(|it| (it, Vec::new()))),
        }
    }
    let order = in_order(fitting.keys().copied().collect(), own, needs.preferred);
    let is_on_host = |python: &&Python| {
        let with = |request: Option<&str>| create_with(uv, environment, request) == Some(**python);
        // A host can have one version twice, and the usual one may not be the first with that number.
        **python == own && with(needs.pinned.as_deref()) || with(Some(&python.to_string()))
    };
    let chosen = order.iter().find(is_on_host).copied();
    let chosen = chosen.or_else(|| fetch(uv, environment, Some(&order.first()?.to_string())));
    if let Some(chosen) = chosen {
        let note = format!("using Python {chosen}, which fits these packages better than {own}");
        let packages = fitting.remove(&chosen).unwrap_or_default();
        return Ok(Choice {
            packages,
            is_last_resort: false,
            note: (chosen != own).then_some(note),
        });
    }
    let folder =
        indexes::package_folder().filter(|_| allowed.contains(own) && avoidable.is_empty());
    if let Some(folder) = folder {
        let all = Pythons::from_iter(order);
        return Err(io::Error::other(format!(
            "`{}` has its packages for Python {all}, but this host has {own}: add them with `cluster packages --python {own}`",
            folder.display()
        )));
    }
    let is_ignored = !needs.is_binding && !allowed.contains(own);
    if !is_last_resort && !is_ignored {
        let obstacle = (needs.compiling == Compiling::Failed).then(|| match has_compiler() {
            true => "compiling has failed",
            false => "this host has no compiler",
        });
        return Err(io::Error::other(refusal(&order, own, &avoidable, obstacle)));
    }
    // The search has replaced it.
    create_first(uv, environment, needs)?;
    let note = format!("warning: the project is for Python {allowed}, but it runs with {own}");
    Ok(Choice { packages: usual, is_last_resort, note: is_ignored.then_some(note) })
}

/// The same with the Python that uv would choose, or else any that the list allows.
fn create_first(uv: &Uv, environment: &Path, needs: &Needs) -> io::Result<Python> {
    let pinned = needs.pinned.as_deref();
    let mut named = needs.pythons.known();
    named.retain(|_| pinned.is_none() && needs.pythons != Pythons::ANY);
    let named =
        Vec::from_iter(in_order(named, Python(0), needs.preferred).iter().map(Python::to_string));
    let best = pinned.or(named.first().map(String::as_str));
    let found = create_with(uv, environment, pinned)
        .or_else(|| named.iter().find_map(|it| create_with(uv, environment, Some(it))))
        .or_else(|| fetch(uv, environment, best));
    found.ok_or_else(|| {
        let best = best.unwrap_or("3");
        let other = pinned.map_or("", |_| ", or change the `.python-version` beside the list");
        io::Error::other(format!(
            "uv finds no Python {best} on this host: install Python {best}{other}"
        ))
    })
}

/// The order in which the Pythons that fit are looked for.
fn in_order(mut fitting: Vec<Python>, own: Python, preferred: Pythons) -> Vec<Python> {
    fitting.sort_by_key(|it| {
        let is_recent = *it == own || Pythons::OF_COHORT.contains(*it);
        let fits_all = Pythons::OF_ALL_LISTS.contains(*it);
        Reverse((is_recent, preferred.contains(*it), *it == own, fits_all, *it))
    });
    fitting
}

/// The one line that says what to do. `fitting`: the best first. `obstacle`: why compiling does not help.
fn refusal(
    fitting: &[Python],
    own: Python,
    avoidable: &[String],
    obstacle: Option<&str>,
) -> String {
    let advice = fitting.first().map_or("choose other versions or another Python".into(), |best| {
        format!("install Python {best}")
    });
    let lacking = format!("there is no wheel of {} for Python {own}", avoidable.join(", "));
    match obstacle {
        _ if avoidable.is_empty() => {
            let all = Pythons::from_iter(fitting.iter().copied());
            format!("it needs Python {all}, but this host has {own}: {advice}")
        }
        Some(obstacle) => format!("{lacking}, and {obstacle}: {advice}"),
        None => format!("{lacking}: {advice}, or set {COMPILE_VARIABLE}=1 to compile"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_versions_of_an_image_come_first_and_then_the_usual_python() {
        let order =
            |preferred| in_order([10, 11, 12, 13].map(Python).into(), Python(12), preferred);
        assert_eq!(order(Pythons::ANY), [12, 13, 11, 10].map(Python));
        assert_eq!(order(Pythons::from_iter([10, 11].map(Python))), [11, 10, 12, 13].map(Python));
        let for_old_host = in_order([13, 14, 15].map(Python).into(), Python(9), Pythons::ANY);
        assert_eq!(for_old_host, [13, 15, 14].map(Python));
    }

    #[test]
    fn a_refusal_names_one_python() {
        let (fitting, lacking) = ([11, 10, 9].map(Python), ["a==1".to_owned()]);
        assert_eq!(
            refusal(&fitting, Python(13), &[], None),
            "it needs Python 3.9 to 3.11, but this host has 3.13: install Python 3.11"
        );
        assert_eq!(
            refusal(&fitting, Python(13), &lacking, None),
            "there is no wheel of a==1 for Python 3.13: install Python 3.11, or set COHORT_COMPILE_PACKAGES=1 to compile"
        );
        assert_eq!(
            refusal(&fitting, Python(13), &lacking, Some("compiling has failed")),
            "there is no wheel of a==1 for Python 3.13, and compiling has failed: install Python 3.11"
        );
        assert!(refusal(&[], Python(13), &lacking, None).contains("choose other versions"));
    }
}
