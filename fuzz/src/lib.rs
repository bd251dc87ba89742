//! What the fuzzers share. `run.py` starts each in a folder of its own, which has a small file system at `scratch`.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

/// The file that has the present input. After a stack overflow, libFuzzer cannot save it.
pub const INPUT: &str = "input";
/// A compressed input may take as long as its content is large, so larger ones are left out.
const UNPACKED_BYTES_MAX: u64 = 1 << 16;

/// Makes a fuzzer of a function that takes bytes.
#[macro_export]
macro_rules! fuzz {
    ($parse:path $(, $start:expr)?) => {
        libfuzzer_sys::fuzz_target!(init: { $($start)? }, |bytes: &[u8]| {
            $crate::keep(bytes);
            $parse(bytes);
        });
    };
}

/// Includes the items of a file of the workspace that begin with these words. `run.py` cuts them out.
#[macro_export]
macro_rules! items {
    ($file:literal, $($item:literal),+) => {
        include!(concat!("../.items/", env!("CARGO_CRATE_NAME"), "/", $file));
    };
}

/// Writes [`INPUT`].
pub fn keep(bytes: &[u8]) {
    static FILE: LazyLock<File> = LazyLock::new(|| File::create(INPUT).unwrap());
    FILE.write_all_at(bytes, 0).unwrap();
    FILE.set_len(bytes.len() as u64).unwrap();
}

/// The first line of a text, and the others.
pub fn first_line(bytes: &[u8]) -> Option<(&str, &str)> {
    let text = str::from_utf8(bytes).ok()?;
    Some(text.split_once('\n').unwrap_or((text, "")))
}

/// The bytes without their compression, as far as they can be read. `None`: they are too many.
pub fn unpacked(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut all = Vec::new();
    if let Ok((reader, ..)) = sniff::Source::bytes("", bytes.to_vec()).open() {
        let _ = reader.take(UNPACKED_BYTES_MAX).read_to_end(&mut all);
    }
    Some(all).filter(|all| (all.len() as u64) < UNPACKED_BYTES_MAX)
}
