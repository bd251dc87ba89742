//! What takes the place of AWS's images, which no host outside of AWS can have.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use api::Name;
use api::schema::{AlgorithmSchema, Engine};
use api::spec::command::{CommandSpec, ImageSpec, PythonSpec};
use python::Library;
use serde::Deserialize;
use serde_json::Value;

use crate::context::ApiOptions;
use crate::error::{ApiError, Result};
use crate::packages::REQUIREMENTS;

static TABLE: LazyLock<Table> =
    LazyLock::new(|| toml::from_str(include_str!("images.toml")).expect("a test reads this file"));

#[derive(Deserialize)]
struct Table {
    oldest_transformers: String,
    built_in: Vec<String>,
    accounts: Vec<String>,
    libraries: Vec<String>,
    toolkits: Vec<String>,
    common: Vec<String>,
    modules: BTreeMap<String, String>,
    image: Vec<Entry>,
}

#[derive(Deserialize)]
struct Entry {
    repository: String,
    oldest: Option<String>,
    algorithm: Option<Algorithm>,
    packages: Vec<String>,
    /// Without it, the image has no toolkits and no common packages.
    toolkits: Option<Vec<String>>,
    imports: Option<String>,
}

/// An algorithm of SageMaker that is available here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Algorithm {
    Xgboost,
    /// Another one of `python/cohort/algorithms`.
    Library,
}

impl Algorithm {
    /// How a metric such as `train:accuracy` is found in its log.
    pub(crate) fn pattern(self, metric: &str) -> String {
        let name = regex::escape(&metric.replace(':', "-"));
        match self {
            Self::Xgboost => format!("(?:#011|\\t){name}:(\\S+)"),
            Self::Library => format!("\\s(?:{name}=|{}: )(\\S+)", regex::escape(metric)),
        }
    }
}

/// What an image contains.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Environment {
    pub(crate) packages: Vec<String>,
    /// The libraries of AWS. Their dependencies are among the packages.
    pub(crate) toolkits: Vec<String>,
    /// Whether the user's folder is installed if it has a `setup.py`.
    pub(crate) installs_source: bool,
    /// The modules that most jobs import, separated by commas.
    pub(crate) imports: Option<String>,
    /// Its version of Python, if that matters.
    pub(crate) python: Option<String>,
    /// How it trains without a script.
    pub(crate) algorithm: Option<Algorithm>,
    /// Whether this algorithm saves its model as a pickle, as XGBoost's images before 1.3 do. Users' scripts load it so.
    pub(crate) pickles_model: bool,
    /// What the user should know.
    pub(crate) note: Option<String>,
}

/// The name of the algorithm, if an image is that of a built-in one. Users have images with such names, too.
pub(crate) fn built_in_name(image: &str) -> Option<&str> {
    let (registry, rest) = image.rsplit_once('/').unwrap_or(("", image));
    let (name, tag) = rest.split_once(':')?;
    let is_of_aws = registry.split_once(".dkr").is_some_and(|(account, host)| {
        TABLE.accounts.iter().any(|it| it == account) && !host.contains('/')
    });
    // Earlier releases take this name in any registry.
    let is_anywhere = name == IMAGE_CLASSIFICATION;
    (is_anywhere || is_of_aws && ["1", "latest"].contains(&tag)).then_some(name)
}

/// Refuses the images of built-in algorithms that are not available.
pub(crate) fn check(options: &ApiOptions, image: &str) -> Result<()> {
    let is_available = |image: &str| schema(options, image).is_some() || find(image).is_some();
    let name = built_in_name(image).filter(|name| TABLE.built_in.iter().any(|it| it == name));
    let Some(name) = name.filter(|_| !is_available(image)) else { return Ok(()) };
    let others = TABLE.built_in.iter().map(String::as_str);
    let others = Vec::from_iter(others.filter(|other| is_available(&image.replace(name, other))));
    Err(ApiError::validation(format!(
        "the built-in algorithm `{name}` is not available here: use {}, sagemaker-xgboost (such as version 1.7-1), \
         or a script with scikit-learn, XGBoost, PyTorch, TensorFlow or Hugging Face",
        others.join(", ")
    )))
}

/// The module of `python/cohort` that does what an image does.
pub(crate) fn module(image: &str) -> Option<&'static str> {
    let repository = image.rsplit('/').next()?.split([':', '@']).next()?;
    TABLE.modules.get(repository).map(String::as_str)
}

/// The algorithm in `python/cohort/algorithms` that an image can stand for.
fn library_in(image: &str) -> Option<&'static Library> {
    let (path, _) = image.rsplit_once(':').unwrap_or((image, ""));
    let (registry, name) = path.rsplit_once('/').unwrap_or(("", path));
    let library = Library::named(if name == "sagemaker-xgboost" { "xgboost" } else { name })?;
    let is_listed = |name: &str| TABLE.libraries.iter().any(|listed| listed == name);
    let is_ours = !registry.is_empty() && is_listed(path);
    let is_built_in = built_in_name(image).is_some_and(is_listed);
    (name != library.schema.name || is_ours || is_built_in).then_some(library)
}

/// The one that trains with an image and these hyperparameters, if there is no script.
pub(crate) fn library(image: &str, hyperparameters: &Value) -> Option<&'static Library> {
    let given: BTreeMap<String, String> =
        serde_json::from_value(hyperparameters.clone()).unwrap_or_default();
    Library::chosen(&library_in(image)?.schema.name, &given)
}

/// The environment of an image, or `None` if it is not one of AWS's.
pub(crate) fn find(image: &str) -> Option<Environment> {
    listed(image).or_else(|| {
        let packages = library_in(image)?.requirements().lines().map(str::to_owned).collect();
        Some(Environment {
            packages,
            algorithm: Some(Algorithm::Library),
            ..Environment::default()
        })
    })
}

