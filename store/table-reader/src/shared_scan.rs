//! Lets several processes infer one file's layout together. Each scans its own slice, and they
//! exchange the counts. All of them get the layout, notes and line numbers of a full scan.

use std::cell::Cell;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::layout::ColumnType;
use crate::part::TablePart;
use crate::source::TableFormat;
use crate::tail;
use crate::tally::Tally;

/// The processes that share a file, from the viewpoint of one of them.
pub trait ScanPeers {
    /// Returns the byte offset at which each process's share starts, followed by the file's size.
    fn share_bounds(&self) -> &[u64];

    /// Returns the index of this process's share.
    fn own_index(&self) -> usize;

    /// Publishes a message, and waits for the message of every process's corresponding call.
    /// Returns them in the order of the shares.
    fn all_gather(&self, message: Vec<u8>) -> Result<Vec<Vec<u8>>, String>;
}

/// Performs the scans of type inference with the help of other processes.
pub(crate) trait DistributedScan {
    /// Returns the files, or slices of files, of which this process builds its table.
    fn select_parts(&self, parts: Vec<TablePart>) -> Result<Vec<TablePart>, String>;

    /// Returns the tally of a part's whole file. A slice also gets its line numbers in the file.
    fn tally(
        &self,
        part: &mut TablePart,
        expected_types: &[Option<ColumnType>],
    ) -> Result<Tally, String>;

    /// Returns [`tail::column_sums`] of a part's whole file.
    fn column_sums(&self, part: &TablePart, end_line: u64) -> Result<Vec<[f64; 2]>, String>;
}

pub(crate) struct SharedScan<'a> {
    peers: &'a dyn ScanPeers,
    /// Set only for reasons that all peers see.
    is_abandoned: Cell<bool>,
}

impl<'a> SharedScan<'a> {
    pub(crate) fn new(peers: &'a dyn ScanPeers) -> Self {
        Self { peers, is_abandoned: Cell::new(false) }
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.get()
    }

    fn abandon(&self) -> String {
        self.is_abandoned.set(true);
        "the file must be read whole".into()
    }

    /// Returns every peer's value. Abandons the scan if any peer has none.
    fn gather<T: Serialize + DeserializeOwned>(&self, own: Option<T>) -> Result<Vec<T>, String> {
        let json_error = |error: serde_json::Error| format!("invalid table statistics: {error}");
        let message = serde_json::to_vec(&own).map_err(json_error)?;

        let mut values = Vec::new();
        for message in self.peers.all_gather(message)? {
            let value: Option<T> = serde_json::from_slice(&message).map_err(json_error)?;
            values.push(value.ok_or_else(|| self.abandon())?);
        }
        Ok(values)
    }
}

impl DistributedScan for SharedScan<'_> {
    /// Returns this process's slice of the table's only file, ready to be scanned.
    fn select_parts(&self, parts: Vec<TablePart>) -> Result<Vec<TablePart>, String> {
        let part = parts.first().filter(|part| part.can_slice()).ok_or_else(|| self.abandon())?;
        let bounds = self.peers.share_bounds();
        let index = self.peers.own_index();

        // Somewhat unequal shares cost less than reading a row group twice.
        let largest_share = bounds.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0);
        let own_bytes = bounds[index]..bounds[index + 1];
        let mut slice = part.slice(own_bytes, largest_share / 4)?;

        if slice.format == TableFormat::Parquet {
            let converted = slice.convert_to_csv(u64::MAX, &mut Vec::new());
            converted.map_err(|error| format!("{} {error}", slice.name))?;
        }
        Ok(vec![slice])
    }

    fn tally(
        &self,
        slice: &mut TablePart,
        expected_types: &[Option<ColumnType>],
    ) -> Result<Tally, String> {
        let own_tally = Tally::scan(slice, expected_types, u64::MAX, usize::MAX);
        let mut tallies = self.gather(own_tally.ok())?.into_iter().enumerate();
        let (_, mut total) = tallies.next().ok_or_else(|| self.abandon())?;

        for (index, tally) in tallies {
            if index == self.peers.own_index() {
                slice.data_start.0 = total.lines.end;
            }
            total.append(tally);
        }
        Ok(total)
    }

    fn column_sums(&self, slice: &TablePart, end_line: u64) -> Result<Vec<[f64; 2]>, String> {
        let mut totals = tail::column_sums(slice, end_line)?;
        let sums = totals.as_flattened_mut();

        // JSON cannot represent infinity.
        let own_bits: Vec<u64> = sums.iter().map(|sum| sum.to_bits()).collect();
        sums.fill(0.0);
        for peer_bits in self.gather(Some(own_bits))? {
            sums.iter_mut().zip(peer_bits).for_each(|(sum, bits)| *sum += f64::from_bits(bits));
        }
        Ok(totals)
    }
}
