//! Helpers shared by the fuzzers. `run.py` starts each fuzzer in its own folder, with a small file
//! system mounted at `scratch`.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

/// A copy of the current input, which libFuzzer cannot save after a stack overflow.
pub const INPUT_FILE: &str = "input";
/// Parsing time grows with the decompressed size, so larger inputs are skipped.
const MAX_DECOMPRESSED_BYTES: u64 = 1 << 16;

/// Defines a fuzzer from a function that takes bytes, with optional setup code.
#[macro_export]
macro_rules! fuzz {
    ($target:path $(, $init:expr)?) => {
        libfuzzer_sys::fuzz_target!(init: { $($init)? }, |bytes: &[u8]| {
            $crate::save_input(bytes);
            $target(bytes);
        });
    };
}

/// Includes selected items, such as `"fn name"`, from a workspace file. `run.py` extracts them.
#[macro_export]
macro_rules! items {
    ($file:literal, $($item:literal),+) => {
        include!(concat!("../.items/", env!("CARGO_CRATE_NAME"), "/", $file));
    };
}

/// Saves the input to [`INPUT_FILE`].
pub fn save_input(bytes: &[u8]) {
    static FILE: LazyLock<File> = LazyLock::new(|| File::create(INPUT_FILE).unwrap());
    FILE.write_all_at(bytes, 0).unwrap();
    FILE.set_len(bytes.len() as u64).unwrap();
}

/// Splits the input into its first line and the rest. Returns `None` if it is not UTF-8.
pub fn split_first_line(bytes: &[u8]) -> Option<(&str, &str)> {
    let text = str::from_utf8(bytes).ok()?;
    Some(text.split_once('\n').unwrap_or((text, "")))
}

/// Decompresses the input up to the first error. Returns `None` if the result is too large.
pub fn decompress(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut content = Vec::new();
    if let Ok((reader, ..)) = table_reader::TableSource::from_bytes("", bytes.to_vec()).open() {
        let _ = reader.take(MAX_DECOMPRESSED_BYTES).read_to_end(&mut content);
    }
    Some(content).filter(|content| (content.len() as u64) < MAX_DECOMPRESSED_BYTES)
}
