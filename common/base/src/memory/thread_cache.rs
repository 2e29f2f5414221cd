//! A cache of freed blocks for each thread, like the `tcache` of glibc and jemalloc.
//!
//! A statement allocates and frees some hundred small blocks. The cache returns the block that was freed
//! last, which is still in the processor's cache. An allocator with a free list for each page, such as
//! mimalloc, first uses up all other free blocks of the page.
//!
//! Invariant: a block whose layout has a [`SizeClass`] is allocated and freed in the inner allocator with the
//! layout of that class, so it fits every request of the class. Any thread may free any block.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ptr;

/// The block sizes in bytes. They are also size classes of mimalloc, so rounding up to them wastes nothing.
const SIZES: [u16; 32] = [
    16, 32, 48, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320, 384, 448, 512, 640, 768, 896, 1024, 1280,
    1536, 1792, 2048, 2560, 3072, 3584, 4096, 5120, 6144, 7168, 8192,
];
const SIZE_BYTES_MAX: usize = SIZES[SIZES.len() - 1] as usize;
/// The alignment of ordinary blocks, which also divides all sizes.
const ALIGNMENT: usize = 16;
/// The alignment of Arrow's buffers, which have classes of their own.
const LARGE_ALIGNMENT: usize = 128;
const CLASS_COUNT: usize = 2 * SIZES.len();

/// The position in [`SIZES`] for each multiple of [`ALIGNMENT`].
static SIZE_POSITIONS: [u8; SIZE_BYTES_MAX / ALIGNMENT + 1] = {
    let mut positions = [0; SIZE_BYTES_MAX / ALIGNMENT + 1];
    let mut multiple = 1;
    while multiple < positions.len() {
        let previous = positions[multiple - 1];
        let fits = multiple * ALIGNMENT <= SIZES[previous as usize] as usize;
        positions[multiple] = if fits { previous } else { previous + 1 };
        multiple += 1;
    }
    positions
};

/// Returns the number of blocks of one size that a thread keeps. It is small, because each block also keeps
/// a page of the inner allocator in use.
const fn blocks_max(size_bytes: u16) -> u32 {
    match size_bytes {
        ..=256 => 32,
        257..=1024 => 8,
        _ => 4,
    }
}

/// A group of layouts whose blocks are interchangeable.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SizeClass(usize);

impl SizeClass {
    /// Returns the class of a layout, or `None` if its blocks are not cached.
    #[inline]
    fn of(layout: Layout) -> Option<SizeClass> {
        let position = usize::from(*SIZE_POSITIONS.get(layout.size().div_ceil(ALIGNMENT))?) % SIZES.len();
        match layout.align() {
            ..=ALIGNMENT => Some(SizeClass(position)),
            LARGE_ALIGNMENT => Some(SizeClass(SIZES.len() + position)),
            _ => None,
        }
    }

    #[inline]
    fn layout(self) -> Layout {
        let alignment = if self.0 < SIZES.len() { ALIGNMENT } else { LARGE_ALIGNMENT };
        // SAFETY: both alignments are powers of two, and all sizes are small.
        unsafe { Layout::from_size_align_unchecked(SIZES[self.0 % SIZES.len()].into(), alignment) }
    }
}

/// The free blocks of one class. Each begins with the address of the next.
struct FreeList {
    first: Cell<*mut u8>,
    /// The number of blocks that may still be added.
    room: Cell<u32>,
}

impl FreeList {
    #[inline]
    fn pop(&self) -> Option<*mut u8> {
        let block = self.first.get();
        if block.is_null() {
            return None;
        }
        // SAFETY: the list owns its blocks, and `push` has written the address.
        self.first.set(unsafe { block.cast::<*mut u8>().read() });
        self.room.set(self.room.get() + 1);
        Some(block)
    }

    /// Takes over a block, unless the list is full.
    ///
    /// # Safety
    ///
    /// The block must belong to the list's class, and must not be used any more.
    #[inline]
    unsafe fn push(&self, block: *mut u8) -> bool {
        let Some(room) = self.room.get().checked_sub(1) else { return false };
        self.room.set(room);
        // SAFETY: a block of any class has the size and the alignment of an address.
        unsafe { block.cast::<*mut u8>().write(self.first.replace(block)) };
        true
    }
}

