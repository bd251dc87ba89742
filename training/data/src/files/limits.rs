//! Size limits on input data, because a header, an archive or a folder can claim any size.

/// Limit on decoded pixels or tokens per channel, unless it is streamed. Every rank holds these
/// data in memory, so a larger dataset would crash the host before training starts.
pub(crate) const MAX_CHANNEL_BYTES: u64 = 4 << 30;

/// Limit on the tokens of a pack, far above the size of any file. It keeps offsets from overflowing.
pub(crate) const MAX_PACK_BYTES: u64 = 1 << 60;

/// Limit on values per image (1024 × 1365 in colour). The activations for a larger image would not
/// fit in memory.
pub(crate) const MAX_IMAGE_VALUES: usize = 4 << 20;

/// Longest side that images of mixed sizes are scaled to, unless the job sets a size.
pub(crate) const MAX_AUTO_RESIZE_SIDE: usize = 256;

/// Longest side of an image file before it is scaled; larger than any camera's.
pub(crate) const MAX_IMAGE_SIDE: u32 = 16_384;

/// Bytes that decoding one image may allocate: enough for 8192 × 8192 in 8-bit RGBA.
pub(crate) const MAX_DECODER_ALLOCATION: u64 = 256 << 20;

/// Largest image file.
pub(crate) const MAX_IMAGE_FILE_BYTES: u64 = 64 << 20;

/// Longest CSV line: enough for the largest image at 16 characters per value.
pub(crate) const MAX_LINE_BYTES: usize = MAX_IMAGE_VALUES * 16;

/// Limit on a decompressed JSON Lines file: four characters per byte of channel data.
pub(crate) const MAX_TABLE_BYTES: u64 = 4 * MAX_CHANNEL_BYTES;

/// Limit on classes, far above any real dataset. This catches a wrong label column before it
/// creates a layer with one output per table row.
pub(crate) const MAX_LABELS: usize = 1 << 16;

/// Longest label in bytes.
pub(crate) const MAX_LABEL_BYTES: usize = 256;

/// Limit on files per folder. A folder with more was probably chosen by mistake.
pub(crate) const MAX_FILES: usize = 4_000_000;

/// Limit on folder nesting. This also stops the walk through a mount that contains itself.
pub(crate) const MAX_FOLDER_DEPTH: usize = 64;

/// Largest vocabulary; the largest published ones have about 2^18 entries.
pub(crate) const MAX_VOCABULARY_SIZE: u32 = 1 << 22;

/// Size limit for small documents, such as a crate list, a recipe or a Cargo.lock.
pub(crate) const MAX_DOCUMENT_BYTES: u64 = 8 << 20;

// Samples are numbered in u32, and an image has at least one byte.
const _: () = assert!(MAX_CHANNEL_BYTES <= u32::MAX as u64 + 1);
// The largest allowed image must fit in a line and in a channel.
const _: () = assert!(MAX_LINE_BYTES as u64 <= MAX_CHANNEL_BYTES);
