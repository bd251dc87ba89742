//! Remembers how far each stream has been written, so that a consumer that reads records again
//! after a crash adds no second row for them. This module does no I/O.

use std::collections::BTreeMap;

use bincode::de::Decoder;
use bincode::error::DecodeError;
use bincode::{Decode, Encode};

/// A group remembers this many streams, and forgets the one that was written longest ago.
const MAX_STREAMS: usize = 10_000;

/// For each stream's name, the position of the last record written, and the time of that write in
/// milliseconds.
#[derive(Clone, Debug, Default, Encode)]
pub(crate) struct StreamProgress(BTreeMap<String, (String, i64)>);

impl StreamProgress {
    pub(crate) fn position(&self, stream: &str) -> Option<&str> {
        self.0.get(stream).map(|(position, _)| position.as_str())
    }

    pub(crate) fn advance(&mut self, stream: String, position: String, now_ms: i64) {
        self.0.insert(stream, (position, now_ms));
    }

    pub(crate) fn merge(&mut self, later: Self) {
        self.0.extend(later.0);
        while self.0.len() > MAX_STREAMS
            && let Some((oldest, _)) = self.0.iter().min_by_key(|(_, (_, time_ms))| *time_ms)
        {
            let oldest = oldest.clone();
            self.0.remove(&oldest);
        }
    }
}

/// This must be the last field of a journal object, because the objects of earlier releases end
/// before it. The object's checksum rules out a truncated one.
impl<Context> Decode<Context> for StreamProgress {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        match Decode::decode(decoder) {
            Err(DecodeError::UnexpectedEnd { .. }) => Ok(Self::default()),
            result => result.map(Self),
        }
    }
}

bincode::impl_borrow_decode!(StreamProgress);

#[cfg(test)]
mod tests {
    use bincode::config::standard;

    use super::*;

    #[test]
    fn an_object_without_stream_progress_is_read() {
        let bytes = bincode::encode_to_vec(7_u64, standard()).expect("encoded");
        let ((number, progress), _): ((u64, StreamProgress), usize) =
            bincode::decode_from_slice(&bytes, standard()).expect("decoded");
        assert_eq!((number, progress.position("s")), (7, None));
    }
}
