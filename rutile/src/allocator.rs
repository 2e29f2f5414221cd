//! The global allocator: a per-thread cache of small blocks in front of mimalloc.
//!
//! mimalloc hands out all free blocks of a page before it reuses one that was just freed. In a heap that has been in
//! use for a while, those blocks are scattered and no longer in the CPU's caches, so most allocations miss them. This
//! cache returns the most recently freed block of a size class instead, as those of TCMalloc and jemalloc do.
//!
//! Every block has the full size of its class, so it can serve any request of the class on any thread. A thread holds
//! less than 1 MiB, and frees it when it exits.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ptr;

use libmimalloc_sys::{mi_free, mi_malloc, mi_zalloc};
use mimalloc::MiMalloc;

/// The alignment that `mi_malloc` guarantees for blocks of at least this size. Its aligned variant, which [`MiMalloc`]
/// calls, would often take a block of the next class.
const ALIGNMENT_BYTES: usize = 16;
/// Size of the largest cached block.
const BLOCK_BYTES_MAX: usize = 4096;
/// The block size of each class. These are mimalloc's sizes, so that rounding up wastes no more memory.
const CLASS_BYTES: [usize; 28] = [
    16, 32, 48, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320, 384, 448, 512, 640, 768, 896, 1024, 1280,
    1536, 1792, 2048, 2560, 3072, 3584, 4096,
];
/// Size at which the list of a class takes no more blocks.
const LIST_BYTES_MAX: usize = 24 << 10;
/// Maximum number of blocks in a list. Each can keep a page from returning to the operating system.
const LIST_BLOCKS_MAX: usize = 128;

/// The class for each size, in units of [`ALIGNMENT_BYTES`].
static CLASS_BY_UNITS: [u8; BLOCK_BYTES_MAX / ALIGNMENT_BYTES + 1] = {
    let mut classes = [0; BLOCK_BYTES_MAX / ALIGNMENT_BYTES + 1];
    let (mut units, mut class) = (0, 0);
    while units < classes.len() {
        if units * ALIGNMENT_BYTES > CLASS_BYTES[class] {
            class += 1;
        }
        classes[units] = class as u8;
        units += 1;
    }
    classes
};

/// Returns the size class of a layout, or `None` if its blocks are not cached.
#[inline]
fn class_of(layout: Layout) -> Option<usize> {
    let class = CLASS_BY_UNITS.get(layout.size().div_ceil(ALIGNMENT_BYTES))?;
    (layout.align() <= ALIGNMENT_BYTES).then_some(usize::from(*class))
}

/// A stack of the free blocks of one class. Each block starts with a pointer to the next.
struct FreeList {
    first: Cell<*mut u8>,
    bytes: Cell<usize>,
}

/// The free blocks of one thread.
struct ThreadCache([FreeList; CLASS_BYTES.len()]);

thread_local! {
    static CACHE: ThreadCache = const {
        ThreadCache([const { FreeList { first: Cell::new(ptr::null_mut()), bytes: Cell::new(0) } }; CLASS_BYTES.len()])
    };
}

impl ThreadCache {
    /// Takes the most recently freed block of a class.
    #[inline]
    fn pop(&self, class: usize) -> Option<*mut u8> {
        let list = &self.0[class];
        let block = Some(list.first.get()).filter(|block| !block.is_null())?;
        // SAFETY: The list owns the block, and `push` wrote the pointer.
        list.first.set(unsafe { ptr::read(block.cast()) });
        list.bytes.set(list.bytes.get() - CLASS_BYTES[class]);
        Some(block)
    }

    /// Takes ownership of a block and returns true, unless the list of its class is full.
    ///
    /// # Safety
    ///
    /// The block must have been allocated by `mi_malloc` with the size of `class`, and must no longer be in use.
    #[inline]
    unsafe fn push(&self, class: usize, block: *mut u8) -> bool {
        let list = &self.0[class];
        let has_room = list.bytes.get() < LIST_BYTES_MAX.min(LIST_BLOCKS_MAX * CLASS_BYTES[class]);
        if has_room {
            // SAFETY: Every class has the size and the alignment for a pointer.
            unsafe { ptr::write(block.cast(), list.first.replace(block)) };
            list.bytes.set(list.bytes.get() + CLASS_BYTES[class]);
        }
        has_room
    }
}