fn listed(image: &str) -> Option<Environment> {
    let name = image.rsplit('/').next()?;
    let (repository, tag) = name.split_once(':')?;
    let version = tag.split('-').next()?;
    let transformers = tag.split('-').find_map(|part| part.strip_prefix("transformers"));
    // Those for endpoints have the same packages.
    let repository = repository.replace("-inference", "-training");
    TABLE.image.iter().find_map(|entry| {
        let python = match entry.repository.strip_suffix("{python}") {
            // 310 is 3.10.
            Some(start) => Some(repository.strip_prefix(start)?.split_at_checked(1)?),
            None if entry.repository == repository => None,
            None => return None,
        };
        let number = |version: &str| -> Vec<u32> {
            version.split('.').map_while(|part| part.parse().ok()).collect()
        };
        let pickles_model = entry.algorithm == Some(Algorithm::Xgboost)
            && (number("0")..number("1.3")).contains(&number(version));
        let mut notes = Vec::new();
        let mut nearest = |name: &str, version: &str, oldest: &str| {
            if number(version) >= number(oldest) {
                return version.to_owned();
            }
            notes.push(format!(
                "{name} {version} is too old for this version of Python: using {oldest}"
            ));
            oldest.to_owned()
        };
        let version = &nearest(&repository, version, entry.oldest.as_deref().unwrap_or_default());
        let transformers = transformers.map_or("4".into(), |version| {
            nearest("transformers", version, &TABLE.oldest_transformers)
        });
        let common = entry.toolkits.iter().flat_map(|_| &TABLE.common);
        let toolkits = entry.toolkits.iter().flat_map(|own| TABLE.toolkits.iter().chain(own));
        let cuda = if tag.contains("-gpu") { "[and-cuda]" } else { "" };
        let packages = entry.packages.iter().chain(common).map(|package| {
            package.replace("{transformers}", &transformers).replace("{cuda}", cuda)
        });
        Some(Environment {
            note: (!notes.is_empty()).then(|| notes.join("; ")),
            algorithm: entry.algorithm,
            pickles_model,
            toolkits: toolkits.cloned().collect(),
            installs_source: true,
            imports: entry.imports.clone(),
            packages: packages.map(|package| package.replace("{version}", version)).collect(),
            python: python.map(|(major, minor)| format!("{major}.{minor}")),
        })
    })
}

/// A command that runs in an image, or in the environment that takes its place.
pub(crate) fn command(
    image: &str,
    environment: Option<&Environment>,
    name: Name,
    argv: Vec<String>,
) -> CommandSpec {
    CommandSpec {
        sagemaker: true,
        python: environment
            .map(|_| PythonSpec { requirements: REQUIREMENTS.into(), is_fresh: false }),
        image: environment.is_none().then(|| ImageSpec {
            name: image.to_owned(),
            is_fresh: false,
            is_read_only: false,
        }),
        note: environment.and_then(|environment| environment.note.clone()),
        ..CommandSpec::new(name, argv)
    }
}

/// The algorithm of ours that takes the place of an image.
pub(crate) fn schema<'a>(options: &'a ApiOptions, image: &str) -> Option<&'a AlgorithmSchema> {
    let name = built_in_name(image)?;
    let engine = if name == IMAGE_CLASSIFICATION { Engine::Network } else { Engine::Learner };
    options.algorithms.iter().find(|schema| schema.name == name && schema.engine == engine)
}

pub(crate) const IMAGE_CLASSIFICATION: &str = "image-classification";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_images_of_aws_are_built_in_algorithms() {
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
        for name in TABLE.built_in.iter().filter(|it| *it != IMAGE_CLASSIFICATION) {
            let own = format!("123456789012.dkr.ecr.us-east-1.amazonaws.com/{name}:latest");
            assert_eq!((built_in_name(&own), find(&own)), (None, None), "{own}");
        }
        assert!(find("811284229777.dkr.ecr.us-east-1.amazonaws.com/object-detection:1").is_some());
    }

    #[test]
    fn an_image_of_aws_is_a_list_of_packages() {
        let image =
            "683313688378.dkr.ecr.us-east-1.amazonaws.com/sagemaker-scikit-learn:1.2-1-cpu-py3";
        assert_eq!(find(image).expect("known").packages[0], "scikit-learn==1.2.*");
        let old = find("x/sagemaker-scikit-learn:0.23-1-cpu-py3").expect("known");
        assert_eq!(old.packages[0], "scikit-learn==1.2.*");
        assert!(old.note.is_some_and(|note| note.contains("0.23 is too old")));
        let pickles =
            |tag| find(&format!("x/sagemaker-xgboost:{tag}")).expect("known").pickles_model;
        assert_eq!(["0.90-2", "1.2-2", "1.3-1", "latest"].map(pickles), [true, true, false, false]);
        let base = find("x/sagemaker-base-python-310:1.0").expect("known");
        assert_eq!(base.python.as_deref(), Some("3.10"));
        let hugging = find("x/huggingface-pytorch-training:2.1.0-transformers4.36.0-gpu-py310");
        assert_eq!(hugging.expect("known").packages[1], "transformers==4.36.0.*");
        let gpu = find("x/tensorflow-training:2.16.2-gpu-py310").expect("known");
        assert_eq!(gpu.packages[0], "tensorflow[and-cuda]==2.16.2.*");
        assert!(gpu.packages.contains(&"boto3".into()) && base.toolkits.is_empty());
        assert_eq!(find("registry.example/mine:1.2"), None);
        assert_eq!(find("1.dkr.ecr.us-east-1.amazonaws.com/lightgbm:latest"), None);
        assert!(find("built-in/lightgbm").expect("known").packages[0].starts_with("lightgbm=="));
    }
}
