//! Chooses an interpreter for which an environment's packages have wheels.
//!
//! Tries the host's default Python, then its other Pythons, then one that uv downloads. The user's
//! requirements are built from source only if none of these works, or if a package has no wheel for
//! any Python.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::{fs, io, thread};

use super::list::{RequirementLine, RequirementsList};
use super::uv::{ResolveError, ResolvedPackage, Uv, write_install_args};
use super::versions::{PythonVersion, PythonVersionSet};
use super::{indexes, installed};
use crate::exec::start::find_program;
use crate::exec::subprocess::run;

/// `1` selects [`CompilePolicy::Always`], and `0` selects [`CompilePolicy::Never`].
pub(crate) const COMPILE_VARIABLE: &str = "COHORT_COMPILE_PACKAGES";

/// When to compile a package that has no wheel for the host's default Python.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CompilePolicy {
    /// Compile without looking for another Python.
    Always,
    /// Compile only if no other Python has a wheel.
    LastResort,
    /// Compiling was tried as a last resort and failed.
    AlreadyFailed,
    Never,
}

impl CompilePolicy {
    /// Reads the policy from the environment. By default, packages that Cohort chose are never
    /// compiled.
    pub(super) fn from_env(is_pinned_by_cohort: bool) -> Self {
        match indexes::non_empty_env(COMPILE_VARIABLE).as_deref() {
            Some("1") => Self::Always,
            Some("0") => Self::Never,
            _ if is_pinned_by_cohort => Self::Never,
            _ => Self::LastResort,
        }
    }
}

pub(super) fn has_compiler() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    indexes::non_empty_env("CC").is_some()
        || ["cc", "gcc", "clang"].iter().any(|name| find_program(&path, name).is_some())
}

/// The outcome of choosing an interpreter.
#[derive(Default)]
pub(super) struct InterpreterChoice {
    /// The packages that will be installed, if uv could resolve them.
    pub(super) packages: Vec<ResolvedPackage>,
    /// Whether some packages are built from source only because no Python with wheels is available.
    pub(super) is_last_resort: bool,
    /// A note about the interpreter, printed in each job's log.
    pub(super) note: Option<String>,
}

/// The constraints on an environment's interpreter.
pub(super) struct InterpreterConstraints {
    /// The versions that the requirements allow.
    pub(super) allowed_pythons: PythonVersionSet,
    /// The Python versions that support the package versions given in the name of an AWS image.
    pub(super) preferred_pythons: PythonVersionSet,
    /// The contents of `.python-version`. If set, no other Python is used.
    pub(super) pinned_version: Option<String>,
    /// Alternative uv arguments that specify the packages. The first that resolves is used.
    pub(super) alternatives: Vec<Vec<OsString>>,
    /// The option lines of the requirements, such as their indexes.
    pub(super) options: RequirementsList,
    pub(super) compile_policy: CompilePolicy,
}

/// The packages that would be installed for one Python version.
pub(super) struct Resolution {
    pub(super) packages: Vec<ResolvedPackage>,
    /// The packages, as `name==version`, that would be compiled although other Pythons have wheels.
    pub(super) avoidable_builds: Vec<String>,
}

/// Resolves the packages for any Python version with uv, using a single installed interpreter.
pub(super) struct PackageResolver<'a> {
    uv: &'a Uv<'a>,
    environment: &'a Path,
    constraints: &'a InterpreterConstraints,
    scratch_dir: &'a Path,
    /// Whether `name==version` has a wheel for some Python.
    has_wheel_by_pin: BTreeMap<String, bool>,
}

impl<'a> PackageResolver<'a> {
    pub(super) fn new(
        uv: &'a Uv<'a>,
        environment: &'a Path,
        constraints: &'a InterpreterConstraints,
        scratch_dir: &'a Path,
    ) -> Self {
        Self { uv, environment, constraints, scratch_dir, has_wheel_by_pin: BTreeMap::new() }
    }

