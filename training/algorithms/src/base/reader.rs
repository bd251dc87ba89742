//! Reads byte ranges of a base model's file, and verifies the pages that they touch.

use std::ops::Range;

use super::checksums::VerifiedFile;
use super::files::PAGE_BYTES;
use crate::error::AlgorithmError;

/// A read up to this size, such as a header or a bias, fetches single pages.
const MAX_SMALL_READ_BYTES: usize = 4 * PAGE_BYTES;

/// Reads ascending ranges that are known in advance. Fetches each window that they touch once.
pub(super) struct VerifiedReader<'a> {
    file: &'a VerifiedFile,
    window_bytes: usize,
    next_windows: Box<dyn Iterator<Item = Result<Vec<u8>, AlgorithmError>> + 'a>,
    window: Vec<u8>,
    window_number: Option<usize>,
    last_verified_page: Option<usize>,
}

impl<'a> VerifiedReader<'a> {
    pub(super) fn new(file: &'a VerifiedFile, ranges: &[Range<usize>]) -> Self {
        // Scattered ranges also use whole windows. Fetching each panel's piece of a ZeRO slice would
        // take a hundred times the requests for a 70B model on 256 ranks.
        let span = ranges.last().map_or(0, |last| last.end - ranges[0].start);
        let window_bytes =
            if span <= MAX_SMALL_READ_BYTES { PAGE_BYTES } else { file.source.window_bytes() };

        let mut starts = Vec::new();
        for range in ranges {
            let first_start = range.start / window_bytes * window_bytes;
            starts.extend((first_start..range.end).step_by(window_bytes));
        }
        starts.dedup();

        Self {
            file,
            window_bytes,
            next_windows: Box::new(file.source.read_windows(starts, window_bytes)),
            window: Vec::new(),
            window_number: None,
            last_verified_page: None,
        }
    }

    /// Reads a single range.
    pub(super) fn read_once(
        file: &'a VerifiedFile,
        range: Range<usize>,
    ) -> Result<Vec<u8>, AlgorithmError> {
        Self::new(file, std::slice::from_ref(&range)).read(range)
    }

    /// Reads `range`, which must be the next one of those given to [`Self::new`].
    pub(super) fn read(&mut self, range: Range<usize>) -> Result<Vec<u8>, AlgorithmError> {
        let mut bytes = Vec::with_capacity(range.len());
        while bytes.len() < range.len() {
            let position = range.start + bytes.len();
            let page = self.read_page(position / PAGE_BYTES)?;
            let offset = position % PAGE_BYTES;
            let length = (PAGE_BYTES - offset).min(range.end - position);
            bytes.extend_from_slice(&page[offset..offset + length]);
        }
        Ok(bytes)
    }

    fn read_page(&mut self, page: usize) -> Result<&[u8], AlgorithmError> {
        let window_number = Some(page * PAGE_BYTES / self.window_bytes);
        if self.window_number != window_number {
            self.window = self.next_windows.next().expect("the range was announced")?;
            self.window_number = window_number;
        }

        let start = page * PAGE_BYTES % self.window_bytes;
        let content = &self.window[start..self.window.len().min(start + PAGE_BYTES)];
        if self.last_verified_page != Some(page) {
            self.file.check_page(page, content)?;
            self.last_verified_page = Some(page);
        }
        Ok(content)
    }
}
