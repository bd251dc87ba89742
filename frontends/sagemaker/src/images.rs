//! Maps AWS container images, which are unavailable outside AWS, to their replacements: Python
//! environments, Python modules or native algorithms.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use api::Name;
use api::schema::{AlgorithmSchema, Engine};
use api::spec::command::{CommandSpec, ImageSpec, PythonSpec};
use api::spec::image::ImageReference;
use python::LibraryAlgorithm;
use serde::Deserialize;
use serde_json::Value;

use crate::context::ApiOptions;
use crate::error::{ApiError, Result};
use crate::packages::REQUIREMENTS_PATH;

static IMAGE_TABLE: LazyLock<ImageTable> =
    LazyLock::new(|| toml::from_str(include_str!("images.toml")).expect("a test reads this file"));

#[derive(Deserialize)]
struct ImageTable {
    #[serde(rename = "pythons")]
    python_versions: String,
    oldest_transformers: OldestVersions,
    #[serde(rename = "built_in")]
    built_in_algorithms: Vec<String>,
    /// The AWS account IDs whose registries hold the built-in algorithm images.
    accounts: Vec<String>,
    triton_accounts: Vec<String>,
    libraries: Vec<String>,
    toolkits: Vec<String>,
    #[serde(rename = "common")]
    common_packages: Vec<String>,
    modules: BTreeMap<String, String>,
    image: Vec<ImageEntry>,
}

#[derive(Deserialize)]
struct ImageEntry {
    repository: String,
    #[serde(default)]
    #[serde(rename = "oldest")]
    oldest_versions: OldestVersions,
    algorithm: Option<Algorithm>,
    packages: Vec<String>,
    /// If `None`, the image gets neither toolkits nor the common packages.
    toolkits: Option<Vec<String>>,
}

/// Maps a Python version to the oldest library version that has wheels for it.
type OldestVersions = BTreeMap<String, String>;

/// A supported SageMaker algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Algorithm {
    Xgboost,
    /// Any other algorithm in `python/cohort/algorithms`.
    Library,
}

impl Algorithm {
    /// Returns the regex that extracts a metric such as `train:accuracy` from the algorithm's log.
    pub(crate) fn metric_regex(self, metric: &str) -> String {
        let name = regex::escape(&metric.replace(':', "-"));
        match self {
            Self::Xgboost => format!("(?:#011|\\t){name}:(\\S+)"),
            Self::Library => format!("\\s(?:{name}=|{}: )(\\S+)", regex::escape(metric)),
        }
    }
}

/// The Python environment that replaces an image.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ImageEnvironment {
    pub(crate) packages: Vec<String>,
    /// The AWS toolkit libraries. Their dependencies are listed in `packages`.
    pub(crate) toolkits: Vec<String>,
    /// Whether the user's folder is installed if it has a `setup.py`.
    pub(crate) installs_source: bool,
    /// The Python version, if the image requires a specific one.
    pub(crate) python: Option<String>,
    /// The algorithm that runs when the user supplies no script.
    pub(crate) algorithm: Option<Algorithm>,
    /// Whether the model is saved as a pickle. XGBoost images before 1.3 do this, and user scripts
    /// rely on it.
    pub(crate) pickles_model: bool,
    /// Whether scripts written for this image need `old_versions.py`.
    pub(crate) needs_legacy_shims: bool,
    /// A notice to show to the user.
    pub(crate) note: Option<String>,
}

/// Returns the algorithm name for a built-in algorithm image. Checks the registry too, because user
/// images can have the same names.
pub(crate) fn built_in_name(image: &str) -> Option<&str> {
    let (registry, name_and_tag) = image.rsplit_once('/').unwrap_or(("", image));
    let (name, tag) = name_and_tag.split_once(':')?;
    let is_aws_registry = registry.split_once(".dkr").is_some_and(|(account, host)| {
        IMAGE_TABLE.accounts.iter().any(|it| it == account) && !host.contains('/')
    });

    // For backward compatibility, this name is accepted in any registry.
    let accepts_any_registry = name == IMAGE_CLASSIFICATION;
    (accepts_any_registry || is_aws_registry && ["1", "latest"].contains(&tag)).then_some(name)
}

