//! Turns the data sources of a request into the channels of a job or command.

use std::collections::BTreeMap;

use api::JobSpec;
use api::spec::buckets::{REFERENCE_SUFFIX, Rule, Selection};
use serde_json::Value;
use store::{check_selection, off_runtime};

use crate::buckets::{Buckets, path_of};
use crate::context::Api;
use crate::error::{ApiError, Result};
use crate::values::text;

/// The `S3DataType` of a file whose lines are the records.
const AUGMENTED: &str = "AugmentedManifestFile";

/// The content type of a channel that is an augmented manifest. Its lines are the records, whatever they would be wrapped in on
/// their way.
pub(crate) fn manifest_type(channel: &Value) -> Option<String> {
    let source = &channel["DataSource"]["S3DataSource"];
    (source["S3DataType"] == AUGMENTED).then(|| match attributes(source).join(",").as_str() {
        "" => "application/jsonlines".to_owned(),
        names => format!("application/jsonlines;attributes={names}"),
    })
}

/// Refuses an augmented manifest whose attributes are not an image and its label.
pub(crate) fn check_image_attributes(channel: &Value) -> Result<()> {
    match attributes(&channel["DataSource"]["S3DataSource"])[..] {
        [image, _] if image.ends_with(REFERENCE_SUFFIX) => Ok(()),
        ref names => Err(ApiError::validation(format!(
            "the AttributeNames of the channel {} are {names:?}, expected those of the image and of its label, such as \
             [\"source-ref\", \"animal\"]",
            text(channel, "ChannelName")
        ))),
    }
}

fn attributes(source: &Value) -> Vec<&str> {
    source["AttributeNames"].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// The channels of a job or command.
#[derive(Default)]
pub(crate) struct Channels {
    pub(crate) uris: BTreeMap<String, String>,
    pub(crate) selections: BTreeMap<String, Selection>,
}

impl Channels {
    /// `source`: the part of a request with `S3Uri` and `S3DataType`.
    pub(crate) async fn add(&mut self, api: &Api, name: &str, source: &Value) -> Result<()> {
        let uri = text(source, "S3Uri").to_owned();
        if uri.split('/').any(|part| part == "..") {
            return Err(ApiError::validation(format!("{uri}: `..` is not allowed")));
        }
        let checked = JobSpec::of_channel(name, &uri);
        self.uris.extend(
            checked.map_err(|error| ApiError::validation(error.to_string()))?.channel_uris(),
        );
        let rule = match text(source, "S3DataType") {
            "ManifestFile" => Rule::Manifest,
            AUGMENTED if attributes(source).iter().any(|it| it.ends_with(REFERENCE_SUFFIX)) => {
                Rule::Augmented
            }
            AUGMENTED => Rule::Object,
            _ => Rule::Prefix,
        };
        let bucket = uri.split('/').take(3).collect::<Vec<_>>().join("/");
        let (buckets, is_here) = match &api.options.buckets {
            Buckets::Folder(folder) if path_of(folder, &bucket).is_some() => {
                (Some(folder.clone()), true)
            }
            // Only the workers have keys for other buckets.
            Buckets::Folder(_) => (None, false),
            Buckets::Server(_) => (None, true),
        };
        let (selection, store) = (Selection { rule, buckets }, api.options.store.clone());
        self.selections.insert(name.to_owned(), selection.clone());
        if is_here {
            off_runtime(move || async move { check_selection(&uri, &selection, &store).await })
                .await?;
        }
        Ok(())
    }
}