impl Drop for ThreadCache {
    fn drop(&mut self) {
        for class in 0..CLASS_BYTES.len() {
            while let Some(block) = self.pop(class) {
                // SAFETY: See `push`.
                unsafe { mi_free(block.cast()) };
            }
        }
    }
}

/// mimalloc with a per-thread cache. A thread that is exiting uses mimalloc directly.
pub struct CachingAllocator;

// SAFETY: A block has at least the size and the alignment of every layout in its class, and belongs either to one
// caller or to one list. All other requests go to mimalloc unchanged. No method unwinds.
unsafe impl GlobalAlloc for CachingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: The caller's guarantees are passed on, and `mi_malloc` needs none.
        unsafe {
            let Some(class) = class_of(layout) else { return MiMalloc.alloc(layout) };
            match CACHE.try_with(|cache| cache.pop(class)) {
                Ok(Some(block)) => block,
                _ => mi_malloc(CLASS_BYTES[class]).cast(),
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: The caller's guarantees are passed on, and `mi_zalloc` needs none.
        unsafe {
            match class_of(layout) {
                Some(class) => mi_zalloc(CLASS_BYTES[class]).cast(),
                None => MiMalloc.alloc_zeroed(layout),
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: The caller gives up a block that was allocated with the size of its class, if it has one.
        unsafe {
            let Some(class) = class_of(layout) else { return MiMalloc.dealloc(block, layout) };
            if CACHE.try_with(|cache| cache.push(class, block)) != Ok(true) {
                mi_free(block.cast());
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: The caller guarantees that the new size is valid for this alignment, and that the block has
        // `layout`. The two blocks are distinct, and both hold the copied bytes.
        unsafe {
            let new_layout = Layout::from_size_align_unchecked(new_size, layout.align());
            match (class_of(layout), class_of(new_layout)) {
                (None, None) => MiMalloc.realloc(block, layout, new_size),
                (old, new) if old == new => block,
                _ => {
                    let moved = self.alloc(new_layout);
                    if !moved.is_null() {
                        ptr::copy_nonoverlapping(block, moved, layout.size().min(new_size));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(size: usize) -> Layout {
        Layout::from_size_align(size, 8).expect("a valid layout")
    }

    #[test]
    fn each_size_gets_the_smallest_class_that_holds_it() {
        for size in 1..=2 * BLOCK_BYTES_MAX {
            assert_eq!(class_of(layout(size)), CLASS_BYTES.iter().position(|bytes| *bytes >= size), "{size}");
        }
        assert_eq!(class_of(Layout::from_size_align(64, 64).expect("a valid layout")), None);
    }

    #[test]
    fn the_last_freed_block_is_reused_and_the_cache_is_bounded() {
        // SAFETY: Each block is freed once, with a layout that it was allocated with.
        unsafe {
            let blocks: Vec<*mut u8> = (0..100).map(|_| CachingAllocator.alloc(layout(1000))).collect();
            blocks.iter().for_each(|block| CachingAllocator.dealloc(*block, layout(1000)));
            let reused = CachingAllocator.alloc(layout(900));
            assert_eq!(reused, blocks[LIST_BYTES_MAX / 1024 - 1]);
            CachingAllocator.dealloc(reused, layout(900));
        }
    }

    #[test]
    fn resizing_keeps_the_contents() {
        // SAFETY: Only the initialized bytes of the current block are accessed.
        unsafe {
            let (mut block, mut size) = (CachingAllocator.alloc(layout(3)), 3);
            block.write_bytes(7, size);
            for new_size in [16, 17, 4096, 4097, 100_000, 3000, 1] {
                block = CachingAllocator.realloc(block, layout(size), new_size);
                assert!(std::slice::from_raw_parts(block, size.min(new_size)).iter().all(|byte| *byte == 7));
                size = new_size;
                block.write_bytes(7, size);
            }
            CachingAllocator.dealloc(block, layout(size));
        }
    }
}