/// Returns `repository:tag`. The original XGBoost image is mapped to the naming scheme of the later
/// ones.
pub(crate) fn short_name(image: &str) -> &str {
    match built_in_name(image) {
        Some("xgboost") => "sagemaker-xgboost:0.72",
        _ => image.rsplit('/').next().unwrap_or(image),
    }
}

/// Rejects images of unsupported built-in algorithms.
pub(crate) fn ensure_supported(options: &ApiOptions, image: &str) -> Result<()> {
    let is_available = |image: &str| {
        native_algorithm_schema(options, image).is_some() || find_environment(image).is_some()
    };
    let name = built_in_name(image)
        .filter(|name| IMAGE_TABLE.built_in_algorithms.iter().any(|it| it == name));
    let Some(name) = name.filter(|_| !is_available(image)) else { return Ok(()) };

    let alternatives = IMAGE_TABLE.built_in_algorithms.iter().map(String::as_str);
    let alternatives =
        Vec::from_iter(alternatives.filter(|other| is_available(&image.replace(name, other))));
    Err(ApiError::validation(format!(
        "the built-in algorithm `{name}` is not available here: use {}, \
         or a script with scikit-learn, XGBoost, PyTorch, TensorFlow or Hugging Face",
        alternatives.join(", ")
    )))
}

/// Returns the module in `python/cohort` that replaces an image.
pub(crate) fn replacement_module(image: &str) -> Option<&'static str> {
    let repository = image.rsplit('/').next()?.split([':', '@']).next()?;
    let is_stored_in_cluster = ImageReference::parse(image)
        .is_ok_and(|it| it.is_in_cluster_registry() && it.digest.is_some());
    IMAGE_TABLE.modules.get(repository).map(String::as_str).filter(|_| !is_stored_in_cluster)
}

/// Returns whether Cohort runs a replacement instead of this image.
pub(crate) fn is_replaced(options: &ApiOptions, image: &str) -> bool {
    find_environment(image).is_some()
        || replacement_module(image).is_some()
        || native_algorithm_schema(options, image).is_some()
}

/// Returns the algorithm in `python/cohort/algorithms` that corresponds to an image.
fn library_for_image(image: &str) -> Option<&'static LibraryAlgorithm> {
    let (path, _) = image.rsplit_once(':').unwrap_or((image, ""));
    let (registry, name) = path.rsplit_once('/').unwrap_or(("", path));
    let library =
        LibraryAlgorithm::find_by_name(if name == "sagemaker-xgboost" { "xgboost" } else { name })?;
    let is_listed = |name: &str| IMAGE_TABLE.libraries.iter().any(|entry| entry == name);
    let is_cohort_image = !registry.is_empty() && is_listed(path);
    let is_built_in = built_in_name(image).is_some_and(is_listed);
    // The names differ for an alias such as `sagemaker-xgboost`, which matches in any registry.
    (name != library.schema.name || is_cohort_image || is_built_in).then_some(library)
}

/// Returns the library that trains for this image and these hyperparameters when there is no
/// script.
pub(crate) fn training_library(
    image: &str,
    hyperparameters: &Value,
) -> Option<&'static LibraryAlgorithm> {
    let values: BTreeMap<String, String> =
        serde_json::from_value(hyperparameters.clone()).unwrap_or_default();
    LibraryAlgorithm::select_for_job(&library_for_image(image)?.schema.name, &values)
}

