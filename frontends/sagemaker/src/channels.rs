//! Converts a request's data sources to input channels (named inputs). Both native training jobs
//! and commands, which run an external program, have channels.

use std::collections::BTreeMap;

use api::JobSpec;
use api::spec::buckets::{ObjectSelection, REFERENCE_SUFFIX, SelectionRule};
use serde_json::Value;
use store::{check_selection, run_off_runtime};

use crate::buckets::{BucketBackend, object_local_path};
use crate::context::ApiContext;
use crate::error::{ApiError, Result};
use crate::values::get_str;

/// The `S3DataType` of a JSON Lines file with one training record per line.
const AUGMENTED_MANIFEST: &str = "AugmentedManifestFile";

/// Returns the content type if `channel` is an augmented manifest. The type is always JSON Lines,
/// even if the request asks SageMaker to wrap the records in another format.
pub(crate) fn manifest_content_type(channel: &Value) -> Option<String> {
    let source = &channel["DataSource"]["S3DataSource"];
    (source["S3DataType"] == AUGMENTED_MANIFEST).then(|| {
        match attribute_names(source).join(",").as_str() {
            "" => "application/jsonlines".to_owned(),
            names => format!("application/jsonlines;attributes={names}"),
        }
    })
}

/// Rejects an augmented manifest whose attributes are not an image and its label.
pub(crate) fn check_image_attributes(channel: &Value) -> Result<()> {
    match attribute_names(&channel["DataSource"]["S3DataSource"])[..] {
        [image, _] if image.ends_with(REFERENCE_SUFFIX) => Ok(()),
        ref names => Err(ApiError::validation(format!(
            "the AttributeNames of the channel {} are {names:?}, expected the image and label \
             attributes, such as [\"source-ref\", \"animal\"]",
            get_str(channel, "ChannelName")
        ))),
    }
}

fn attribute_names(source: &Value) -> Vec<&str> {
    source["AttributeNames"].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// The channels of a job or command.
#[derive(Default)]
pub(crate) struct InputChannels {
    pub(crate) uris: BTreeMap<String, String>,
    pub(crate) selections: BTreeMap<String, ObjectSelection>,
}

impl InputChannels {
    /// Adds and validates a channel. `source` is the request object with `S3Uri` and `S3DataType`.
    pub(crate) async fn add(&mut self, api: &ApiContext, name: &str, source: &Value) -> Result<()> {
        let uri = get_str(source, "S3Uri").to_owned();
        if uri.split('/').any(|part| part == "..") {
            return Err(ApiError::validation(format!("{uri}: `..` is not allowed")));
        }

        let channel_spec = JobSpec::from_channel(name, &uri);
        self.uris.extend(
            channel_spec.map_err(|error| ApiError::validation(error.to_string()))?.channel_uris(),
        );

        let rule = match get_str(source, "S3DataType") {
            "ManifestFile" => SelectionRule::Manifest,
            AUGMENTED_MANIFEST
                if attribute_names(source).iter().any(|it| it.ends_with(REFERENCE_SUFFIX)) =>
            {
                SelectionRule::Augmented
            }
            AUGMENTED_MANIFEST => SelectionRule::Object,
            _ => SelectionRule::Prefix,
        };

        let bucket_uri = uri.split('/').take(3).collect::<Vec<_>>().join("/");
        let (buckets, is_accessible) = match &api.options.buckets {
            BucketBackend::Folder(folder) if object_local_path(folder, &bucket_uri).is_some() => {
                (Some(folder.clone()), true)
            }
            // Only the workers have credentials for external buckets, so these cannot be checked
            // here.
            BucketBackend::Folder(_) => (None, false),
            BucketBackend::Server(_) => (None, true),
        };

        let selection = ObjectSelection { rule, buckets };
        let store = api.options.store.clone();
        self.selections.insert(name.to_owned(), selection.clone());
        if is_accessible {
            run_off_runtime(move || async move { check_selection(&uri, &selection, &store).await })
                .await?;
        }
        Ok(())
    }
}
