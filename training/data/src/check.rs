//! Reads channels without a job.

use api_job::data_report::ChannelReport;

use crate::channel::Channel;
use crate::dataset::Dataset;
use crate::error::DataError;
use crate::files::limits::VOCABULARY_MAX;
use crate::images::{ImageOptions, holds_images, open_images};
use crate::text::tokens::open_tokens;

/// Reports what is in each channel, images or text. Images must have the shape and the labels of
/// the first channel that has images.
///
/// # Errors
/// The error with which a job would fail.
pub fn check(channels: &[Channel<'_>]) -> Result<Vec<ChannelReport>, DataError> {
    let mut geometry = None;
    let mut reports = Vec::with_capacity(channels.len());
    for channel in channels {
        reports.push(if holds_images(channel)? {
            let images = open_images(channel, geometry.as_ref(), ImageOptions::default())?;
            geometry.get_or_insert_with(|| images.geometry().clone());
            images.report().clone()
        } else {
            let text = open_tokens(channel, 1, VOCABULARY_MAX as usize)?;
            // How many samples there are depends on the job's sequence length.
            ChannelReport { samples: 0, ..text.report().clone() }
        });
    }
    Ok(reports)
}
