//! Computes CRC32C efficiently over many short runs of bytes.
//!
//! When each column of a tensor has its own checksum, checksums are updated only four bytes at a
//! time. Calling the `crc32c` crate for each element would take ten times as long as using the
//! CPU's CRC32 instruction directly. The results are the same.

// The CRC32 instruction requires a runtime CPU feature check.
#![allow(unsafe_code)]

/// For longer runs the library is faster, since it computes several streams at once.
pub(crate) const MAX_SHORT_RUN_BYTES: usize = 256;

/// Updates each checksum with the next `width` bytes of `bytes`.
pub(crate) fn append_each(checksums: &mut [u32], bytes: &[u8], width: usize) {
    #[cfg(target_arch = "x86_64")]
    if (2..=MAX_SHORT_RUN_BYTES).contains(&width) && is_x86_feature_detected!("sse4.2") {
        // SAFETY: the CPU supports SSE 4.2, which is the function's only requirement.
        return unsafe { x86::append_each(checksums, bytes, width) };
    }

    for (checksum, run) in checksums.iter_mut().zip(bytes.chunks_exact(width.max(1))) {
        *checksum = crc32c::crc32c_append(*checksum, run);
    }
}

/// Updates one checksum with `bytes`.
pub(crate) fn append(checksum: u32, bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if bytes.len() <= MAX_SHORT_RUN_BYTES && is_x86_feature_detected!("sse4.2") {
        // SAFETY: the CPU supports SSE 4.2, which is the function's only requirement.
        return unsafe { x86::append(checksum, bytes) };
    }
    crc32c::crc32c_append(checksum, bytes)
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u16, _mm_crc32_u32, _mm_crc32_u64};

    #[target_feature(enable = "sse4.2")]
    pub fn append_each(checksums: &mut [u32], bytes: &[u8], width: usize) {
        match width {
            2 => checksums.iter_mut().zip(bytes.as_chunks().0).for_each(|(checksum, run)| {
                *checksum = !_mm_crc32_u16(!*checksum, u16::from_le_bytes(*run));
            }),
            4 => checksums.iter_mut().zip(bytes.as_chunks().0).for_each(|(checksum, run)| {
                *checksum = !_mm_crc32_u32(!*checksum, u32::from_le_bytes(*run));
            }),
            8 => checksums.iter_mut().zip(bytes.as_chunks().0).for_each(|(checksum, run)| {
                *checksum =
                    !(_mm_crc32_u64(u64::from(!*checksum), u64::from_le_bytes(*run)) as u32);
            }),
            // The checksums are independent, so the CPU pipelines them.
            _ => checksums.iter_mut().zip(bytes.chunks_exact(width)).for_each(|(checksum, run)| {
                *checksum = append(*checksum, run);
            }),
        }
    }

    #[target_feature(enable = "sse4.2")]
    pub fn append(checksum: u32, bytes: &[u8]) -> u32 {
        let (words, rest) = bytes.as_chunks();
        let mut state = u64::from(!checksum);
        for word in words {
            state = _mm_crc32_u64(state, u64::from_le_bytes(*word));
        }
        !rest.iter().fold(state as u32, |state, byte| _mm_crc32_u8(state, *byte))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_match_the_crc32c_crate() {
        let bytes: Vec<u8> = (0..4096u32).map(|i| (i * 37 % 251) as u8).collect();
        for length in [0, 1, 3, 7, 8, 9, 88, 255, 256, 257, 4096] {
            let expected = crc32c::crc32c_append(17, &bytes[..length]);
            assert_eq!(append(17, &bytes[..length]), expected, "{length}");
        }

        for width in [1, 2, 3, 4, 8, 16, 88, 95, 256, 300] {
            let mut checksums: Vec<u32> = (0..bytes.len() / width).map(|i| i as u32 * 7).collect();
            let expected: Vec<u32> = checksums
                .iter()
                .zip(bytes.chunks_exact(width))
                .map(|(checksum, run)| crc32c::crc32c_append(*checksum, run))
                .collect();
            append_each(&mut checksums, &bytes, width);
            assert_eq!(checksums, expected, "{width}");
        }
    }
}
