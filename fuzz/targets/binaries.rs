//! Fuzzes the parser of binaries' headers.

#![no_main]

#[path = "../../worker/src/binary/header.rs"]
mod header;

use self::header::{BinaryTarget, parse_header};

cohort_fuzz::fuzz!(fuzz_input);

fn fuzz_input(bytes: &[u8]) {
    // A truncated header must not name another loader than the whole file.
    let whole = parse_header(bytes);
    let truncated = parse_header(&bytes[..bytes.len() * 3 / 4]);
    if matches!(truncated, Some(BinaryTarget::Linux { loader: Some(_), .. })) {
        assert_eq!(truncated, whole);
    }
}