/// Empties and closes the lists when their thread ends.
struct ThreadExit {
    /// Frees a block in the inner allocator. It is set when the lists are opened.
    free: Cell<Option<unsafe fn(*mut u8, Layout)>>,
}

impl Drop for ThreadExit {
    fn drop(&mut self) {
        let Some(free) = self.free.get() else { return };
        LISTS.with(|lists| {
            for (class, list) in lists.iter().enumerate() {
                while let Some(block) = list.pop() {
                    // SAFETY: the block was allocated with the layout of its class.
                    unsafe { free(block, SizeClass(class).layout()) };
                }
                list.room.set(0);
            }
        });
    }
}

thread_local! {
    /// The lists have no room until they are opened, and again after the thread's end. They have no
    /// destructor themselves, so that using them needs no check.
    static LISTS: [FreeList; CLASS_COUNT] =
        const { [const { FreeList { first: Cell::new(ptr::null_mut()), room: Cell::new(0) } }; CLASS_COUNT] };
    static EXIT: ThreadExit = const { ThreadExit { free: Cell::new(None) } };
}

/// A global allocator that keeps freed blocks for each thread, and passes all else on to `A`.
///
/// The cache is shared by all values of this type, so a process must use only one type `A`, all of whose
/// values are interchangeable.
pub struct ThreadCache<A>(pub A);

impl<A: GlobalAlloc + Default> ThreadCache<A> {
    /// Frees a block for which its list has no room. The first call on a thread opens the lists.
    ///
    /// # Safety
    ///
    /// The block must belong to `class`, and must not be used any more.
    #[inline(never)]
    unsafe fn free_uncached(&self, block: *mut u8, class: SizeClass) {
        // This fails once the thread is ending.
        let _ = EXIT.try_with(|exit| {
            if exit.free.get().is_some() {
                return;
            }
            // SAFETY: `ThreadExit` passes a block of this allocator with its layout.
            exit.free.set(Some(|block, layout| unsafe { A::default().dealloc(block, layout) }));
            LISTS.with(|lists| {
                for (list, size_bytes) in lists.iter().zip(SIZES.iter().cycle()) {
                    list.room.set(blocks_max(*size_bytes));
                }
            });
        });
        // SAFETY: the block was allocated with the layout of its class.
        unsafe { self.0.dealloc(block, class.layout()) }
    }
}