/// Returns the environment that replaces an AWS image, or `None` for other images.
pub(crate) fn find_environment(image: &str) -> Option<ImageEnvironment> {
    if short_name(image).split(':').next() == Some(python::hub::IMAGE) && image.contains(".dkr.ecr")
    {
        let requirements = python::requirements_path(python::hub::TASKS_MODULE)
            .and_then(|path| python::file(&path))?;
        return Some(ImageEnvironment {
            packages: requirements.lines().map(str::to_owned).collect(),
            ..ImageEnvironment::default()
        });
    }

    environment_from_table(image).or_else(|| {
        let packages =
            library_for_image(image)?.requirements().lines().map(str::to_owned).collect();
        Some(ImageEnvironment {
            packages,
            algorithm: Some(Algorithm::Library),
            ..ImageEnvironment::default()
        })
    })
}

/// Returns the environment that replaces the Triton image when serving a model. Only the image in
/// AWS's registries is replaced, so that a user's own copy runs unmodified.
pub(crate) fn triton_environment(
    image: &str,
    folder: Option<&std::path::Path>,
) -> Option<ImageEnvironment> {
    let ImageReference { host, repository, digest, .. } = ImageReference::parse(image).ok()?;
    let is_aws_registry =
        |it: &String| host.as_ref().is_some_and(|host| host.starts_with(&format!("{it}.dkr.ecr")));
    let is_triton_image = repository == python::triton::IMAGE && digest.is_none();
    (is_triton_image && IMAGE_TABLE.triton_accounts.iter().any(is_aws_registry)).then(|| {
        ImageEnvironment {
            packages: vec![python::triton::requirements(folder), "pip".into()],
            ..ImageEnvironment::default()
        }
    })
}

fn parse_version(version: &str) -> Vec<u32> {
    version.split('.').map_while(|part| part.parse().ok()).collect()
}

/// Returns `(minimum Python version, library version)` pairs. The library is upgraded from
/// `requested_version` on each Python version for which it has no wheels. The first pair has no
/// minimum.
fn compatible_versions<'a>(
    requested_version: &'a str,
    oldest_versions: &'a OldestVersions,
) -> Vec<(Option<&'a str>, &'a str)> {
    let mut versions = vec![(None, requested_version)];
    for (index, (python, version)) in oldest_versions.iter().enumerate() {
        if parse_version(version) > parse_version(requested_version) {
            // If even the oldest Python needs a newer library, drop the requested version.
            versions.retain(|_| index > 0);
            versions.push(((index > 0).then_some(python.as_str()), version.as_str()));
        }
    }
    versions
}

/// Returns one requirements.txt line per version, with the version substituted for `placeholder`.
fn requirement_lines(
    package: &str,
    placeholder: &str,
    versions: &[(Option<&str>, &str)],
) -> Vec<String> {
    let format_line = |(index, (min_python, version)): (usize, &(Option<&str>, &str))| {
        let next_python = versions.get(index + 1).and_then(|(next, _)| *next);
        let python_bounds = [(">=", *min_python), ("<", next_python)].into_iter();
        let python_bounds = python_bounds
            .filter_map(|(operator, it)| Some(format!("python_version{operator}'{}'", it?)));
        match (package.replace(placeholder, version), Vec::from_iter(python_bounds).join(" and ")) {
            (line, marker) if marker.is_empty() => line,
            (line, marker) => format!("{line}; {marker}"),
        }
    };

    versions.iter().enumerate().map(format_line).collect()
}

