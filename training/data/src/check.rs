//! Validates data channels without running a job.

use api_job::data_report::ChannelReport;

use crate::channel::Channel;
use crate::dataset::Dataset;
use crate::error::DataError;
use crate::files::limits::MAX_VOCABULARY_SIZE;
use crate::images::{ImageOptions, holds_images, open_images};
use crate::text::tokens::open_tokens;

/// Reports the contents of each image or text channel. Images must match the shape and labels of
/// the first image channel.
///
/// # Errors
/// Returns the error that a job would fail with.
pub fn check_channels(channels: &[Channel<'_>]) -> Result<Vec<ChannelReport>, DataError> {
    let mut geometry = None;
    let mut reports = Vec::with_capacity(channels.len());
    for channel in channels {
        reports.push(if holds_images(channel)? {
            let images = open_images(channel, geometry.as_ref(), ImageOptions::default())?;
            geometry.get_or_insert_with(|| images.geometry().clone());
            images.report().clone()
        } else {
            let text = open_tokens(channel, 1, MAX_VOCABULARY_SIZE as usize)?;
            // The sample count depends on the job's sequence length, which is unknown here.
            ChannelReport { samples: 0, ..text.report().clone() }
        });
    }
    Ok(reports)
}
