//! Keeps a LoRA job's base model on each host, in case it is deleted or replaced in its bucket.
//!
//! Such a job reads the frozen weights again when its mesh changes, and when rank 0 writes the
//! result. Any surviving process can become rank 0, so one host's copy would not be enough.

use std::path::{Path, PathBuf};

use api::schema::HyperparameterValue;
use api::{JobSpec, ModelId};
use store::keys::MODEL_WEIGHTS;
use store::{ChannelListing, ChannelRequest};

/// Returns the folder of this host's copy, or `None` if the ranks are to read from the bucket.
pub(super) fn download_if_needed(
    spec: &JobSpec,
    request: &ChannelRequest<'_>,
    listing: &ChannelListing,
) -> Option<PathBuf> {
    if !needs_copy(spec, listing) {
        return None;
    }

    let copy = request.is_local().and_then(|is_local| match is_local {
        // This decrypts the files.
        true => request.localize(),
        false => request.download(listing),
    });
    // The job can run without a copy, for example if the disk is too small.
    if let Err(error) = &copy {
        eprintln!(
            "warning: this host has no copy of the base model, so keep `{}` unchanged until the \
             job ends: {error}",
            request.uri
        );
    }
    copy.ok()
}

fn needs_copy(spec: &JobSpec, listing: &ChannelListing) -> bool {
    // Models are sharded so that no host has to handle all of one.
    let uses_shards = spec.output.requests_shards()
        || !listing.files().any(|file| file.path == Path::new(MODEL_WEIGHTS));

    is_lora(spec) && !is_registered(spec) && !uses_shards
}

pub(super) fn is_lora(spec: &JobSpec) -> bool {
    match spec.hyperparameters.get("lora_rank") {
        Some(HyperparameterValue::Integer(rank)) => *rank > 0,
        Some(HyperparameterValue::Float(rank)) => *rank > 0.0,
        _ => false,
    }
}

/// Returns whether the base model is a registered version, whose files the leader keeps while a
/// job uses them.
pub(super) fn is_registered(spec: &JobSpec) -> bool {
    let model_id = spec.model.as_ref().and_then(|base| base.from.parse::<ModelId>().ok());
    model_id.is_some_and(|id| id.version.is_some())
}
