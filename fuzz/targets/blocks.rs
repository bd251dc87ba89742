//! Fuzzes the blocks that ranks exchange in Bruck's all-gather.

#![no_main]

cohort_fuzz::items!("collective/src/tcp/payload.rs", "enum ExpectedLength");
cohort_fuzz::items!(
    "collective/src/tcp/bruck.rs",
    "const LENGTH_BYTES",
    "fn max_encoded_bytes",
    "fn encode_blocks",
    "fn decode_blocks"
);
cohort_fuzz::fuzz!(fuzz_input);

/// The input has the number of blocks, one byte for each expected length, and then the message.
fn fuzz_input(bytes: &[u8]) {
    let Some((count, rest)) = bytes.split_first() else { return };
    let Some((codes, message)) = rest.split_at_checked(usize::from(*count)) else { return };
    let to_length = |code: &u8| match code % 2 {
        0 => ExpectedLength::Exactly(usize::from(code / 2)),
        _ => ExpectedLength::AtMost(usize::from(code / 2)),
    };
    let lengths: Vec<_> = codes.iter().map(to_length).collect();

    if let Some(blocks) = decode_blocks(message, &lengths) {
        assert_eq!(blocks.len(), lengths.len());
        assert_eq!(encode_blocks(&blocks), message);
        assert!(message.len() <= max_encoded_bytes(&lengths));
    }
}
