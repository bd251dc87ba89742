//! Reads from a binary's header which system it was built for.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Linkers put the program headers and the loader's path within this many bytes of the start.
const HEADER_BYTES: u64 = 4096;
/// The type of the ELF program header that locates the loader's path.
const PT_INTERP: u64 = 3;
/// FreeBSD's value of `EI_OSABI`.
const FREEBSD_ABI: u8 = 9;

/// The system that a binary needs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BinaryTarget {
    Linux {
        /// The name as in `std::env::consts::ARCH`.
        architecture: &'static str,
        /// `None` for a static binary, or if the path is not in the header.
        loader: Option<String>,
    },
    OtherSystem(&'static str),
}

/// Returns whether `path` is a compiled binary for any system.
pub fn is_binary(path: &Path) -> bool {
    read_header(path).is_some_and(|header| parse_header(&header).is_some())
}

/// Returns the start of a regular file.
pub(crate) fn read_header(path: &Path) -> Option<Vec<u8>> {
    // Opening a named pipe would block.
    if !path.is_file() {
        return None;
    }

    let mut header = Vec::new();
    File::open(path).ok()?.take(HEADER_BYTES).read_to_end(&mut header).ok()?;
    Some(header)
}

/// Returns `None` for a script or an unknown format.
pub(crate) fn parse_header(bytes: &[u8]) -> Option<BinaryTarget> {
    match bytes {
        [0x7f, b'E', b'L', b'F', _, _, _, FREEBSD_ABI, ..] => {
            Some(BinaryTarget::OtherSystem("FreeBSD"))
        }
        [0x7f, b'E', b'L', b'F', class, byte_order, ..] => {
            let elf = ElfHeader { bytes, is_64_bit: *class == 2, is_big_endian: *byte_order == 2 };
            Some(BinaryTarget::Linux { architecture: elf.architecture()?, loader: elf.loader() })
        }
        [0xce | 0xcf, 0xfa, 0xed, 0xfe, ..] | [0xca, 0xfe, 0xba, 0xbe, ..] => {
            Some(BinaryTarget::OtherSystem("macOS"))
        }
        // Cosmopolitan's binaries start with `MZ` too, but continue as a shell script.
        [b'M', b'Z', _, 0 | 1, ..] => Some(BinaryTarget::OtherSystem("Windows")),
        _ => None,
    }
}

/// The start of an ELF file. The offsets are those of elf(5).
struct ElfHeader<'a> {
    bytes: &'a [u8],
    is_64_bit: bool,
    is_big_endian: bool,
}

impl ElfHeader<'_> {
    fn architecture(&self) -> Option<&'static str> {
        Some(match self.integer(18, 2)? {
            3 => "x86",
            21 => "powerpc64",
            22 => "s390x",
            40 => "arm",
            62 => "x86_64",
            183 => "aarch64",
            243 => "riscv64",
            _ => "an unknown architecture",
        })
    }

    fn loader(&self) -> Option<String> {
        let word = if self.is_64_bit { 8 } else { 4 };
        let table_offset = self.integer(24 + word, word)?;
        let entry_size = self.integer(30 + 3 * word, 2)?;
        let entry_count = self.integer(32 + 3 * word, 2)?;

        let entry = (0..entry_count)
            .map(|index| table_offset.saturating_add(index * entry_size))
            .find(|entry| self.integer(*entry, 4) == Some(PT_INTERP))?;
        let path_offset = self.integer(entry + word, word)?;
        let path_size = self.integer(entry + 4 * word, word)?;

        let path =
            std::ffi::CStr::from_bytes_until_nul(self.slice(path_offset, path_size)?).ok()?;
        path.to_str().ok().map(str::to_owned)
    }

    fn integer(&self, offset: u64, size: u64) -> Option<u64> {
        let bytes = self.slice(offset, size)?.iter();
        let append = |value: u64, byte: &u8| (value << 8) | u64::from(*byte);
        Some(if self.is_big_endian { bytes.fold(0, append) } else { bytes.rfold(0, append) })
    }

    fn slice(&self, offset: u64, size: u64) -> Option<&[u8]> {
        self.bytes.get(usize::try_from(offset).ok()?..)?.get(..usize::try_from(size).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use rand_chacha::ChaCha8Rng;
    use rand_chacha::rand_core::{Rng, SeedableRng};

    use super::*;

    const LOADER: &str = "/lib/ld-linux-aarch64.so.1";

    /// Builds a header with a random word size, byte order and position of the loader's entry.
    fn random_elf(rng: &mut ChaCha8Rng) -> Vec<u8> {
        let is_64_bit = rng.next_u32().is_multiple_of(2);
        let is_big_endian = rng.next_u32().is_multiple_of(2);
        let entry = 64 + 56 * (rng.next_u32() as usize % 3);
        let path_size = LOADER.len() + 1;

        // Each field is (offset, size, value).
        let sized_fields = if is_64_bit {
            [(32, 8, 64), (54, 2, 56), (56, 2, 3), (entry + 8, 8, 256), (entry + 32, 8, path_size)]
        } else {
            [(28, 4, 64), (42, 2, 56), (44, 2, 3), (entry + 4, 4, 256), (entry + 16, 4, path_size)]
        };

        let mut bytes = b"\x7fELF".to_vec();
        bytes.extend([1 + u8::from(is_64_bit), 1 + u8::from(is_big_endian)]);
        bytes.resize(256, 0);
        for (offset, size, value) in sized_fields.into_iter().chain([(18, 2, 183), (entry, 4, 3)]) {
            let field: &mut [u8] = &mut bytes[offset..offset + size];
            field.copy_from_slice(&(value as u64).to_le_bytes()[..size]);
            if is_big_endian {
                field.reverse();
            }
        }
        bytes.extend(LOADER.bytes().chain([0]));
        bytes
    }

    #[test]
    fn a_loader_is_read_whole_or_not_at_all() {
        let target = |loader| Some(BinaryTarget::Linux { architecture: "aarch64", loader });
        for seed in 0..200 {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut bytes = random_elf(&mut rng);
            assert_eq!(parse_header(&bytes), target(Some(LOADER.to_owned())), "seed {seed}");

            let length = 20 + rng.next_u32() as usize % (bytes.len() - 20);
            assert_eq!(parse_header(&bytes[..length]), target(None), "seed {seed}");

            for _ in 0..20 {
                bytes[20 + rng.next_u32() as usize % 236] = 0xff;
            }
            assert!(parse_header(&bytes).is_some(), "seed {seed}");
        }
    }

    #[test]
    fn scripts_are_not_binaries() {
        for script in ["", "#!/bin/sh", "MZqFpD='", "MZ=1"] {
            assert_eq!(parse_header(script.as_bytes()), None, "{script}");
        }
    }
}
