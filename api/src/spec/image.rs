//! The names and the manifests of container images.
//!
//! Sources: the OCI distribution specification ("Pulling manifests") and image specification (`manifest.md`, `image-index.md`).

mod error;

use std::fmt;

use serde::Deserialize;

pub use self::error::ImageReferenceError;

/// The account id that the cluster uses in AWS resource names.
pub const AWS_ACCOUNT_ID: &str = "000000000000";
/// The OCI and Docker media types of manifests and indexes.
pub const MANIFEST_TYPES: [&str; 4] = [
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
];
/// Maximum size of a manifest.
pub const MAX_MANIFEST_BYTES: usize = 4 << 20;
/// The largest blob that the registry accepts. Workers also use this limit when a manifest gives no
/// size for a blob.
pub const MAX_BLOB_BYTES: u64 = 50 << 30;
const MAX_REPOSITORY_BYTES: usize = 200;
const MAX_TAG_BYTES: usize = 128;

/// An image name of the form `[HOST/]REPOSITORY[:TAG][@DIGEST]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageReference {
    /// The registry, perhaps with a port.
    pub host: Option<String>,
    /// The repository, such as `team/trainer`.
    pub repository: String,
    /// The tag. `None` means `latest`, unless there is a digest.
    pub tag: Option<String>,
    /// `sha256:` and the hash of a manifest.
    pub digest: Option<String>,
}

impl ImageReference {
    /// Parses an image name. The error is a message for the user.
    pub fn parse(text: &str) -> Result<Self, ImageReferenceError> {
        let (rest, digest) = text.split_once('@').map_or((text, None), |(a, b)| (a, Some(b)));
        let (host, rest) = match rest.split_once('/') {
            Some((host, rest)) if host.contains(['.', ':']) || host == "localhost" => {
                (Some(host), rest)
            }
            _ => (None, rest),
        };
        let (repository, tag) = rest.split_once(':').map_or((rest, None), |(a, b)| (a, Some(b)));

        let is_host_char = |it: char| it.is_ascii_alphanumeric() || ".-_:[]".contains(it);
        if let Some(host) = host.filter(|host| !host.chars().all(is_host_char)) {
            return Err(ImageReferenceError::Registry { host: host.to_owned() });
        }
        check_repository(repository)?;
        tag.map(check_tag).transpose()?;
        digest.map(check_digest).transpose()?;

        let [host, tag, digest] = [host, tag, digest].map(|it| it.map(str::to_owned));
        Ok(Self { host, repository: repository.to_owned(), tag, digest })
    }

    /// Returns the digest, or else the tag.
    pub fn version(&self) -> &str {
        self.digest.as_deref().or(self.tag.as_deref()).unwrap_or("latest")
    }

    /// Returns whether the name can refer to the cluster's own registry: it has no host, or its
    /// host is an ECR host with the cluster's account id.
    pub fn is_in_cluster_registry(&self) -> bool {
        let is_ecr = |rest: &str| rest.starts_with(".dkr.ecr.");
        self.host.as_ref().is_none_or(|host| host.strip_prefix(AWS_ACCOUNT_ID).is_some_and(is_ecr))
    }
}

impl fmt::Display for ImageReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.host.iter().try_for_each(|host| write!(f, "{host}/"))?;
        f.write_str(&self.repository)?;
        self.tag.iter().try_for_each(|tag| write!(f, ":{tag}"))?;
        self.digest.iter().try_for_each(|digest| write!(f, "@{digest}"))
    }
}

/// Checks the name of a repository.
pub fn check_repository(name: &str) -> Result<(), ImageReferenceError> {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_valid_component = |part: &str| {
        let is_separator = |separator: &str| {
            [".", "_", "__"].contains(&separator) || separator.bytes().all(|byte| byte == b'-')
        };
        part.starts_with(is_alphanumeric)
            && part.ends_with(is_alphanumeric)
            && part.split(is_alphanumeric).all(is_separator)
    };

    (name.len() <= MAX_REPOSITORY_BYTES && name.split('/').all(is_valid_component))
        .then_some(())
        .ok_or_else(|| ImageReferenceError::Repository { name: name.to_owned() })
}

/// Checks a tag.
pub fn check_tag(tag: &str) -> Result<(), ImageReferenceError> {
    let is_word_char = |it: char| it.is_ascii_alphanumeric() || it == '_';
    let is_legal = tag.starts_with(is_word_char)
        && tag.chars().all(|it| is_word_char(it) || ".-".contains(it));
    (is_legal && tag.len() <= MAX_TAG_BYTES)
        .then_some(())
        .ok_or_else(|| ImageReferenceError::Tag { tag: tag.to_owned() })
}

/// Checks a digest, and returns its hexadecimal digits.
pub fn check_digest(digest: &str) -> Result<&str, ImageReferenceError> {
    let is_hash = |hash: &&str| {
        hash.len() == 64 && hash.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    };
    digest
        .strip_prefix("sha256:")
        .filter(is_hash)
        .ok_or_else(|| ImageReferenceError::Digest { digest: digest.to_owned() })
}

/// A manifest, or an index of manifests.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// One of [`MANIFEST_TYPES`], if the document declares it.
    pub media_type: Option<String>,
    /// In an index, the manifests for different platforms.
    pub manifests: Option<Vec<Descriptor>>,
    /// In a manifest, the image configuration.
    pub config: Option<Descriptor>,
    /// The layers, lowest first.
    pub layers: Option<Vec<Descriptor>>,
}

/// A reference to a blob or a manifest.
#[derive(Clone, Debug, Deserialize)]
pub struct Descriptor {
    /// The content digest, not yet validated.
    pub digest: String,
    /// The size in bytes.
    #[serde(default)]
    pub size: u64,
    /// The platform that a manifest is for.
    pub platform: Option<Platform>,
    /// The download URLs of a layer that registries do not store.
    pub urls: Option<Vec<String>>,
}

/// The CPU architecture and operating system that an image is for.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// The CPU architecture, such as `amd64`.
    pub architecture: String,
    /// The operating system, such as `linux`.
    pub os: String,
}

impl Manifest {
    /// Returns the manifests in an index.
    pub fn children(&self) -> impl Iterator<Item = &Descriptor> {
        self.manifests.iter().flatten()
    }

    /// Returns an image's configuration and layers.
    pub fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        self.config.iter().chain(self.layers.iter().flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_names_parse_like_in_docker() {
        let pinned_name = format!("localhost/a:1@sha256:{}", "0".repeat(64));
        for (text, repository, is_in_cluster_registry) in [
            ("python:3.12", "python", true),
            ("team/a__b--c.d", "team/a__b--c.d", true),
            ("000000000000.dkr.ecr.us-east-1.amazonaws.com/a:B_1", "a", true),
            ("1.dkr.ecr.us-east-1.amazonaws.com/a", "a", false),
            ("host:5000/a/b:1", "a/b", false),
            (&pinned_name, "a", false),
        ] {
            let reference = ImageReference::parse(text).expect("a name");
            assert_eq!(
                (&*reference.repository, reference.is_in_cluster_registry()),
                (repository, is_in_cluster_registry)
            );
            assert_eq!(reference.to_string(), text);
        }

        for text in ["", "A", "a/../b", "a//b", "a-", "a._b", "a:", "a:-1", "a@sha256:00", "a?.b/c"]
        {
            ImageReference::parse(text).expect_err(text);
        }
    }
}