fn environment_from_table(image: &str) -> Option<ImageEnvironment> {
    let (repository, tag) = short_name(image).split_once(':')?;
    let version = tag.split('-').next()?;
    let transformers = tag.split('-').find_map(|part| part.strip_prefix("transformers"));
    // Inference images have the same packages as training images.
    let repository = repository.replace("-inference", "-training");

    IMAGE_TABLE.image.iter().find_map(|entry| {
        let python_version = match entry.repository.strip_suffix("{python}") {
            // Split a suffix such as `310` into the major and minor Python version, 3 and 10.
            Some(prefix) => Some(repository.strip_prefix(prefix)?.split_at_checked(1)?),
            None if entry.repository == repository => None,
            None => return None,
        };

        let pickles_model = entry.algorithm == Some(Algorithm::Xgboost)
            && (parse_version("0")..parse_version("1.3")).contains(&parse_version(version));
        let transformers = transformers.map(|it| (it, compatible_versions(it, &IMAGE_TABLE.oldest_transformers)));
        let framework_versions = (version, compatible_versions(version, &entry.oldest_versions));
        let libraries = [
            ("{version}", repository.as_str(), framework_versions),
            ("{transformers}", "transformers", transformers.unwrap_or(("4", vec![(None, "4")]))),
        ];

        let common_packages = entry.toolkits.iter().flat_map(|_| &IMAGE_TABLE.common_packages);
        let toolkits = entry.toolkits.iter().flat_map(|image_toolkits| IMAGE_TABLE.toolkits.iter().chain(image_toolkits));
        let cuda = if tag.contains("-gpu") { "[and-cuda]" } else { "" };

        let mut packages = Vec::new();
        let mut notes = Vec::new();
        // Track the packages whose version depends on the Python version, and the Python version at
        // which each first changes.
        let mut python_dependent_packages = Vec::<&str>::new();
        let mut python_bounds = Vec::<&str>::new();
        for package in entry.packages.iter().chain(common_packages) {
            let requirement = package.replace("{cuda}", cuda);
            let Some((placeholder, name, (requested_version, versions))) =
                libraries.iter().find(|(placeholder, ..)| package.contains(*placeholder))
            else {
                packages.push(requirement);
                continue;
            };

            packages.extend(requirement_lines(&requirement, placeholder, versions));
            if let Some((_, selected_version)) = versions.first().filter(|(_, selected_version)| selected_version != requested_version) {
                notes.push(format!(
                    "{name} {requested_version} is too old for this version of Python: using {selected_version}"
                ));
            }
            if let Some((Some(python), _)) = versions.get(1) {
                python_dependent_packages.extend(package.split(['{', '=']).next());
                python_bounds.push(*python);
            }
        }

        if python_version.is_none() {
            packages.push(format!("# requires-python = \"{}\"", IMAGE_TABLE.python_versions));
        }
        if let Some(limit) = python_bounds.iter().min() {
            packages.push(format!("# preferred-python = \"{},<{limit}\"", IMAGE_TABLE.python_versions));
            packages.push(format!("# preferred-for = \"{}\"", python_dependent_packages.join(", ")));
        }

        Some(ImageEnvironment {
            note: (!notes.is_empty()).then(|| notes.join("; ")),
            algorithm: entry.algorithm,
            pickles_model,
            needs_legacy_shims: matches!(
                (repository.as_str(), version),
                ("sagemaker-scikit-learn", "0.20.0") | ("sagemaker-xgboost", "0.90")
            ),
            toolkits: toolkits.cloned().collect(),
            installs_source: true,
            packages,
            python: python_version.map(|(major, minor)| format!("{major}.{minor}")),
        })
    })
}

/// Builds a command that runs in an image, or in the environment that replaces it.
pub(crate) fn build_command(
    image: &str,
    environment: Option<&ImageEnvironment>,
    name: Name,
    argv: Vec<String>,
) -> CommandSpec {
    CommandSpec {
        sagemaker: true,
        python: environment
            .map(|_| PythonSpec { requirements: REQUIREMENTS_PATH.into(), force_reinstall: false }),
        image: environment.is_none().then(|| ImageSpec {
            name: image.to_owned(),
            always_pull: false,
            is_read_only: false,
            digest: None,
        }),
        note: environment.and_then(|environment| environment.note.clone()),
        ..CommandSpec::new(name, argv)
    }
}

/// Returns the schema of the native algorithm that replaces an image.
pub(crate) fn native_algorithm_schema<'a>(
    options: &'a ApiOptions,
    image: &str,
) -> Option<&'a AlgorithmSchema> {
    let name = built_in_name(image)?;
    let engine = if name == IMAGE_CLASSIFICATION { Engine::Network } else { Engine::Learner };
    options.algorithms.iter().find(|schema| schema.name == name && schema.engine == engine)
}