    /// Resolves for `python`, or for the environment's interpreter if `None`.
    pub(super) fn resolve_for(
        &mut self,
        python: Option<PythonVersion>,
    ) -> Result<Resolution, ResolveError> {
        let mut result = Err(ResolveError::Failed(String::new()));
        for uv_args in &self.constraints.alternatives {
            result = self.uv.resolve(self.environment, python, uv_args);
            if !matches!(result, Err(ResolveError::Conflict(_))) {
                break;
            }
        }

        let packages = result?;
        let always_compiles = self.constraints.compile_policy == CompilePolicy::Always;
        let source_builds = packages
            .iter()
            .filter(|it| it.needs_build() && !always_compiles)
            .map(ResolvedPackage::pin);
        let avoidable_builds =
            source_builds.filter(|pin| self.has_wheel_for_any_python(pin)).collect();
        Ok(Resolution { packages, avoidable_builds })
    }

    fn has_wheel_for_any_python(&mut self, pin: &str) -> bool {
        let uv = self.uv;
        let environment = self.environment;
        let scratch_dir = self.scratch_dir;
        let mut list = self.constraints.options.clone();
        *self.has_wheel_by_pin.entry(pin.to_owned()).or_insert_with(|| {
            list.requirements.push(RequirementLine::Text(pin.to_owned()));
            let Ok(mut uv_args) = write_install_args(&list, &scratch_dir.join("one")) else {
                return false;
            };
            uv_args.push("--no-deps".into());
            let has_wheel = |python: PythonVersion| {
                let result = uv.resolve(environment, Some(python), &uv_args);
                result.is_ok_and(|packages| !packages.iter().any(ResolvedPackage::needs_build))
            };

            // Run the checks in parallel, since each one waits for the index.
            thread::scope(|scope| {
                let spawn_check = |python| scope.spawn(move || has_wheel(python));
                let checks =
                    Vec::from_iter(PythonVersionSet::ANY.candidates().into_iter().map(spawn_check));
                checks.into_iter().any(|check| check.join().unwrap_or(false))
            })
        })
    }
}

/// Creates an empty environment with an installed Python and returns its version. `request` is
/// passed to `uv venv --python`.
pub(super) fn create_venv(
    uv: &Uv,
    environment: &Path,
    request: Option<&str>,
) -> Option<PythonVersion> {
    let _ = fs::remove_dir_all(environment);
    let mut venv = uv.command(&["venv", "--quiet", "--no-python-downloads"]);
    venv.arg(environment).args(request.iter().flat_map(|it| ["--python", *it]));
    venv.output().ok().filter(|output| output.status.success())?;
    installed::python_version(environment)
}

/// Creates an empty environment with a Python that uv downloads, if downloads are allowed.
fn create_venv_with_download(
    uv: &Uv,
    environment: &Path,
    request: Option<&str>,
) -> Option<PythonVersion> {
    if !indexes::may_fetch_python() {
        return None;
    }

    eprintln!(
        "cluster: no compatible Python on this host, so uv is downloading Python {}; {}=never prevents that",
        request.unwrap_or("3"),
        indexes::PYTHON_DOWNLOADS_VARIABLE
    );

    let _ = fs::remove_dir_all(environment);
    let mut venv = uv.command(&["venv", "--quiet"]);
    venv.arg(environment).args(request.iter().flat_map(|it| ["--python", *it]));
    run(venv).ok()?;
    installed::python_version(environment)
}