// SAFETY: a class's layout is at least as large and as aligned as each of its layouts, and a block is in at
// most one list, from its `dealloc` to its next `alloc`. Registering the destructor of `EXIT` does not call
// the global allocator.
unsafe impl<A: GlobalAlloc + Default> GlobalAlloc for ThreadCache<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(class) = SizeClass::of(layout) else {
            // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
            return unsafe { self.0.alloc(layout) };
        };
        match LISTS.with(|lists| lists[class.0].pop()) {
            Some(block) => block,
            // SAFETY: no class has the size zero.
            None => unsafe { self.0.alloc(class.layout()) },
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc_zeroed`, and a new block has at
        // least the size of its layout.
        unsafe {
            if SizeClass::of(layout).is_none() {
                return self.0.alloc_zeroed(layout);
            }
            let block = self.alloc(layout);
            if !block.is_null() {
                block.write_bytes(0, layout.size());
            }
            block
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::realloc`, under which the new layout is
        // valid. Both blocks have at least the size that is copied.
        unsafe {
            let new_layout = Layout::from_size_align_unchecked(new_size, layout.align());
            match (SizeClass::of(layout), SizeClass::of(new_layout)) {
                (None, None) => self.0.realloc(block, layout, new_size),
                (old_class, new_class) if old_class == new_class => block,
                _ => {
                    let moved = self.alloc(new_layout);
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(block, layout.size().min(new_size));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`, so the block has this class.
        unsafe {
            match SizeClass::of(layout) {
                Some(class) if LISTS.with(|lists| lists[class.0].push(block)) => {}
                Some(class) => self.free_uncached(block, class),
                None => self.0.dealloc(block, layout),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::alloc::System;
    use std::collections::BTreeMap;

    use parking_lot::Mutex;

    use super::*;

    /// The layouts of the blocks that `Recording` has allocated and not freed, by address.
    static LIVE: Mutex<BTreeMap<usize, Layout>> = Mutex::new(BTreeMap::new());

    /// An allocator that checks that each block is freed once, and with its layout.
    #[derive(Default)]
    struct Recording;

    // SAFETY: every call is forwarded unchanged.
    unsafe impl GlobalAlloc for Recording {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            // SAFETY: the caller upholds the contract.
            let block = unsafe { System.alloc(layout) };
            LIVE.lock().insert(block.addr(), layout);
            block
        }

        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            assert_eq!(LIVE.lock().remove(&block.addr()), Some(layout));
            // SAFETY: the caller upholds the contract.
            unsafe { System.dealloc(block, layout) }
        }
    }

    /// Allocates, resizes and frees blocks of many layouts. Each is filled with a byte of its own.
    fn use_blocks(cache: &ThreadCache<Recording>) {
        let mut blocks: Vec<(*mut u8, Layout, u8)> = Vec::new();
        for step in 0..20_000_usize {
            let random = crate::hash::mix(step as u64) as usize;
            let size = 1 + (random >> 8) % [40, 600, 2 * SIZE_BYTES_MAX][random % 3];
            // SAFETY: the sizes are not zero, and each block is used within its layout until it is freed.
            unsafe {
                let (block, layout) = if step < 15_000 && (random >> 40) % 300 >= blocks.len() {
                    let layout = Layout::from_size_align(size, 1 << ((random >> 32) % 9)).unwrap();
                    let block = cache.alloc_zeroed(layout);
                    assert_eq!(std::slice::from_raw_parts(block, size), vec![0; size]);
                    (block, layout)
                } else if blocks.is_empty() {
                    break;
                } else {
                    let (block, layout, byte) = blocks.swap_remove((random >> 48) % blocks.len());
                    assert_eq!(std::slice::from_raw_parts(block, layout.size()), vec![byte; layout.size()]);
                    if step % 2 == 0 {
                        cache.dealloc(block, layout);
                        continue;
                    }
                    let moved = cache.realloc(block, layout, size);
                    let kept = size.min(layout.size());
                    assert_eq!(std::slice::from_raw_parts(moved, kept), vec![byte; kept]);
                    (moved, Layout::from_size_align(size, layout.align()).unwrap())
                };
                assert_eq!(block.addr() % layout.align(), 0);
                block.write_bytes(step as u8, size);
                blocks.push((block, layout, step as u8));
            }
        }
        assert!(blocks.is_empty());
    }

    #[test]
    fn blocks_are_reused_without_overlap_and_freed_with_their_thread() {
        let work = || {
            let cache = ThreadCache(Recording);
            use_blocks(&cache);
            let cached_max: u32 = SIZES.iter().map(|size| 2 * blocks_max(*size)).sum();
            assert!((1..=cached_max as usize).contains(&LIVE.lock().len()));
            let layout = Layout::new::<[u8; 100]>();
            // SAFETY: the size is not zero, and each block is freed once.
            unsafe {
                let first = cache.alloc(layout);
                cache.dealloc(first, layout);
                let second = cache.alloc(layout);
                assert_eq!(first, second);
                cache.dealloc(second, layout);
            }
        };
        std::thread::spawn(work).join().unwrap();
        assert!(LIVE.lock().is_empty());
    }

    #[test]
    fn each_layout_has_the_smallest_class_that_fits() {
        for size in 1..=SIZE_BYTES_MAX + 1 {
            let class = SizeClass::of(Layout::from_size_align(size, 8).unwrap());
            let smallest = SIZES.iter().map(|size| usize::from(*size)).find(|candidate| *candidate >= size);
            assert_eq!(class.map(|class| class.layout().size()), smallest);
        }
    }
}
