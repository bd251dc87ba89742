//! Bounds on what is read, because a header, an archive or a folder may claim any size.

/// Most bytes of decoded pixels or tokens in one channel. Every rank holds its data in memory, so a
/// larger set would take the host down before it trained.
pub(crate) const CHANNEL_BYTES_MAX: u64 = 4 << 30;

/// Most values in one image (1024 × 1365 in colour). The activations of a network on a larger image
/// would not fit into memory.
pub(crate) const IMAGE_VALUES_MAX: usize = 4 << 20;

/// Longest side of the images made of pictures that differ in size, unless the job sets another
/// one.
pub(crate) const MIXED_SIDE_MAX: usize = 256;

/// Longest side of an image file before it is scaled; larger than any camera's.
pub(crate) const PICTURE_SIDE_MAX: u32 = 16_384;

/// Most bytes the decoder of one image file may allocate: 8-bit RGBA of 8192 × 8192.
pub(crate) const PICTURE_ALLOCATION_MAX: u64 = 256 << 20;

/// Largest image file.
pub(crate) const PICTURE_FILE_BYTES_MAX: u64 = 64 << 20;

/// Longest line of a CSV file: the most values of an image at 16 characters each.
pub(crate) const LINE_BYTES_MAX: usize = IMAGE_VALUES_MAX * 16;

/// Most bytes of JSON lines in one file, decompressed: four characters per byte of the channel.
pub(crate) const TABLE_BYTES_MAX: u64 = 4 * CHANNEL_BYTES_MAX;

/// Most classes, far more than any labelled set has. It refuses a table whose label column is wrong
/// before that makes a layer as wide as the table is long.
pub(crate) const LABELS_MAX: usize = 1 << 16;

/// Longest label in bytes.
pub(crate) const LABEL_BYTES_MAX: usize = 256;

/// Most files in a folder; one with more is probably the wrong one.
pub(crate) const FILES_MAX: usize = 4_000_000;

/// Most folders inside one another. This also ends the walk through a mount that contains itself.
pub(crate) const FOLDER_DEPTH_MAX: usize = 64;

/// Largest vocabulary; the largest published ones have about 2^18 entries.
pub(crate) const VOCABULARY_MAX: u32 = 1 << 22;

/// Largest of the small documents: a list of crates, a recipe, a Cargo.lock.
pub(crate) const DOCUMENT_BYTES_MAX: u64 = 8 << 20;

// Samples are numbered in u32, and an image has at least one byte.
const _: () = assert!(CHANNEL_BYTES_MAX <= u32::MAX as u64 + 1);
// An image that is allowed fits into a line and into a channel.
const _: () = assert!(LINE_BYTES_MAX as u64 <= CHANNEL_BYTES_MAX);