/// Creates an empty environment with a Python that satisfies `constraints`.
pub(super) fn create_compatible_venv(
    uv: &Uv,
    environment: &Path,
    constraints: &InterpreterConstraints,
    scratch_dir: &Path,
) -> io::Result<InterpreterChoice> {
    let default_python = create_default_venv(uv, environment, constraints)?;
    let allowed_range = if constraints.pinned_version.is_some() {
        PythonVersionSet::from_iter([default_python])
    } else {
        constraints.allowed_pythons
    };
    let mut resolver = PackageResolver::new(uv, environment, constraints, scratch_dir);
    let mut candidates = BTreeMap::<PythonVersion, Vec<ResolvedPackage>>::new();
    let mut default_packages = Vec::new();
    let mut avoidable_builds = Vec::new();

    match allowed_range.contains(default_python).then(|| resolver.resolve_for(None)) {
        Some(Ok(resolution)) if !resolution.avoidable_builds.is_empty() => {
            default_packages = resolution.packages;
            avoidable_builds = resolution.avoidable_builds;
        }
        Some(Ok(resolution)) if constraints.preferred_pythons.contains(default_python) => {
            return Ok(InterpreterChoice {
                packages: resolution.packages,
                ..InterpreterChoice::default()
            });
        }
        Some(Ok(resolution)) => candidates.extend([(default_python, resolution.packages)]),
        // The install step will report the error.
        Some(Err(ResolveError::Failed(_))) => return Ok(InterpreterChoice::default()),
        Some(Err(ResolveError::Conflict(_))) | None => {}
    }

    let is_last_resort =
        !avoidable_builds.is_empty() && constraints.compile_policy == CompilePolicy::LastResort;
    let search_range = if candidates.is_empty() {
        allowed_range
    } else {
        allowed_range.intersection(constraints.preferred_pythons)
    };
    // Code written for current Pythons may not run on an old one.
    let has_fallback = is_last_resort || !candidates.is_empty();
    let is_too_old = |it: PythonVersion| {
        has_fallback && it < default_python && !PythonVersionSet::SUPPORTED_BY_COHORT.contains(it)
    };
    for python in
        search_range.candidates().into_iter().filter(|it| *it != default_python && !is_too_old(*it))
    {
        let resolution = resolver
            .resolve_for(Some(python))
            .ok()
            .filter(|resolution| resolution.avoidable_builds.is_empty());
        candidates.extend(resolution.map(|resolution| (python, resolution.packages)));
    }

    if candidates.is_empty() && avoidable_builds.is_empty() {
        // Resolution failed for a reason unrelated to the Python version.
        match allowed_range.contains(default_python) {
            true => return Ok(InterpreterChoice::default()),
            false => {
                candidates.extend(allowed_range.candidates().into_iter().map(|it| (it, Vec::new())))
            }
        }
    }

    let ranked_candidates = rank_candidates(
        candidates.keys().copied().collect(),
        default_python,
        constraints.preferred_pythons,
    );
    // On success, this closure leaves an environment with that Python in place.
    let try_installed_python = |python: &&PythonVersion| {
        let try_create =
            |request: Option<&str>| create_venv(uv, environment, request) == Some(**python);
        // A host can have two interpreters with the same version, and the default may not be the
        // one that uv finds first.
        **python == default_python && try_create(constraints.pinned_version.as_deref())
            || try_create(Some(&python.to_string()))
    };
    let chosen_python = ranked_candidates.iter().find(try_installed_python).copied();
    let chosen_python = chosen_python.or_else(|| {
        create_venv_with_download(uv, environment, Some(&ranked_candidates.first()?.to_string()))
    });

    if let Some(chosen_python) = chosen_python {
        let note = format!(
            "using Python {chosen_python}, which fits these packages better than {default_python}"
        );
        let packages = candidates.remove(&chosen_python).unwrap_or_default();
        return Ok(InterpreterChoice {
            packages,
            is_last_resort: false,
            note: (chosen_python != default_python).then_some(note),
        });
    }

    let package_folder = indexes::package_folder()
        .filter(|_| allowed_range.contains(default_python) && avoidable_builds.is_empty());
    if let Some(package_folder) = package_folder {
        let supported_range = PythonVersionSet::from_iter(ranked_candidates);
        return Err(io::Error::other(format!(
            "`{}` has packages for Python {supported_range}, but this host has {default_python}: add them with `cluster packages --python {default_python}`",
            package_folder.display()
        )));
    }

    if !is_last_resort {
        let compile_obstacle = (constraints.compile_policy == CompilePolicy::AlreadyFailed).then(
            || match has_compiler() {
                true => "compilation failed",
                false => "this host has no compiler",
            },
        );
        return Err(io::Error::other(no_interpreter_message(
            &ranked_candidates,
            default_python,
            &avoidable_builds,
            compile_obstacle,
        )));
    }

    // The search above overwrote the environment, so recreate it.
    create_default_venv(uv, environment, constraints)?;
    Ok(InterpreterChoice { packages: default_packages, is_last_resort, note: None })
}