pub(crate) const IMAGE_CLASSIFICATION: &str = "image-classification";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_aws_images_are_built_in_algorithms() {
        for (image, expected) in [
            ("382416733822.dkr.ecr.us-east-1.amazonaws.com/kmeans:1", Some("kmeans")),
            ("390948362332.dkr.ecr.cn-north-1.amazonaws.com.cn/pca:latest", Some("pca")),
            ("1.dkr.ecr.x/image-classification:2", Some("image-classification")),
            ("382416733822.dkr.ecr.us-east-1.amazonaws.com/kmeans:mine", None),
            ("382416733822.dkr.ecr.us-east-1.amazonaws.com/team/kmeans:1", None),
            ("registry.example/kmeans:1", None),
        ] {
            assert_eq!(built_in_name(image), expected, "{image}");
        }

        for name in IMAGE_TABLE.built_in_algorithms.iter().filter(|it| *it != IMAGE_CLASSIFICATION)
        {
            let user_image = format!("123456789012.dkr.ecr.us-east-1.amazonaws.com/{name}:latest");
            assert_eq!(
                (built_in_name(&user_image), find_environment(&user_image)),
                (None, None),
                "{user_image}"
            );
        }
        assert!(
            find_environment("811284229777.dkr.ecr.us-east-1.amazonaws.com/object-detection:1")
                .is_some()
        );
    }

    #[test]
    fn aws_image_maps_to_package_list() {
        let image =
            "683313688378.dkr.ecr.us-east-1.amazonaws.com/sagemaker-scikit-learn:1.2-1-cpu-py3";
        let packages = find_environment(image).expect("known").packages;
        let versions = [
            "scikit-learn==1.2.*; python_version<'3.12'",
            "scikit-learn==1.3.*; python_version>='3.12' and python_version<'3.13'",
            "scikit-learn==1.5.*; python_version>='3.13' and python_version<'3.14'",
            "scikit-learn==1.7.*; python_version>='3.14'",
        ];
        assert_eq!(packages[..4], versions);
        let comment_lines =
            ["# preferred-python = \">=3.8,<3.12\"", "# preferred-for = \"scikit-learn\""];
        assert_eq!(packages[packages.len() - 2..], comment_lines);

        let recent_image = find_environment("x/sagemaker-scikit-learn:1.7-1").expect("known");
        assert_eq!((&*recent_image.packages[0], recent_image.note), ("scikit-learn==1.7.*", None));
        assert!(!recent_image.packages.concat().contains("preferred"));

        let old_image = find_environment("x/sagemaker-scikit-learn:0.23-1-cpu-py3").expect("known");
        assert_eq!(old_image.packages, packages);
        assert!(old_image.note.is_some_and(|note| note.contains("0.23 is too old")));

        let pickles = |tag| {
            find_environment(&format!("x/sagemaker-xgboost:{tag}")).expect("known").pickles_model
        };
        assert_eq!(["0.90-2", "1.2-2", "1.3-1", "latest"].map(pickles), [true, true, false, false]);

        let base = find_environment("x/sagemaker-base-python-310:1.0").expect("known");
        assert_eq!(base.python.as_deref(), Some("3.10"));

        let hugging_face =
            find_environment("x/huggingface-pytorch-training:2.1.0-transformers4.36.0-gpu-py310");
        let line = "transformers==4.36.0.*; python_version<'3.13'".to_owned();
        assert!(hugging_face.expect("known").packages.contains(&line));

        let gpu = find_environment("x/tensorflow-training:2.16.2-gpu-py310").expect("known");
        assert_eq!(gpu.packages[0], "tensorflow[and-cuda]==2.16.2.*; python_version<'3.13'");
        assert!(gpu.packages.contains(&"boto3".into()) && base.toolkits.is_empty());

        assert_eq!(find_environment("registry.example/mine:1.2"), None);
        assert_eq!(find_environment("1.dkr.ecr.us-east-1.amazonaws.com/lightgbm:latest"), None);
        assert!(
            find_environment("built-in/lightgbm").expect("known").packages[1]
                .starts_with("lightgbm==")
        );
    }
}
