//! Keeps transparent huge pages out of the heap of a coordinator or worker.
//!
//! The allocator asks for them, which suits tensors. But a server's heap is sparse, and the kernel fills each 2 MiB of it
//! that has one page in use. That triples its memory, and lets it creep up for hours.

#![allow(unsafe_code, reason = "madvise has no safe form")]

use std::{fs, ptr};

/// Changes only the allocator's present mapping. Unlike `PR_SET_THP_DISABLE`, ranks and users' programs do not inherit that.
pub fn avoid_huge_pages() {
    let probe = std::hint::black_box(Box::new(0_u8));
    let address = ptr::from_ref(&*probe).addr();
    let range = |line: &str| {
        let (start, end) = line.split(' ').next()?.split_once('-')?;
        Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
    };
    let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
    if let Some(heap) = maps.lines().filter_map(range).find(|it| it.contains(&address)) {
        let start = ptr::without_provenance_mut(heap.start);
        // SAFETY: this advice changes no content. It fails on a kernel without such pages, which is as good.
        unsafe { libc::madvise(start, heap.len(), libc::MADV_NOHUGEPAGE) };
    }
}