/// Creates an empty environment with uv's default Python, falling back to any that the requirements
/// allow.
fn create_default_venv(
    uv: &Uv,
    environment: &Path,
    constraints: &InterpreterConstraints,
) -> io::Result<PythonVersion> {
    let pinned_version = constraints.pinned_version.as_deref();
    let mut declared_versions = constraints.allowed_pythons.candidates();
    declared_versions.retain(|_| {
        pinned_version.is_none() && constraints.allowed_pythons != PythonVersionSet::ANY
    });
    // The default Python is not known yet, so 3.0 is passed as a placeholder.
    let declared_versions = Vec::from_iter(
        rank_candidates(declared_versions, PythonVersion(0), constraints.preferred_pythons)
            .iter()
            .map(PythonVersion::to_string),
    );
    let best_version = pinned_version.or(declared_versions.first().map(String::as_str));

    let version = create_venv(uv, environment, pinned_version)
        .or_else(|| declared_versions.iter().find_map(|it| create_venv(uv, environment, Some(it))))
        .or_else(|| create_venv_with_download(uv, environment, best_version));
    version.ok_or_else(|| {
        let best_version = best_version.unwrap_or("3");
        let extra_advice = pinned_version.map_or("", |_| ", or change the `.python-version` next to the list");
        io::Error::other(format!(
            "uv cannot find Python {best_version} on this host: install Python {best_version}{extra_advice}"
        ))
    })
}

/// Sorts compatible Pythons from most to least preferred.
fn rank_candidates(
    mut candidates: Vec<PythonVersion>,
    default_python: PythonVersion,
    preferred_pythons: PythonVersionSet,
) -> Vec<PythonVersion> {
    candidates.sort_by_key(|python| {
        let is_recent =
            *python == default_python || PythonVersionSet::SUPPORTED_BY_COHORT.contains(*python);
        let supports_all_lists = PythonVersionSet::SUPPORTED_BY_ALL_LISTS.contains(*python);
        Reverse((
            is_recent,
            preferred_pythons.contains(*python),
            *python == default_python,
            supports_all_lists,
            *python,
        ))
    });
    candidates
}

/// Formats a one-line error with advice. `candidates` is sorted best first, and `compile_obstacle` says why
/// compiling does not help.
fn no_interpreter_message(
    candidates: &[PythonVersion],
    default_python: PythonVersion,
    avoidable_builds: &[String],
    compile_obstacle: Option<&str>,
) -> String {
    let advice = candidates
        .first()
        .map_or("choose other versions or another Python".into(), |best_version| {
            format!("install Python {best_version}")
        });
    let missing_wheels =
        format!("there is no wheel of {} for Python {default_python}", avoidable_builds.join(", "));
    match compile_obstacle {
        _ if avoidable_builds.is_empty() => {
            let supported_range = PythonVersionSet::from_iter(candidates.iter().copied());
            format!(
                "it needs Python {supported_range}, but this host has {default_python}: {advice}"
            )
        }
        Some(compile_obstacle) => format!("{missing_wheels}, and {compile_obstacle}: {advice}"),
        None => format!("{missing_wheels}: {advice}, or set {COMPILE_VARIABLE}=1 to compile"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_pythons_rank_before_host_default() {
        let order = |preferred_pythons| {
            rank_candidates(
                [10, 11, 12, 13].map(PythonVersion).into(),
                PythonVersion(12),
                preferred_pythons,
            )
        };
        assert_eq!(order(PythonVersionSet::ANY), [12, 13, 11, 10].map(PythonVersion));
        assert_eq!(
            order(PythonVersionSet::from_iter([10, 11].map(PythonVersion))),
            [11, 10, 12, 13].map(PythonVersion)
        );
        let for_old_host = rank_candidates(
            [13, 14, 15].map(PythonVersion).into(),
            PythonVersion(9),
            PythonVersionSet::ANY,
        );
        assert_eq!(for_old_host, [13, 15, 14].map(PythonVersion));
    }

    #[test]
    fn error_recommends_one_python() {
        let candidates = [11, 10, 9].map(PythonVersion);
        let missing_wheels = ["a==1".to_owned()];
        assert_eq!(
            no_interpreter_message(&candidates, PythonVersion(13), &[], None),
            "it needs Python 3.9 to 3.11, but this host has 3.13: install Python 3.11"
        );
        assert_eq!(
            no_interpreter_message(&candidates, PythonVersion(13), &missing_wheels, None),
            "there is no wheel of a==1 for Python 3.13: install Python 3.11, or set COHORT_COMPILE_PACKAGES=1 to compile"
        );
        assert_eq!(
            no_interpreter_message(
                &candidates,
                PythonVersion(13),
                &missing_wheels,
                Some("compilation failed")
            ),
            "there is no wheel of a==1 for Python 3.13, and compilation failed: install Python 3.11"
        );
        assert!(
            no_interpreter_message(&[], PythonVersion(13), &missing_wheels, None)
                .contains("choose other versions")
        );
    }
}
